"""A calibration gives each local rule its own time for a step, or says that it cannot."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from flwr.app import ConfigRecord
from support.grids import deployed, grid_of

import fedsim
from fedsim import LocalSGD
from fedsim.cli.main import main
from fedsim.devices.step_terms import TERMS
from fedsim.devices.traces import TraceCompute
from fedsim.flower.node import step_times
from fedsim.local_rules import SAM, Ditto
from fedsim.local_rules.terms import terms_of
from fedsim.optimizers import AdamW, Nesterov
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedasync import FedAsync
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.scaffold_m import ScaffoldMomentum

EXTRA = {"prox": 0.01, "momentum": 0.02, "correction": 0.04, "clip": 0.05, "sam": 0.07, "adam": 0.3}
TABLE = pd.DataFrame({"seconds_per_step": [1.0, 2.0]} | {TERMS[term]: [x, 2 * x] for term, x in EXTRA.items()})


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def step_seconds(strategy, table):
    """The seconds of a step of each of two clients, and the run's warning."""
    table.to_csv("devices.csv", index=False)
    system = fedsim.System(TraceCompute("devices.csv", match=True))
    run = fedsim.simulate(strategy, fedsim.ScheduleOnly(), system, stop=fedsim.Stop(rounds=4), clients=2, cohort=2)
    tasks = run.events.dropna(subset="arrived").groupby("client").first()
    return (tasks["train_seconds"] / tasks["steps"]).tolist(), run.manifest.get("compute_caveat", "")


@pytest.mark.parametrize(
    ("strategy", "seconds"),
    [
        (FedAvg(), 1.0),
        (FedAsync(), 1.01),
        (FedAvg(LocalSGD(momentum=0.9, weight_decay=1e-4)), 1.02),
        (ScaffoldMomentum(), 1.04),
        (FedADMM(), 1.04),
        (FedAvg(SAM()), 2.07),
        (FedAvg(LocalSGD(lr=0.001, optimizer=AdamW(), clip=1.0)), 1.35),
    ],
)
def test_a_step_pays_for_the_terms_of_its_rule(strategy, seconds):
    found, caveat = step_seconds(strategy, TABLE.assign(measured_rule="sgd"))
    assert found == pytest.approx([seconds, 2 * seconds])
    assert not caveat


def test_a_rule_that_the_files_lack_has_the_times_of_the_measured_one(caplog):
    nesterov = LocalSGD(optimizer=Nesterov())
    found, caveat = step_seconds(FedAvg(nesterov), TABLE.assign(measured_rule="sgd"))
    assert found == pytest.approx([1, 2])
    assert "no time for steps with Nesterov, so the times are those of the measured local rule;" in caveat
    assert caveat in caplog.text
    assert not step_seconds(FedAvg(nesterov), TABLE.assign(measured_rule="Nesterov"))[1]
    assert "measured local rule (Nesterov)" in step_seconds(FedAvg(), TABLE.assign(measured_rule="Nesterov"))[1]


def test_a_plain_table_keeps_its_meaning():
    assert step_seconds(ScaffoldMomentum(), TABLE[["seconds_per_step"]]) == ([1, 2], "")


def test_nodes_time_the_terms_that_simulations_look_for():
    rules = step_times.timed_rules()
    assert {name: terms_of([rule]) for name, rule in rules.items()} == {"sgd": set()} | {each: {each} for each in TERMS}
    assert terms_of([Ditto()]) == {"Ditto"}
    assert terms_of(ScaffoldMomentum(SAM()).jobs.values()) > {"SAM"}  # the two together are not compiled


def test_a_node_finds_the_time_of_each_term_beside_those_of_gradients_and_of_the_task(tmp_path, monkeypatch):
    now = [0.0]

    class Timed:
        def prepare_alone(self, task):
            pass

        def train(self, tasks):
            (task,) = tasks
            now[0] += 0.1 + task.steps * (0.02 * (1 + (task.job == "sam")) + EXTRA.get(task.job, 0))
            return [fedsim.training.TaskResult({}, {}, task.steps)]

    monkeypatch.setattr(step_times.Learner, "new_trainer", lambda *_, **__: Timed())
    monkeypatch.setattr(step_times, "time", type("Clock", (), {"perf_counter": lambda: now[0]}))
    grid = grid_of(tmp_path, "rounds=1")
    grid.time_terms = step_times.time_terms
    times = deployed(grid).manifest["pool"]["step_times"]
    assert times[2] == pytest.approx({TERMS[term]: seconds for term, seconds in EXTRA.items()})


def test_a_calibration_on_momentum_gives_the_plain_step_and_replaces_invalid_times(tmp_path):
    grid = grid_of(tmp_path, "local.momentum=0.5", "local.steps=4", speeds=(1.0, 1.0, 1.0))

    def tamper(asked, reply):
        if "report" in reply.content:
            reply.content["report"]["seconds"] = 4 * 0.5
        elif (client := reply.content["description"]["client"]) == 0:
            assert set(reply.content.pop("step_times")) == set(TERMS.values())
        else:
            reply.content["step_times"] = ConfigRecord({"momentum_seconds": [0.1, -1.0][client - 1], "other": 1.0})
        return reply

    grid.tamper = tamper
    deployed(grid)
    assert main(["calibrate", "out"]) == 0
    table = pd.read_csv("out/calibration/devices.csv")
    assert list(table) == ["device", "seconds_per_step", "startup", "momentum_seconds", "measured_rule"]
    np.testing.assert_allclose(table[["seconds_per_step", "momentum_seconds"]], [[0.4, 0.1]] * 3)
    assert set(table["measured_rule"]) == {"sgd"}
    manifest = json.loads(Path("out/manifest.json").read_text())
    Path("out/manifest.json").write_text(json.dumps(manifest | {"step_terms": ["Mine", "=cmd()", 3]}))
    assert main(["calibrate", "out"]) == 0
    assert set(pd.read_csv("out/calibration/devices.csv")["measured_rule"]) == {"Mine"}
