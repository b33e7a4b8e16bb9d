"""A run with a tracker that is killed."""

from __future__ import annotations

from functools import partial
from unittest import mock

import pytest

import fedsim
from fedsim.runs.monitoring.tracking import TrackerObserver
from fedsim.strategies.fedavg import FedAvg


def killed_and_resumed(first, second, out):
    """Stop a run of four rounds between a checkpoint and the sending of its last row, and return it resumed."""

    def kill(sim):
        if sim.round == 2:
            raise KeyboardInterrupt

    run = partial(
        fedsim.simulate, stop=fedsim.Stop(rounds=4), clients=4, cohort=2, out=out,
        checkpoint=fedsim.CheckpointSchedule(events=1),
    )  # fmt: skip
    with mock.patch.object(TrackerObserver, "end"), pytest.raises(KeyboardInterrupt):
        run(FedAvg(), fedsim.Quadratic(), tracker=first, observer=kill)
    return run(FedAvg(), fedsim.Quadratic(), tracker=second, resume=True)
