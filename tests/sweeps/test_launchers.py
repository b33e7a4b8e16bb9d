"""Hydra's launcher for Slurm, in its local form, makes the runs of fedsim's launcher."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import fedsim
from fedsim.runs import load_all

pytest.importorskip("submitit", reason="hydra-submitit-launcher is missing; `make setup` installs it")

SUBMITIT = "hydra/launcher=submitit_local"
OWN = """
from fedsim import Asynchronous

class Halved(Asynchronous):
    def on_reply(self, fed, reply):
        fed.publish(fed.model + 0.5 * reply["delta"], used=[reply])
"""


@pytest.fixture(autouse=True)
def own_strategy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("halved.py").write_text(OWN)
    Path("halved.yaml").write_text("# Half steps\n_target_: halved.Halved\n")
    yield
    sys.modules.pop("halved", None)


def hashes(folder: str) -> dict[str, list[str]]:
    keys = ("config_sha256", "data_sha256", "code_sha256", "model_sha256", "events_sha256")
    runs = load_all([folder])
    return {run.path.name: [{**run.manifest, **run.summary}[key] for key in keys] for run in runs}


def test_a_sweep_has_the_hashes_of_the_default_launcher() -> None:
    words = ["problem=quadratic", "clients=4", "cohort=2", "rounds=2", "strategy=fedbuff,halved"]
    words.append("strategy.buffer_size=3")  # which only one of them has
    fedsim.sweep(*words, out="default")
    fedsim.sweep(*words, SUBMITIT, out="submitted")
    assert len(hashes("default")) == 2
    assert hashes("submitted") == hashes("default")


def test_a_study_has_the_hashes_of_the_default_launcher() -> None:
    methods = {"FedAdam": {"strategy": "fedadam"}, "Halved": {"strategy": "halved"}}
    settings = {"problem": "quadratic", "clients": 4, "cohort": 2}
    study = {"settings": settings, "budget": {"rounds": 2}, "seeds": [0], "methods": methods}
    fedsim.compare(study, out="default")
    fedsim.compare(study, SUBMITIT, out="submitted")
    assert len(hashes("default/final")) == 2
    assert hashes("submitted/final") == hashes("default/final")
