# Builds the wheels, the npm packages and the image, and stores them as artifacts of the run. Publishes nothing.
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
  wheel:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {platform: linux-x64, runner: ubuntu-24.04}
          - {platform: linux-arm64, runner: ubuntu-24.04-arm}
          - {platform: darwin-x64, runner: macos-15-intel}
          - {platform: darwin-arm64, runner: macos-15}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      MACOSX_DEPLOYMENT_TARGET: "13.0"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.12"
      - id: rust
        run: sed -n 's/^rust-version = "\(.*\)"/version=\1/p' Cargo.toml >> "$GITHUB_OUTPUT"
      - uses: PyO3/maturin-action@v1
        with:
          working-directory: client/python
          maturin-version: v1.17.1
          rust-toolchain: ${{ steps.rust.outputs.version }}
          manylinux: "2_28"
          args: --profile dist --out ../../target/wheels
      - name: Check that the wheel is smaller than 40 MB
        run: test "$(wc -c < target/wheels/*.whl)" -lt 40000000
      - name: Install the wheel and open a folder
        run: |
          pip install target/wheels/*.whl
          flotilla-db --version
          python -c 'import flotilla_db; flotilla_db.open("data").call("collections/create", {"spec": {"name": "notes"}})'
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-${{ matrix.platform }}
          path: target/wheels/*.whl
          if-no-files-found: error

  # For platforms without a server, such as Windows.
  wheel-without-program:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: pipx run hatchling==1.33.0 build --target wheel --directory ../../target/wheels
        working-directory: client/python
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-any
          path: target/wheels/*.whl
          if-no-files-found: error

  npm:
    needs: wheel
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 22
      - uses: actions/download-artifact@v4
        with:
          pattern: wheel-*
          path: target
      - name: Pack the programs of the wheels
        run: |
          programs=()
          for platform in linux-x64 linux-arm64 darwin-x64 darwin-arm64; do
            unzip -j "target/wheel-$platform"/*.whl '*/scripts/flotilla' -d "target/$platform"
            programs+=("$platform=$PWD/target/$platform/flotilla")
          done
          npm --prefix client/typescript ci --ignore-scripts
          npm --prefix client/typescript run package -- "$PWD/target/npm" "${programs[@]}"
      - uses: actions/upload-artifact@v4
        with:
          name: npm
          path: target/npm/*.tgz
          if-no-files-found: error

  image:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {platform: linux-x64, runner: ubuntu-24.04}
          - {platform: linux-arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Build the image
        run: |
          image=flotilla:$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          docker build --file deploy/Dockerfile --tag "$image" .
          docker run --rm "$image" --version
          docker save --output image.tar "$image"
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.platform }}
          path: image.tar
          if-no-files-found: error
