# A tag such as v0.2.0 builds every wheel, installs and tests each, and publishes them. A manual
# run does the same without publishing. packaging/README.md has the steps of a release.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read
env:
  URL: ${{ github.server_url }}/${{ github.repository }}
jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: $/.github/actions/rust
      - run: python3 packaging/address.py "$URL" "$GITHUB_REF_NAME"
      - run: >
          rustup target add aarch64-unknown-linux-gnu x86_64-unknown-linux-musl
          aarch64-unknown-linux-musl
      # The macOS wheel is built on macOS, with the native linker.
      - run: make wheels TARGETS="linux-x86_64 linux-aarch64 musl-x86_64 musl-aarch64"
      - run: make sdist
      - uses: actions/upload-artifact@v4
        with:
          name: dist-linux
          path: target/wheels/*
          if-no-files-found: error
  elsewhere:
    strategy:
      matrix:
        system: [macos-14, windows-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.12"
      - uses: $/.github/actions/rust
      - run: python packaging/address.py "$URL" "$GITHUB_REF_NAME"
        shell: bash
      - run: python -m pip install -r requirements/packaging.txt
      - run: python packaging/targets.py wheels native
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.system }}
          path: target/wheels/*
          if-no-files-found: error
  # The stable ABI does not exist for these interpreters, so they get separate wheels.
  free-threaded:
    strategy:
      matrix:
        include:
          - { system: ubuntu-latest, target: linux-x86_64 }
          - { system: ubuntu-24.04-arm, target: linux-aarch64 }
          - { system: macos-14, target: native }
          - { system: windows-latest, target: native }
    runs-on: ${{ matrix.system }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.14t"
      - uses: $/.github/actions/rust
      - run: python packaging/address.py "$URL" "$GITHUB_REF_NAME"
        shell: bash
      - run: python -m pip install -r requirements/packaging.txt
      - run: python packaging/targets.py wheels ${{ matrix.target }}
      - uses: actions/upload-artifact@v4
        with:
          name: dist-free-threaded-${{ matrix.system }}
          path: target/wheels/*
          if-no-files-found: error
  try:
    needs: [linux, elsewhere, free-threaded]
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest, ubuntu-24.04-arm, macos-14, windows-latest]
        python: ["3.10", "3.14", "3.14t"]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - run: >
          python -m pip install --no-index --only-binary=:all: --find-links dist unanimity
      - run: python packaging/try_readme.py
      - run: python examples/killed.py
      - run: unanimity demo docs
  try-musl:
    needs: [linux]
    strategy:
      matrix:
        system: [ubuntu-latest, ubuntu-24.04-arm]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: dist-linux
          path: dist
      - run: >
          docker run --rm --volume "$PWD:/work" --workdir /work python:3.12-alpine sh -c
          "pip install --no-index --only-binary=:all: --find-links dist unanimity
          && python packaging/try_readme.py && python examples/killed.py && unanimity demo docs"
  publish:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: [try, try-musl]
    runs-on: ubuntu-latest
    timeout-minutes: 15
    environment: pypi
    permissions:
      # The package index trusts this workflow by its identity, and keeps a signed record of where
      # each file was built.
      id-token: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      # Its maintainers move this branch to each tested release.
      - uses: pypa/gh-action-pypi-publish@release/v1
