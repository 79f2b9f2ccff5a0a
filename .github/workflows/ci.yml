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
        stages: [format dependencies, lint, test, availability, supervised, simulation, host defaults]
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
          - upgrades
          - etcd-suites snapshots
          - deploy monitoring etcd-client
          - package micro file-systems
          - simulation
          - fuzz
          - soak
          - sustained
          - chaos
          - conversion oldest-etcd
          - newest-openraft
          - kubernetes test-packages
    uses: ./.github/workflows/stages.yml
    with:
      script: long
      stages: ${{ matrix.stages }}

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
