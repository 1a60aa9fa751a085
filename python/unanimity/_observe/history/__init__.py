"""Records of coordinations from the journal: plain data that can display itself."""
