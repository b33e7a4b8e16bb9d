"""Foundations of all other packages: checks of settings, keyed randomness, virtual time, vectors, tables and files."""

__version__ = "0.14.0"
"""The version of this distribution."""
