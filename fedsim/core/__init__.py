"""Foundations of all other packages: checks of settings, keyed randomness, virtual time, vectors, tables and files."""

from fedsim.core.file_format import FORMAT

__all__ = ["FORMAT", "__version__"]

__version__ = "0.14.0"
"""The version of this distribution."""
