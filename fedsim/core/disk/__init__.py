"""Reads files that may come from strangers, and writes files without replacing those of the user."""
