"""Keeps the names of the first release (commit 1f05eae) working, each with a ``DeprecationWarning``.

- :mod:`~fedsim.legacy.table` lists all old names with today's. The other modules apply it.
- :mod:`~fedsim.legacy.imports`: modules, and the names in them.
- :mod:`~fedsim.legacy.moved`: the paths of the second release (commit f901ad3), which work without a warning.
- :mod:`~fedsim.legacy.members`: arguments, methods and attributes.
- :mod:`~fedsim.legacy.settings`: configuration keys and choices.
- :mod:`~fedsim.legacy.stored`: run directories.

Classes and functions that have no successor are in :mod:`fedsim.retired`, strategies in
``strategies/_retired.py``.
"""
