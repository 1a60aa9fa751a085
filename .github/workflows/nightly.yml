# `make test-long`, one job for each part, and the gate on the newest Python.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        part: [rust, python, faults, torture, browsers, clients, newest, released, upgrade, servers, windows, free-threaded]
    runs-on: ubuntu-latest
    timeout-minutes: 300
    env:
      PARTS: ${{ matrix.part }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # Earlier releases are built from the history.
          fetch-depth: 0
      # Some clients do not exist for the runner's Python.
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - uses: $/.github/actions/rust
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
      - if: contains(fromJSON('["clients", "servers", "windows", "free-threaded"]'), matrix.part)
        uses: mamba-org/setup-micromamba@v2
      - if: matrix.part == 'windows'
        run: rustup target add x86_64-pc-windows-gnu
      - run: make test-long
  newest-python:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.14"
      - uses: $/.github/actions/rust
      - uses: Swatinem/rust-cache@v2
      - run: make test test-integrations PYTHON=python3.14
