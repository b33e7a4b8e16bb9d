"""The released function :func:`check_together`. Studies use :class:`~fedsim.sweeps.checking.checks.RunChecks`."""

from __future__ import annotations

import copy

from fedsim.configuration.assemble import Assembly
from fedsim.problems import Problem
from fedsim.runs.preparation.prepare import prepare
from fedsim.simulation.program import ServerProgram


def check_together(run: Assembly, problem: Problem) -> None:
    """Check that the parts of a run fit each other and a prepared problem, else raise a ``ConfigError``."""
    if not isinstance(run.strategy, ServerProgram):  # it brings a problem of its own
        prepare(run.setup(problem=copy.copy(problem), is_loaded=True))
