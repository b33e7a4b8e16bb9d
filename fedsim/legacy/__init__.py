"""Keeps the names and the stored runs of earlier releases working; names of the first (commit 1f05eae) warn.

For programs:

- :mod:`~fedsim.legacy.names` lists all modules and names that have moved, and :mod:`~fedsim.legacy.table` the
  arguments and members of the first release.
- :mod:`~fedsim.legacy.imports`, the import hook, and :mod:`~fedsim.legacy.lookup`: modules, and the names in them.
- :mod:`~fedsim.legacy.members` and :mod:`~fedsim.legacy.aliases`: arguments, methods and attributes.
- :mod:`~fedsim.legacy.subclasses`: overrides under old names.
- :mod:`~fedsim.legacy.own_names`: members of users' classes whose names fedsim has taken since, which
  :mod:`~fedsim.legacy.later_names` lists.
- :mod:`~fedsim.legacy.results`: the old arguments of ``Run``, ``load`` and ``metric_against``.
- :mod:`~fedsim.legacy.defaults`: the warning about defaults that have changed.
- :mod:`~fedsim.legacy.frames`: keeps all these wrappers out of tracebacks.
- :mod:`~fedsim.legacy.settings` and :mod:`~fedsim.legacy.choices`: configuration keys and choices.

For stored files:

- :mod:`~fedsim.legacy.migrations`, :mod:`~fedsim.legacy.stored` and :mod:`~fedsim.legacy.unrecorded`: run directories.
- :mod:`~fedsim.legacy.outputs`: reports and figures.
- :mod:`~fedsim.legacy.noise_plans`: the noise of DP-SGD in 0.3.
- :mod:`~fedsim.legacy.old_runs` and :mod:`~fedsim.legacy.old_data`: the behaviour that stopped runs keep.

Classes and functions that have no successor are in :mod:`fedsim.retired`, strategies in ``strategies/_retired.py``.
"""
