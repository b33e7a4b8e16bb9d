"""Data sets, and the partitions that distribute their examples over clients.

A *source* loads a :class:`Dataset`. Sources are in ``images``, ``files/``, ``packaged/`` and ``shakespeare``, and use
``tables/``, ``text/``, ``preprocessing/`` and ``splitting/``. During a run, ``batching/`` reads the examples, and
``checking/`` finds what would make its result misleading.
"""

from fedsim.core.lazy import attach

__getattr__, __dir__, __all__ = attach(__name__, __file__)
