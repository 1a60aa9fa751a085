# The gate on Linux, and a real program on the other systems.
name: test
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true
jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: $/.github/actions/rust
      - uses: Swatinem/rust-cache@v2
      - run: bash .ci/run
  elsewhere:
    strategy:
      fail-fast: false
      matrix:
        system: [macos-14, windows-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.12"
      - uses: $/.github/actions/rust
      - uses: Swatinem/rust-cache@v2
      - run: python -m pip install .
      - if: runner.os != 'Windows'
        run: python examples/killed.py
      - run: unanimity demo docs
