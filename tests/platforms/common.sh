# shellcheck shell=bash
# The toolchains for cross-compiling from Linux on x86-64. Sourced; changes to the root of the checkout.
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit

# Holds the tools, and the builds that are made with them.
platforms=$(realpath -m "${QUORATE_PLATFORMS_DIR:-target/platforms}")

fail() { echo "${0##*/}: $*" >&2; exit 1; }

has_target() { [[ -d $(rustc --print target-libdir --target "$1") ]]; }

# select_toolchain TARGET: keeps the current toolchain if it has TARGET, and otherwise puts one from conda-forge into PATH. That one has the
# standard library for macOS, and its source for other targets.
select_toolchain() {
  local version=1.96.0
  export CARGO_PROFILE_DEV_DEBUG=none
  if has_target "$1"; then return; fi

  if [[ ! -x $platforms/rust/bin/cargo ]]; then
    command -v micromamba >/dev/null || fail "Rust lacks the target; install micromamba, or run: rustup target add $1"
    micromamba create --quiet --yes --prefix "$platforms/rust" --channel conda-forge --no-deps \
      {rust,rust-src,rust-std-x86_64-unknown-linux-gnu,rust-std-aarch64-apple-darwin}="$version"
  fi
  # Cargo looks for clippy in its home before PATH, unless PATH includes that directory.
  export PATH=$platforms/rust/bin:$PATH:${CARGO_HOME:-$HOME/.cargo}/bin
}
