# shellcheck shell=bash
# shellcheck disable=SC2034  # The scripts that source this file use its variables.
# Builds QSFS for amd64 and arm64 against an old C library, and emulates these processors. Source it from the top
# directory, after tools/lib.sh. What the system's own packages cannot provide is unpacked below target/portable.

portable=${CARGO_TARGET_DIR:-$PWD/target}/portable
host_architecture=$(dpkg --print-architecture)

# The oldest system on which the program runs: Debian 11.
oldest_suite=bullseye
oldest_glibc=2.31
# The oldest processors, as qemu names them.
declare -A oldest_processor=([amd64]=Opteron_G1 [arm64]=cortex-a53)
# The largest pages of Arm kernels.
arm_page_bytes=65536

# processor_of ARCHITECTURE: prints the name that compilers and qemu use for a Debian architecture.
processor_of() {
  case $1 in
    amd64) echo x86_64 ;;
    arm64) echo aarch64 ;;
    *) echo "QSFS is built for amd64 and arm64, not for $1" >&2 && return 1 ;;
  esac
}

# Provides $portable/sysroot-ARCHITECTURE: the C library of the oldest system, with its headers.
prepare_sysroot() {
  local packages=(libc6 libc6-dev linux-libc-dev libgcc-s1 libgcc-10-dev)
  [ ! -d "$portable/sysroot-$1" ] || return 0
  unpack_packages "$portable/sysroot-$1" "${OLD_DEBIAN_MIRROR:-$(mirror_of "$oldest_suite")} $oldest_suite" \
    "${packages[@]/%/:$1}"
}

# Puts qemu-x86_64 and qemu-aarch64 on the PATH. Those of Debian 13 are static, so they run on any system and inside a
# container. Installing them instead could change how this system starts foreign programs.
prepare_qemu() {
  unpack_packages "$portable/qemu" "$(mirror_of trixie) trixie" "qemu-user:$host_architecture"
  PATH=$portable/qemu/usr/bin:$PATH
}

# portable_cargo ARCHITECTURE COMMAND ARGUMENT...: runs a command of cargo for this architecture. Its results are below
# $portable/cargo/TRIPLE.
portable_cargo() {
  local architecture=$1 command=$2 triple
  shift 2
  triple=$(processor_of "$architecture")-unknown-linux-gnu
  install_packages clang lld llvm gcc libc6-dev
  prepare_sysroot "$architecture"
  [ -d "$(rustc --print target-libdir --target "$triple")" ] || rustup target add "$triple"
  local sysroot=$portable/sysroot-$architecture
  local link=("--target=$triple" "--sysroot=$sysroot" -fuse-ld=lld)
  [ "$architecture" != arm64 ] || link+=("-Wl,-z,max-page-size=$arm_page_bytes")
  local flags=(-Clinker=clang "${link[@]/#/-Clink-arg=}") name=${triple//-/_}
  # These flags replace the user's own, which could ask for the instructions of this machine. With `--target`, build
  # scripts do not get them.
  env -u CFLAGS -u TARGET_CFLAGS CARGO_ENCODED_RUSTFLAGS="$(IFS=$'\x1f' && echo "${flags[*]}")" \
    "CC_$name=clang" "AR_$name=llvm-ar" CC_SHELL_ESCAPED_FLAGS=1 "CFLAGS_$name=--sysroot='$sysroot'" \
    cargo "$command" --locked --target "$triple" --target-dir "$portable/cargo" "$@"
}

# build_portable ARCHITECTURE PROFILE: builds the program, checks it, and sets `program` to its path.
build_portable() {
  portable_cargo "$1" build --package qsfs --profile "$2"
  program=$portable/cargo/$(processor_of "$1")-unknown-linux-gnu/${2/#dev/debug}/qsfs
  local needed alignment
  needed=$(needed_glibc "$program")
  if dpkg --compare-versions "$needed" gt "$oldest_glibc"; then
    echo "$program needs glibc $needed, so it does not run on systems with glibc $oldest_glibc" >&2
    return 1
  fi
  [ "$1" = arm64 ] || return 0
  for alignment in $(readelf --wide --segments "$program" | awk '$1 == "LOAD" { print $NF }'); do
    if ((alignment < arm_page_bytes)); then
      echo "$program is aligned to $((alignment)) bytes, so it does not run with pages of $arm_page_bytes bytes" >&2
      return 1
    fi
  done
}

# needed_glibc PROGRAM: prints the oldest version of glibc with which the program starts.
needed_glibc() {
  readelf --wide --version-info "$1" | grep -o 'Name: GLIBC_[0-9][0-9.]*' | cut -d _ -f 2 | sort -V | tail -n 1
}

# architecture_of PROGRAM: prints the Debian architecture of a program.
architecture_of() {
  case $(LC_ALL=C readelf --file-header "$1") in
    *X86-64*) echo amd64 ;;
    *AArch64*) echo arm64 ;;
    *) echo "$1 is a program for neither amd64 nor arm64" >&2 && return 1 ;;
  esac
}
