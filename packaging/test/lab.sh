# shellcheck shell=bash
# shellcheck disable=SC2154  # The test sets `work`, the directory with the clean root.
# Machines for `machines`, `homes` and `manual`. A machine is a container with systemd, with a network namespace and a
# root directory of its own. The bridge `switch` connects them.
set -Eeuo pipefail
trap 'echo "failed: $BASH_COMMAND, called from the lines ${BASH_LINENO[*]} of ${BASH_SOURCE[*]:1}" >&2' ERR
declare -A container
cgroups=/sys/fs/cgroup/qsfs-test-${work##*.}

# on MACHINE COMMAND
on() {
  local init
  init=$(pgrep -P "${container[$1]}" -x systemd) || return
  nsenter --target "$init" --all env -i HOME=/root PATH=/usr/sbin:/usr/bin bash -eo pipefail -c "cd; $2"
}

# documented MACHINE COMMAND [PLACEHOLDER VALUE]...: runs a command, which must be a line of the documentation.
# `check-commands` makes sure of that.
documented() {
  local machine=$1 command=$2
  echo "$machine# $command" >&2
  while [ $# -gt 2 ]; do
    shift 2
    command=${command//"$1"/$2}
  done
  on "$machine" "$command"
}

# shows PAGE TEXT: $work/output must be what the guide shows for its first step with this text.
# QSFS_UPDATE_MANUAL=1 writes it into the page instead.
shows() {
  local page=docs/guide/$1.md step
  cat "$work/output"
  step=$(packaging/test/page.py "$page" find 0 "$2")
  packaging/test/page.py "$page" compare "$step" <"$work/output"
}

# shown PAGE MACHINE COMMAND [PLACEHOLDER VALUE]...: runs a command of a guide, which must print what the page shows.
shown() {
  local status=0
  documented "$2" "exec 2>&1; $3" "${@:4}" >"$work/output" || status=$?
  shows "$1" "$3"
  [ "$status" -eq "${expected_status:-0}" ]
}

# block PAGE FIRST_LINE: prints the code block of a page of the guide that begins with this line.
# A block within a numbered step loses the indentation of that step.
block() {
  awk -v first="$2" '/^ *```/ { if (on) exit; indent = index($0, "`") } { $0 = substr($0, indent) }
    $0 == first { on = 1 } on' "docs/guide/$1.md" | grep .
}

# add_packages MACHINE PACKAGE...
add_packages() {
  on "$1" "apt-get update; DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends ${*:2}" \
    >"$work/log" 2>&1 || { cat "$work/log"; return 1; }
}

# eventually MACHINE COMMAND
eventually() {
  local deadline=$((SECONDS + 180))
  until on "$@" >"$work/attempt" 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || { echo "still fails on $*"; cat "$work/attempt"; return 1; }
    sleep 0.5
  done
}

# boot MACHINE [UNIT]: waits until that unit has started.
boot() {
  mkdir -p "$cgroups/$1"
  (
    echo 0 >"$cgroups/$1/cgroup.procs"
    SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 exec systemd-nspawn --boot --quiet --console=passive --register=no --keep-unit --link-journal=no \
      --directory "$work/$1/root" --machine "$1" --network-namespace-path "/run/netns/$1" --bind /dev/fuse \
      --capability=CAP_NET_ADMIN
  ) >"$work/$1/console" 2>&1 &
  container[$1]=$!
  eventually "$1" "systemctl is-active ${2:-multi-user.target}"
}

# power_off MACHINE TERM|KILL: with TERM, systemd-nspawn shuts the machine down in order. KILL is a power cut.
power_off() {
  if [ "$2" = TERM ]; then
    kill -TERM "${container[$1]}"
    wait "${container[$1]}"
  else
    kill -KILL "$(pgrep -P "${container[$1]}" -x systemd)"
    wait "${container[$1]}" || true
  fi
  find "$cgroups/$1" -depth -type d -delete
}

restart() {
  echo "$1 reboots"
  power_off "$1" TERM
  boot "$1"
}

make_system_disk() {
  mkdir -p "$work/$1"/{root,changes,work}
  mount -t overlay root -o "lowerdir=$work/root,upperdir=$work/$1/changes,workdir=$work/$1/work" "$work/$1/root"
  cp target/debian/qsfs.deb "$work/$1/root/root/"
  echo force-unsafe-io >"$work/$1/root/etc/dpkg/dpkg.cfg.d/quick"
}

# make_disks MACHINE ROOT: each disk is a filesystem of its own, because backends that share one count as one disk.
make_disks() {
  for disk in a b; do
    truncate -s 2G "$work/$1-$disk.image"
    mkfs.ext4 -q "$work/$1-$disk.image"
  done
  mount_disks "$@"
}

mount_disks() {
  for disk in a b; do
    mkdir -p "$2/disks/$disk"
    mount -o loop "$work/$1-$disk.image" "$2/disks/$disk"
  done
}

# After the ioctl EXT4_IOC_SHUTDOWN, every access to the filesystem fails with EIO.
kill_disk() {
  python3 -c 'import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587D, struct.pack("I", 2))' "$work/$1/root/disks/$2"
}

# start_ntfy: a mock of ntfy.sh listens on the switch, and appends each message to $work/messages.
start_ntfy() {
  ip address add 10.0.0.254/24 dev switch
  openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ntfy.sh -addext subjectAltName=DNS:ntfy.sh \
    -addext basicConstraints=critical,CA:FALSE -keyout "$work/ntfy.key" -out "$work/ntfy.crt" 2>/dev/null
  rm -f "$work/messages"
  python3 packaging/test/webhook.py 10.0.0.254 443 "$work"/{ntfy.crt,ntfy.key,messages} 2>/dev/null &
  disown
  until [ -e "$work/messages" ]; do kill -0 $!; sleep 0.1; done
}

# trust_ntfy MACHINE: gives the machine the address and the certificate of the mock.
trust_ntfy() {
  echo 10.0.0.254 ntfy.sh >>"$work/$1/root/etc/hosts"
  install -D -m 644 "$work/ntfy.crt" "$work/$1/root/etc/ssl/certs/ca-certificates.crt"
}

# start_garage: Garage serves the empty bucket my-bucket on the switch, and $work/bucket.env has the key for it.
start_garage() {
  local program key secret
  program=$(realpath "${CARGO_TARGET_DIR:-target}/tools/s3-servers/bin/garage")
  key=GK$(openssl rand -hex 12)
  secret=$(openssl rand -hex 32)
  ip link set lo up
  ip address add 10.0.0.100/24 dev switch
  rm -rf "$work/garage"
  cat >"$work/garage.toml" <<END
metadata_dir = '$work/garage/meta'
data_dir = '$work/garage/data'
db_engine = 'sqlite'
replication_factor = 1
rpc_secret = '$(openssl rand -hex 32)'
rpc_bind_addr = '127.0.0.1:3901'
rpc_public_addr = '127.0.0.1:3901'
[s3_api]
s3_region = 'garage'
api_bind_addr = '10.0.0.100:3900'
END
  cat >"$work/bucket.env" <<END
AWS_ACCESS_KEY_ID=$key
AWS_SECRET_ACCESS_KEY=$secret
AWS_REGION=garage
AWS_ENDPOINT_URL=http://10.0.0.100:3900
END
  local garage=(env RUST_LOG=warn "$program" -c "$work/garage.toml")
  "${garage[@]}" server &
  disown
  until "${garage[@]}" status &>/dev/null; do kill -0 $!; sleep 0.1; done
  {
    "${garage[@]}" layout assign -z home -c 10G "$("${garage[@]}" node id -q | cut -c -16)"
    "${garage[@]}" layout apply --version 1
    "${garage[@]}" key import --yes "$key" "$secret"
    "${garage[@]}" bucket create my-bucket
    "${garage[@]}" bucket allow --read --write my-bucket --key "$key"
  } >/dev/null
}

# connect_to_switch MACHINE NUMBER: gives the machine the address 10.0.0.NUMBER.
connect_to_switch() {
  ip netns add "$1"
  ip link add "$1" up master switch type veth peer name eth0 netns "$1"
  ip -n "$1" address add "10.0.0.$2/24" dev eth0
  ip -n "$1" link set eth0 up
  ip -n "$1" link set lo up
}

# install_package MACHINE: leaves the output in $work/log.
# On a machine that has read its package lists, apt asks whether to install the recommended packages too.
install_package() {
  documented "$1" 'apt install ./qsfs.deb' <<<y >"$work/log" 2>&1 || { cat "$work/log"; return 1; }
}

# copy FROM TO FILE...: copies files between the home directories of root.
copy() { on "$1" "tar c ${*:3}" | on "$2" 'tar x'; }

address_of() { ip -n "$1" -4 -brief address show eth0 | grep -oP '[0-9.]+(?=/24)'; }

finish() {
  local status=$?
  set +e
  trap - ERR
  for machine in "${!container[@]}"; do
    [ "$status" -eq 0 ] || on "$machine" 'journalctl --no-pager -n 25; tail -n 20 .local/state/qsfs/*/mounts/*/mount.log; true' || cat "$work/$machine/console"
    pgrep -P "${container[$machine]}" | xargs -r kill -KILL
  done 2>/dev/null
  wait
  find "$cgroups" -depth -type d -delete
}

mount -t tmpfs run /run
mount -t cgroup2 cgroups /sys/fs/cgroup
trap finish EXIT
ip link add switch up type bridge
