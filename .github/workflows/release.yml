name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # Each architecture has its own runner, because packaging runs the binary.
  linux:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    container: rust:1-trixie
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install tools
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -qq
          apt-get install -y -qq musl-tools umoci python3-venv python3-wheel
          rustup target add "$(uname -m)-unknown-linux-musl"
          rustup component add llvm-tools
      - run: deploy/package/all
      - name: Compare the tag with the version
        run: |
          target/dist/quorate --version | grep -Fx "quorate Version: ${GITHUB_REF_NAME#v}"
      - run: tests/platforms/wheel target/dist/*.whl
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          # The files that have the architecture in their names. The archive has the others.
          path: target/dist/quorate_*
          if-no-files-found: error

  macos:
    runs-on: macos-15
    timeout-minutes: 120
    env:
      MACOSX_DEPLOYMENT_TARGET: "11.0"
      QUORATE_FEATURES: encryption,object-store,opentelemetry
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.13"
      - name: Install tools
        run: |
          rustup update --no-self-update stable
          python3 -m pip install wheel
      - run: cargo build --locked --profile dist --features "$QUORATE_FEATURES"
      - run: deploy/package/wheel target/dist/quorate
      - run: tests/platforms/wheel target/dist/*.whl
      - uses: actions/upload-artifact@v4
        with:
          name: macos
          path: target/dist/*.whl
          if-no-files-found: error

  # A draft, which a maintainer publishes.
  draft:
    needs: [linux, macos]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - run: sha256sum quorate_* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --verify-tag --notes "See CHANGELOG.md." ./*
        env:
          GH_TOKEN: ${{ github.token }}
