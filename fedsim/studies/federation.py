"""Makes the checks that a run otherwise only makes as it starts, which in a study may be after hours of tuning."""

from __future__ import annotations

import numpy as np

from fedsim.communication import Channel
from fedsim.configuration.assemble import Assembly
from fedsim.core.randomness import Randomness, seeded
from fedsim.problems import Problem
from fedsim.runs.prepare import check_devices
from fedsim.runs.privacy import prepare_privacy
from fedsim.simulation.engine import Simulation
from fedsim.simulation.program import ServerProgram


def check_together(run: Assembly, problem: Problem) -> None:
    """Check that the strategy of a run fits its devices, its privacy and a prepared problem with its settings.

    The run's parts cannot be used afterwards. Memory is not checked and no pool is opened, because the run may be made
    on another machine.

    Raises:
        ConfigError: naming the setting.
    """
    strategy, randomness = run.strategy, Randomness(run.seed)
    if isinstance(strategy, ServerProgram):  # it brings a problem of its own
        return
    with seeded(randomness("global generators: prepare").torch_seed()):  # user code may draw from them
        run.system.prepare(run.clients, randomness, problem.class_counts)
        with_data = int(np.count_nonzero(problem.samples))
        cohort = run.clients if strategy.all_clients_participate else max(1, min(run.cohort, with_data))
        channel = Channel(problem.layout, run.clients, randomness, run.compression, run.attack, run.privacy, cohort)
        parts = strategy, problem, run.system, run.pool, run.stop
        sim = Simulation(*parts, randomness, cohort, run.eval_every, run.client_eval_every, channel, run.selection)
        strategy.check_federation(sim)
        sim.selection.prepare(sim)
        check_devices(sim)
        prepare_privacy(sim)
