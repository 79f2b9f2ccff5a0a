# shellcheck shell=bash
# Profile-guided optimisation. Sourced after common.sh.

# Prints the path of an llvm-profdata that reads the profiles of this compiler.
find_profdata() {
  local llvm
  llvm=$(rustc --version --verbose | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  command -v "$(rustc --print target-libdir)/../bin/llvm-profdata" || command -v "llvm-profdata-$llvm" ||
    fail "llvm-profdata-$llvm is missing; run \`rustup component add llvm-tools\`, or set QUORATE_PGO=0 for a slower binary"
}

# with_rustflag FLAG COMMAND...: adds a flag to those in the environment. Only the encoded form allows spaces in a path.
with_rustflag() {
  local flags separator=$'\x1f'
  if [[ -v CARGO_ENCODED_RUSTFLAGS ]]; then
    IFS=$separator read -ra flags <<<"$CARGO_ENCODED_RUSTFLAGS"
  else
    read -ra flags <<<"$(tr '\n' ' ' <<<"${RUSTFLAGS-${CARGO_BUILD_RUSTFLAGS:-}}")"
  fi
  flags+=("$1")
  CARGO_ENCODED_RUSTFLAGS=$(IFS=$separator && echo "${flags[*]}") "${@:2}"
}

# build_with_profile BINARY COMMAND...: runs COMMAND, which builds BINARY, twice: first with counters, and then with their profile.
build_with_profile() {
  local binary=$1 profdata directory train profile
  profdata=$(find_profdata)
  need python3
  train=$(dirname "${BASH_SOURCE[0]}")/train
  directory=$(realpath -m "${binary%/*}/pgo")

  with_rustflag "-Cprofile-generate=$directory/raw" "${@:2}"

  # The name makes Cargo rebuild all crates for a new profile, and none if the binary and the script are unchanged.
  profile=$directory/$(cat "$binary" "$train" | sha256sum | cut -c-16).profdata
  if [[ ! -f $profile ]]; then
    rm -rf "$directory/raw" "$directory"/*.profdata
    # The training builds its generator in target/debug, where this variable would make Cargo rebuild all C code and its dependants.
    env -u SOURCE_DATE_EPOCH "$train" "$binary" "$directory/raw" >&2
    "$profdata" merge --output="$profile.partial" "$directory"/raw/*.profraw
    mv "$profile.partial" "$profile"
  fi

  with_rustflag "-Cprofile-use=$profile" "${@:2}"
}
