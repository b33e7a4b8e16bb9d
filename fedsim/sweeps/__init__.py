"""Sweeps: ``fedsim run -m`` runs the same experiment with different settings or seeds.

Hydra's multirun uses two plugins: a *sweeper* chooses the settings of all runs, and a *launcher* executes them. By
default, these are :class:`GridSweeper`, which creates a run for each combination of the given values, and
:class:`~fedsim.sweeps.launcher.ProcessLauncher`, which uses parallel processes. With ``hydra/sweeper=optuna`` the sweep
is a *search* for the best values: Optuna chooses the settings of new runs by the results of earlier ones.

:func:`sweep` checks all settings, calls Hydra, and prints the outcome.
"""

from fedsim.sweeps.checking.validation import probes
from fedsim.sweeps.command import sweep
from fedsim.sweeps.sweeper import GridSweeper

__all__ = ["GridSweeper", "probes", "sweep"]
