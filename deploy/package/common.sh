# What the packaging commands share. Sourced.
# shellcheck shell=bash disable=SC2034
set -euo pipefail
umask 022
export LC_ALL=C

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
checkout=${here%/deploy/package}
features=${QUORATE_FEATURES-encryption,object-store,opentelemetry}
summary="etcd-v3-compatible key-value store"
# The time of all files, so that the same binary and commit give the same bytes.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$checkout" log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

fail() { echo "${0##*/}: $*" >&2; exit 1; }

# Prints the comment at the head of the command.
usage() { sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$0" >&2; exit 2; }

need() { command -v "$1" >/dev/null || fail "$1 is missing; Debian has it in the package ${2:-$1}"; }

is_static() { [[ $(readelf --program-headers "$1") != *INTERP* ]]; }

# read_arguments BINARY [DIR]: sets binary, out, version, architecture and target.
read_arguments() {
  [[ ($# = 1 || $# = 2) && $1 != -* && ${2:-} != -* ]] || usage
  if [[ $(uname -s) = Darwin ]]; then
    [[ ${0##*/} = wheel ]] || fail "only the wheel can be made on macOS"
    binary=$(realpath "$1")
    [[ $(lipo -archs "$binary") = arm64 ]] || fail "$1 is not a binary for Apple silicon"
    architecture=arm64 target=aarch64-apple-darwin
  else
    need readelf binutils
    binary=$(realpath -e "$1")
    case $(readelf --file-header "$binary" 2>/dev/null) in
      *X86-64*) architecture=amd64 target=x86_64-unknown-linux ;;
      *AArch64*) architecture=arm64 target=aarch64-unknown-linux ;;
      *) fail "$1 is not a binary for x86-64 or AArch64" ;;
    esac
    if is_static "$binary"; then target+=-musl; else target+=-gnu; fi
  fi
  version=$("$binary" --version | sed -n 's/^quorate Version: //p') || fail "$1 does not run on this machine"
  [ -n "$version" ] || fail "$1 is not quorate"
  out=${2:-$checkout/target/dist}
  mkdir -p "$out"
}

# crates sbom|copyright: describes what the binary is made of.
crates() { python3 "$here/crates.py" "$1" "$binary" "$version" "$target" "$features"; }

# install_common ROOT: what package and image both have.
install_common() {
  install -D --strip "$binary" "$1/usr/bin/quorate"
  mkdir -p "$1/usr/share/doc/quorate"
  crates copyright >"$1/usr/share/doc/quorate/copyright"
}
