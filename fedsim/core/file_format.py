"""The number of the format of stored files."""

FORMAT = 4
"""The format of the files that this release writes. Raise it with every change of their shape, and add a step to
:mod:`fedsim.formats`."""

PART = "."
"""In a model's file, the tensors within sparse buffers and extra state have names that begin like this."""
