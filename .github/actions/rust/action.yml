name: rust
description: Installs the pinned Rust, because the lints of a newer one can fail an unchanged commit.
runs:
  using: composite
  steps:
    - run: |
        rustup toolchain install "$VERSION" --profile minimal --component clippy,rustfmt
        rustup default "$VERSION"
      shell: bash
      env:
        VERSION: 1.100.1
