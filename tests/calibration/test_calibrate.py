"""`fedsim calibrate` recovers the devices of a run, and says what it cannot measure."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from support.app_grid import AppGrid, descending
from support.grids import deployed, grid_of, killed

import fedsim
from fedsim.calibration.devices import calibrate
from fedsim.calibration.experiment import experiment_settings
from fedsim.calibration.replay import replay
from fedsim.cli.main import main
from fedsim.configuration.compose import compose_run
from fedsim.devices.step_terms import TERMS
from fedsim.devices.traces import TraceCompute, TraceNetwork
from fedsim.flower import as_strategy
from fedsim.local_rules import SAM
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedcompass import FedCompass

DEVICES = pd.DataFrame(
    {
        "seconds_per_step": [0.05, 0.11, 0.3, 0.17],
        "startup": [1.5, 0.4, 3.0, 0.0],
        "down": [6.0, 40.0, 2.0, 7.0],
        "up": [4.0, 5.0, 1.0, 3.0],
    }
)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    DEVICES.to_csv("true.csv", index=False)


def simulated(strategy, cohort=10, rounds=15, out=None, jitter=0.0, **server) -> fedsim.Run:
    system = fedsim.System(TraceCompute("true.csv", jitter, match=True), TraceNetwork("true.csv", match=True, **server))
    problem, stop = fedsim.ScheduleOnly(parameters=500_000), fedsim.Stop(rounds=rounds)
    return fedsim.simulate(strategy, problem, system, stop=stop, clients=4, cohort=cohort, out=out)


def printed_command(capsys, *words: str) -> list[str]:
    assert main(["calibrate", *words]) == 0
    return shlex.split(capsys.readouterr().out.splitlines()[-1])[1:]


@pytest.mark.parametrize("local", [fedsim.LocalSGD(), SAM(rho=0.1)])
def test_the_devices_of_a_simulation_are_recovered(local) -> None:
    found = calibrate(simulated(FedCompass(local, min_steps=5, max_steps=90)))
    np.testing.assert_allclose(found.devices[DEVICES.columns], DEVICES, rtol=1e-6, atol=1e-6)
    assert found.server == {"down": None, "up": None}
    assert found.jitter < 1e-6
    again = replay(found)
    np.testing.assert_allclose(again["replay_arrived"], again["arrived"], rtol=1e-6)


@pytest.mark.parametrize(("strategy", "cohort"), [(FedAvg, 2), (FedBuff, 4)])
def test_the_servers_link_is_recovered_and_bounds_the_clients_that_are_faster(strategy, cohort: int) -> None:
    found = calibrate(simulated(strategy(), cohort, server_out=10, server_in=5.5))
    assert found.server == pytest.approx({"down": 10, "up": 5.5}, rel=1e-3)
    np.testing.assert_allclose(found.devices[["down", "up"]], DEVICES[["down", "up"]].clip(upper=10), rtol=1e-3)
    assert any(note.startswith("down of client 1: limited no transfer") for note in found.notes)


def test_what_equal_rounds_cannot_tell_apart_is_said() -> None:
    found = calibrate(simulated(FedAvg(fedsim.LocalSGD(steps=10)), 4, server_out=10))
    assert found.server["down"] is None
    assert {note.partition(":")[0] for note in found.notes} >= {
        "network.server_out",
        "seconds_per_step of clients 0, 1, 2 and 3",
    }
    np.testing.assert_allclose(found.devices["seconds_per_step"], DEVICES["seconds_per_step"] + DEVICES["startup"] / 10)
    again = replay(found)
    np.testing.assert_allclose(again["replay_arrived"], again["arrived"], rtol=1e-6)


def test_jitter_is_recovered() -> None:
    found = calibrate(simulated(FedAvg(), 4, rounds=100, jitter=0.2))
    assert found.jitter == pytest.approx(0.2, abs=4 * 0.2 / np.sqrt(2 * 400))


def test_the_printed_command_predicts_another_method(tmp_path, monkeypatch, capsys) -> None:
    link = {"server_out": 10, "server_in": 5.5}
    simulated(FedCompass(min_steps=5, max_steps=90), out="my run", **link)
    Path("elsewhere").mkdir()
    monkeypatch.chdir("elsewhere")
    DEVICES.to_csv("true.csv", index=False)
    command = printed_command(capsys, str(tmp_path / "my run"), "--simulated")
    assert main([*command, "cohort=4", "rounds=5", "local.steps=7", "out=predicted"]) == 0
    truth = simulated(FedBuff(fedsim.LocalSGD(steps=7)), 4, rounds=5, **link)
    np.testing.assert_allclose(fedsim.load("predicted").events["arrived"], truth.events["arrived"], rtol=1e-3)


def test_a_deployment_is_simulated_with_its_workload_and_times(tmp_path, capsys) -> None:
    real = deployed(grid_of(tmp_path, "rounds=3", "local.steps=4", "problem.dimension=7", speeds=(0.25, 0.5, 1.0)))
    command = printed_command(capsys, "out")
    assert main([*command[:-1], "compute.jitter=0", "out=again"]) == 0
    again = fedsim.load("again")
    np.testing.assert_allclose(again.events["arrived"], real.events["arrived"], rtol=1e-4)
    np.testing.assert_allclose(again.model["x"], real.model["x"], atol=1e-6)
    assert main([*command[:-1], "strategy=fedcompass", "local.steps=null", "out=compass"]) == 0
    assert list(pd.read_csv("out/calibration/devices.csv")) == [
        "device", "seconds_per_step", "startup", *TERMS.values(), "measured_rule"
    ]  # fmt: skip


def test_a_strangers_code_does_not_reach_the_experiment(tmp_path, capsys) -> None:
    deployed(grid_of(tmp_path))
    config = yaml.safe_load(Path("out/config.yaml").read_text())
    config["problem"] |= {"_target_": "os.system", "dimension": {"_target_": "os.system"}, "noise": "${oc.env:HOME}"}
    config["problem"]["shift._target_"] = "os.system"
    Path("out/config.yaml").write_text(yaml.safe_dump(config))
    assert main(["calibrate", "out"]) == 0
    assert "names code" in capsys.readouterr().out
    text = Path("out/calibration/experiment.yaml").read_text()
    assert "os.system" not in text
    assert yaml.safe_load(text)["problem.noise"] == r"\${oc.env:HOME}"


def test_what_the_experiment_lacks_is_said(tmp_path, capsys) -> None:
    deployed(grid_of(tmp_path, "local.momentum=0.5", "compression=topk"))
    manifest = json.loads(Path("out/manifest.json").read_text())
    del manifest["choices"]["optimizer"]
    for name, remark in {"mine": "is not part of fedsim", "../mine": "is no plain name"}.items():
        manifest["choices"]["problem"] = name
        Path("out/manifest.json").write_text(json.dumps(manifest))
        assert main(["calibrate", "out"]) == 0
        printed = capsys.readouterr().out
        assert f"- problem={name}: {remark}" in printed
        assert "- compression, local.momentum: was set in the run" in printed
        assert "optimizer" not in yaml.safe_load(Path("out/calibration/experiment.yaml").read_text())


def test_a_stopped_deployment_keeps_the_steps_of_nodes_with_their_own_data(tmp_path, capsys) -> None:
    for name, rows in {"server": 200, "0": 10, "1": 20, "2": 40}.items():
        pd.DataFrame({"x": np.linspace(0, 1, rows), "y": np.arange(rows) % 2}).to_csv(f"{name}.csv", index=False)
    words = f"problem=classification data=table data.path={tmp_path}/server.csv data.label=y model=logistic rounds=9"
    words += " local.batch_size=10 checkpoint.events=1"
    grid = grid_of(tmp_path, *words.split(), speeds=(1.0, 1.0, 1.0), node_data=f"{tmp_path}/{{client}}.csv")
    killed(grid, lambda _: len(grid.pushed) > 15)
    assert main(["calibrate", "out"]) == 0
    assert "data of their own" in capsys.readouterr().out
    assert yaml.safe_load(Path("out/calibration/experiment.yaml").read_text())["local.steps"] == [1, 2, 4]


def test_messages_between_peers_are_not_called_fast() -> None:
    (note,) = (each for each in calibrate(simulated(DFedAvg(), rounds=2)).notes if not each.startswith("seconds_per"))
    assert "between peers" in note


def test_a_study_with_an_experiment_file_names_the_remedy(capsys) -> None:
    study = {"methods": {"A": {"strategy": "fedavg"}}, "budget": {"rounds": 1}}
    Path("study.yaml").write_text(yaml.safe_dump(study | {"settings": {"experiment": "run/experiment.yaml"}}))
    assert main(["compare", "study.yaml"]) == 2
    assert "add --trust" in capsys.readouterr().err


def test_a_run_of_the_drop_in_is_simulated_without_training(capsys) -> None:
    AppGrid(descending(), (3, 1, 2)).start(as_strategy(FedAvg(), fraction_evaluate=0, out="app"))
    command = printed_command(capsys, "app", "--out", "measured")
    assert main([*command[:-1], "compute.jitter=0", "out=again"]) == 0
    assert fedsim.load("again").summary["time"] == pytest.approx(fedsim.load("app").summary["time"], rel=0.05)


def test_what_cannot_be_calibrated_gets_one_line(tmp_path, capsys) -> None:
    deployed(grid_of(tmp_path, "rounds=1"))
    simulated(FedAvg(), rounds=2, out="virtual")
    Path("mine").mkdir()
    Path("mine/devices.csv").write_text("my own")
    for words, reason in {
        "out": "is too short",
        "virtual": "no deployment",
        "mine": "is no run directory",
        "virtual --simulated --out mine": "add --overwrite",
        "virtual --simulated --out true.csv": "is no folder",
    }.items():
        capsys.readouterr()
        assert main(["calibrate", *words.split()]) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert reason in line
    assert not list(tmp_path.rglob("experiment.yaml"))


def with_times(run, steps, fixed):
    """Give the tasks of a deployment these seconds for their steps and for the rest."""
    events = run.events
    events["started"], events["computed"] = events["dispatched"], events["dispatched"] + steps
    events["upload_started"], events["arrived"] = events["computed"], events["computed"] + fixed
    events["down_seconds"], events["train_seconds"], events["up_seconds"] = 0.0, steps, fixed
    return run


def test_the_jitter_of_the_fixed_time_is_not_charged_to_a_stragglers_steps(tmp_path, capsys) -> None:
    real = deployed(grid_of(tmp_path, "rounds=60", "local.steps=4", speeds=(0.25, 0.5, 1.0)))
    random, count = np.random.default_rng(0), len(real.events)
    steps = np.array([0.2, 0.4, 8.0])[real.events["client"]] * random.normal(1, 0.02, count)
    found = calibrate(with_times(real, steps, random.normal(1, 0.25, count)))
    assert found.step_jitter == pytest.approx(0.02, rel=4 / np.sqrt(2 * 60))  # the straggler's 60 tasks decide
    assert found.jitter == pytest.approx(0.25, rel=4 / np.sqrt(2 * count))
    settings, _ = experiment_settings(real, found, tmp_path / "devices.csv")
    assert settings["compute.jitter"] * settings["compute.step_jitter_ratio"] == pytest.approx(found.step_jitter, 0.02)


@pytest.mark.parametrize("rounds", [2, 8])
def test_an_outage_is_no_startup(rounds, tmp_path) -> None:
    real = deployed(grid_of(tmp_path, f"rounds={rounds}", "local.steps=4", speeds=(0.25, 0.5, 1.0)))
    fixed = np.full(len(real.events), 0.5)
    fixed[[3, 5]] = 40, 6
    found = calibrate(with_times(real, 2.0, fixed))
    np.testing.assert_allclose(found.devices["startup"], 0.5)
    assert found.jitter < 1e-6
    assert any(note.startswith("outages of clients 0 and 2: 2 of the tasks") for note in found.notes)


@pytest.mark.parametrize(("given", "fedamd"), [((), 0.01), (("optimizer=adam", "local.lr=0.1"), 0.1)])
def test_the_experiment_has_only_a_rate_that_was_chosen(given, fedamd, tmp_path, capsys) -> None:
    deployed(grid_of(tmp_path, "rounds=2", *given))
    experiment = printed_command(capsys, "out")[1]
    assert compose_run([experiment, "strategy=fedamd"], tmp_path)[0]["local"]["lr"] == fedamd
