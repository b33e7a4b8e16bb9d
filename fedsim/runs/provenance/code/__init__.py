"""Finds and hashes the code of a run: files, the definitions of scripts and notebooks, and values in modules."""
