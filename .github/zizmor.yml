# Settings for the workflow linter (`make workflows`).
rules:
  unpinned-uses:
    config:
      policies:
        "actions/*": ref-pin
        "pypa/gh-action-pypi-publish": ref-pin
        "Swatinem/rust-cache": ref-pin
        "mamba-org/setup-micromamba": ref-pin
