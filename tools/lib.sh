# shellcheck shell=bash
# What the scripts of this project share. Source it from the top directory.

# The words to put before a command that needs root.
root=()
[ "$(id -u)" -eq 0 ] || root=(sudo)

# Prints those of the given Debian packages that are not installed.
missing_packages() {
  local package
  for package; do
    [ "$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || echo "$package"
  done
}

# Installs those of the given Debian packages that are missing.
install_packages() {
  local missing
  mapfile -t missing < <(missing_packages "$@")
  [ ${#missing[@]} -gt 0 ] || return 0
  if ! command -v apt-get >/dev/null; then
    echo "This system has no apt-get. Continuing without installing the Debian packages ${missing[*]}." >&2
    return 0
  fi
  echo "== install ${missing[*]}"
  # A machine that has just started often runs its automatic updates, which hold the lock.
  local apt=("${root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=600)
  "${apt[@]}" update
  "${apt[@]}" install -y --no-install-recommends "${missing[@]}" >/dev/null
}
