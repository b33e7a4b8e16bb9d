"""Stopped runs of 0.6.0 go on with their state, and are marked if a correction of the methods concerns them."""

import json

import pytest
import torch
from support.changing_rules import Rising
from torch import nn

import fedsim
from fedsim.legacy.old_runs.checkpoints import restoring
from fedsim.runs.grouping.corrections import corrections_since
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.scaffold_m import ScaffoldMomentum


def test_the_terms_of_clients_get_their_present_name():
    seen = []
    fedsim.simulate(ScaffoldMomentum(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=1), clients=2, observer=seen.append)
    state = seen[0].snapshot()
    terms = state["strategy"]["_terms"] = state["strategy"].pop("terms_of_control")
    with restoring(seen[0], state):
        assert state["strategy"]["terms_of_control"] is terms


@pytest.mark.parametrize(
    ("kind", "clip", "width", "words"),
    [(FedAvg, 1, 1100, ["0.04 %"]), (FedAvg, None, 1100, []), (FedAvg, 1, 4, []), (Rising, None, 4, ["local rule"])],
)
def test_only_runs_that_a_correction_concerns_are_marked(kind, clip, width, words, tmp_path):
    model = nn.Sequential(nn.Linear(1000, width), nn.GELU(), nn.Linear(width, 2))
    problem = fedsim.Classification((torch.eye(20, 1000), torch.arange(20) % 2), model)
    run = fedsim.simulate(
        kind(fedsim.LocalSGD(clip=clip)), problem, stop=fedsim.Stop(rounds=1), clients=1, out=tmp_path
    )
    (tmp_path / "manifest.json").write_text(json.dumps({**run.manifest, "fedsim": "0.6.0"}))
    marks = [each.text for each in corrections_since(fedsim.load(tmp_path))]
    assert all(word in mark for word, mark in zip(words, marks, strict=True))
