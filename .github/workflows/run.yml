# Prepares a machine and calls .ci/run, which contains all checks.
name: Run the checks

on:
  workflow_call:
    inputs:
      mode:
        description: The argument of .ci/run
        type: string
        default: ""
      minutes:
        description: Timeout
        type: number
        required: true

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.minutes }}
    steps:
      - uses: actions/checkout@v7
        with:
          # The check of rolling upgrades builds an earlier commit.
          fetch-depth: 0
          persist-credentials: false
      - name: Install the oldest supported Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          rustup default "$version"
      - name: Install the software Vulkan device
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends mesa-vulkan-drivers
      - uses: mamba-org/setup-micromamba@v3
      - uses: Swatinem/rust-cache@v2
      - name: Name the tests that this machine cannot run
        run: |
          echo 'cluster::memory::: the machine has no cgroup v1' >> tests/allowed-skips.txt
          echo 'deploy/kubernetes_the_cluster_runs: the machine has no cgroup v1' >> tests/allowed-skips.txt
      # A long run continues with the steps that the previous one has not reached.
      - if: inputs.mode == 'long'
        uses: actions/cache/restore@v6
        with:
          path: .ci/passed
          key: passed-${{ github.run_id }}
          restore-keys: passed-
      # Several tests mount file systems and trace processes.
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run ${MODE:+"$MODE"}
        env:
          MODE: ${{ inputs.mode }}
      - if: always() && inputs.mode == 'long'
        uses: actions/cache/save@v6
        with:
          path: .ci/passed
          key: passed-${{ github.run_id }}
