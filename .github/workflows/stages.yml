name: Stages

on:
  workflow_call:
    inputs:
      script:
        description: The script in .ci
        type: string
        required: true
      stages:
        description: Its stages, separated by spaces
        type: string
        required: true

permissions:
  contents: read

jobs:
  stages:
    name: ${{ inputs.stages }}
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # Debian, for its packages. Privileged, because the tests create namespaces and loop devices.
    container:
      # Each release of Rust has new warnings, so the stages that deny them have a fixed one. The others try the newest.
      image: rust:${{ (inputs.script == 'run' || inputs.stages == 'macos' || startsWith(inputs.stages, 'package')) && '1.95.0' || '1' }}-trixie
      options: --privileged --volume /dev:/dev
    env:
      QUORATE_ADVISORIES_ONLINE: "true"
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build the released commits.
          fetch-depth: 0
          persist-credentials: false
      - name: Install toolchains
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -qq
          apt-get install -y -qq python3-pip python3-venv
          rustup component add clippy rustfmt
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - if: contains(inputs.stages, 'fuzz')
        run: rustup toolchain install nightly --profile minimal
      - if: inputs.stages == 'macos'
        run: rustup target add aarch64-apple-darwin
      - if: inputs.stages == 'arm'
        run: rustup target add aarch64-unknown-linux-gnu
      - if: contains(inputs.stages, 'kubernetes') || contains(inputs.stages, 'chart') || contains(inputs.stages, 'drill') || inputs.stages == 'coverage'
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ inputs.script }} ${{ inputs.stages }}
          workspaces: |
            . -> target
            . -> target/check
            . -> target/simulation
      - run: .ci/${{ inputs.script }} ${{ inputs.stages }}
        # A new machine has no use for incremental state, and too little disk for debug information.
        env:
          CARGO_INCREMENTAL: 0
          CARGO_PROFILE_DEV_DEBUG: none
          CARGO_PROFILE_SIMULATION_DEBUG: none
          CARGO_PROFILE_SIMULATION_CODEGEN_UNITS: 1
