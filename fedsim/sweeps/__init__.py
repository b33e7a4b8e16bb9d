"""Sweeps: ``fedsim run -m`` runs the same experiment with different settings or seeds.

A *member* is one run of a sweep. Hydra's multirun uses two plugins: a *sweeper* chooses the settings of all members,
and a *launcher* runs the members. By default, these are :class:`GridSweeper`, which creates a member for each
combination of the given values, and :class:`~fedsim.sweeps.launcher.ProcessLauncher`, which runs members in parallel
processes. With ``hydra/sweeper=optuna`` the sweep is a *search* for the best values: Optuna chooses the settings of new
members by the results of earlier members.

:func:`sweep` checks all settings, calls Hydra, and prints the outcome.
"""

from fedsim.sweeps.command import sweep
from fedsim.sweeps.sweeper import GridSweeper
from fedsim.sweeps.validation import probes

__all__ = ["GridSweeper", "probes", "sweep"]
