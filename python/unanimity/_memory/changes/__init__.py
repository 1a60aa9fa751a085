"""Plans, commits and reverts changes to facts."""
