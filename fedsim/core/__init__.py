"""Foundations of the other packages. Only what several of them use belongs here.

The top has errors, checks of settings, keyed randomness, virtual time and vectors. The folders have ``messages/`` for
users, files on the ``disk/``, the ``records/`` and ``settings/`` of runs, ``user_code/``, the ``process/``, and support
for ``tensors/``.
"""

from fedsim.core.file_format import FORMAT

__all__ = ["FORMAT", "__version__"]

__version__ = "0.16.0"
"""The version of this distribution."""
