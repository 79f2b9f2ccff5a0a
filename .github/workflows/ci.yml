name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  checks:
    strategy:
      fail-fast: false
      matrix:
        stages: [format dependencies, scripts chart, lint, test, simulation]
    uses: ./.github/workflows/stages.yml
    with:
      script: run
      stages: ${{ matrix.stages }}

  long:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        stages:
          - faults
          - heavy
          - supervised defaults
          - availability maintenance
          - shortages
          - upgrades
          - etcd-suites
          - deploy monitoring etcd-client
          - package library file-systems
          - floors
          - simulation
          - exploration
          - coverage
          - fuzz
          - soak
          - sustained
          - chaos
          - continuity
          - drill
          - manual
          - compat oldest-etcd
          - newest-openraft
          - kubernetes test-packages
          - macos
          - arm
    uses: ./.github/workflows/stages.yml
    with:
      script: long
      stages: ${{ matrix.stages }}

  kind:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # One test installs the chart of an earlier release.
          fetch-depth: 0
      - uses: azure/setup-helm@v4
        with:
          version: v4.2.0
      - run: docker build --file deploy/Dockerfile --tag quorate:test .
      - uses: helm/kind-action@v1
        with:
          cluster_name: kind
          config: tests/chart/kind.yaml
      - run: kind load docker-image quorate:test
      - run: KUBECONFIG="$HOME/.kube/config" tests/chart/run

  macos:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup update --no-self-update stable
      - uses: Swatinem/rust-cache@v2
      - run: ulimit -n 10240 && tests/platforms/portable

  rust-version:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the Rust version of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          rustup default "$version"
      - uses: Swatinem/rust-cache@v2
      - run: cargo build --locked --all-features
