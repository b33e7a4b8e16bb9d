"""Foundations of all other packages: checks of settings, keyed randomness, virtual time, vectors, tables and files."""

__version__ = "0.14.0"
"""The version of this distribution."""

FORMAT = 3
"""The format of the files that this release writes. Raise it with every change of their shape, and add a step to
:mod:`fedsim.formats`."""
