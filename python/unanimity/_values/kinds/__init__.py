"""Takes apart and rebuilds each kind of value: models, sets, mappings, errors of libraries."""
