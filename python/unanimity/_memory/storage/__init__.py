"""Where facts are kept: their rows, versions, embeddings and locks."""
