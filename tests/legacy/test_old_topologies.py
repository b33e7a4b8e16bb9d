"""A stopped run with the user's topology is only marked for the corrections that concern its graph."""

from __future__ import annotations

import json

import numpy as np
import pytest

import fedsim
from fedsim.runs.grouping.corrections import correction_warnings
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.topology import Topology


class Complete(Topology):
    def __init__(self, loop, weight):
        self.loop, self.weight = loop, weight

    def adjacency(self, peers, draw):
        return np.where(np.eye(peers), self.loop, self.weight)


@pytest.mark.parametrize(("loop", "weight"), [(0, 1), (1, 1), (0, 2)])
def test_a_resume_looks_at_the_graph(loop, weight, tmp_path, caplog):
    def simulate(rounds, **more):
        more |= {"stop": fedsim.Stop(rounds=rounds), "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
        strategy = DFedAvg(topology=Complete(loop, weight))
        return fedsim.simulate(strategy, fedsim.Quadratic(), clients=3, out=tmp_path, **more)

    manifest = simulate(1).manifest
    (tmp_path / "manifest.json").write_text(json.dumps({**manifest, "fedsim": "0.5.0"}))
    simulate(2, resume=True, allow_changes=True)
    for text in (caplog.text, " ".join(correction_warnings({"mine": [fedsim.load(tmp_path)]}))):
        assert ("self-loops" in text, "adjacency matrix" in text) == (loop == 1, weight == 2)
