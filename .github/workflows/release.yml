# Builds and tests all packages with the scripts in deploy/release. Publishes them only after the push of a tag.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: deploy/release/version ${TAG:+"$TAG"}
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}

  program:
    needs: version
    strategy:
      fail-fast: false
      matrix:
        include:
          - {target: x86_64-unknown-linux-gnu, runner: ubuntu-24.04, options: --manylinux}
          - {target: aarch64-unknown-linux-gnu, runner: ubuntu-24.04-arm, options: --manylinux}
          - {target: x86_64-apple-darwin, runner: macos-15-intel}
          - {target: aarch64-apple-darwin, runner: macos-15}
          - {target: x86_64-pc-windows-gnu, runner: ubuntu-24.04}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install the oldest supported Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --target ${{ matrix.target }}
          rustup default "$version"
      - if: contains(matrix.target, 'windows')
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends gcc-mingw-w64-x86-64-win32
      - run: deploy/release/build ${{ matrix.target }} ${{ matrix.options }}
      - uses: actions/upload-artifact@v7
        with:
          name: program-${{ matrix.target }}
          path: target/programs
          if-no-files-found: error

  packages:
    needs: program
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: program-*
          merge-multiple: true
          path: target/programs
      - run: deploy/release/assemble target/programs target/packages
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/packages
          if-no-files-found: error

  test:
    needs: packages
    strategy:
      fail-fast: false
      matrix:
        include:
          - {target: x86_64-unknown-linux-gnu, runner: ubuntu-24.04}
          - {target: aarch64-unknown-linux-gnu, runner: ubuntu-24.04-arm}
          - {target: x86_64-apple-darwin, runner: macos-15-intel}
          - {target: aarch64-apple-darwin, runner: macos-15}
          - {target: x86_64-pc-windows-gnu, runner: windows-2025}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          sparse-checkout: deploy/release
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/download-artifact@v8
        with:
          name: packages
          path: target/packages
      - run: python deploy/release/smoke.py ${{ matrix.target }} target/packages

  image:
    needs: version
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: deploy/release/image target/images
      - uses: actions/upload-artifact@v7
        with:
          name: image-${{ runner.arch }}
          path: target/images
          if-no-files-found: error

  # The only job with write access. It builds nothing, and installs no dependency of the packages.
  publish:
    if: github.event_name == 'push'
    needs: [test, image]
    strategy:
      fail-fast: false
      matrix:
        registry: [pypi, npm, ghcr, github]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      contents: write
      id-token: write
      packages: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # Trusted publishing requires npm 11.5.1 or later.
      - if: matrix.registry == 'npm'
        uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/download-artifact@v8
        with:
          pattern: ${{ matrix.registry == 'ghcr' && 'image-*' || 'packages' }}
          merge-multiple: true
          path: target/publish
      - run: deploy/release/publish ${{ matrix.registry }} "$GITHUB_REF_NAME" target/publish
        env:
          GH_TOKEN: ${{ github.token }}
