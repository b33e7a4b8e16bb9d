"""``--estimate`` counts the runs and steps that a study or a sweep would make, with a bounded number of pilots."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
import torch
from support.stored_runs import stopped_command

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.runs.estimates.run_cost import RunCost
from fedsim.strategies.fedavg import FedAvg
from fedsim.sweeps.estimating.sampling import MOST_PILOTS

STUDY = {
    "settings": {"problem": "quadratic", "clients": 2, "cohort": 2, "local.steps": 5},
    "budget": {"rounds": 10},
    "seeds": [0, 1],
    "methods": {"Avg": {"grid": {"local.lr": [0.01, 0.1]}}, "Buff": {"strategy": "fedbuff"}},
}
WORDS = ["problem=quadratic", "clients=2", "cohort=2", "local.steps=5", "rounds=10"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedsim.runs.estimates.pilot.PILOT_SECONDS", 0.05)


@pytest.fixture
def pilots(monkeypatch):
    """Replaces the pilots by ones in which a step takes a second, and lists them."""
    made = []

    def run_pilots(planned, at_once, jobs):
        made[:] = planned
        steps = [each.settings.values["rounds"] * 2 * each.settings.values["local"]["steps"] for each in planned]
        return [RunCost(each, each) for each in steps]

    monkeypatch.setattr("fedsim.sweeps.estimating.work.run_pilots", run_pilots)
    return made


def counts(forecast):
    return {label: (each.runs, each.steps) for label, each in forecast.estimate.methods.items()}


def test_a_study_is_estimated_in_processes_and_nothing_is_written(capsys):
    study = STUDY | {"methods": {"Avg": STUDY["methods"]["Avg"], "Sam": {"strategy": "fedsam", "local.steps": 3}}}
    forecast = fedsim.compare(study, out="out", jobs=2, estimate=True)
    assert counts(forecast) == {"Avg": (4, 400), "Sam": (2, 120)}
    assert min(forecast.seconds, forecast.estimate.total.memory, forecast.estimate.total.disk) > 0
    assert "on this machine, with 2 runs at a time" in capsys.readouterr().out
    assert not list(Path().iterdir())
    assert fedsim.compare(study, out="out", dry_run=True).seconds is None


def test_a_sweep_pilots_the_class_of_a_script_and_reports_its_error():
    class Ours(FedAvg):
        def __init__(self, local=None, fails: bool = False):
            super().__init__(local)
            self.fails = fails

        def aggregate(self, *arguments):
            if self.fails:
                raise ValueError("our mistake")
            return super().aggregate(*arguments)

    assert fedsim.sweep(*WORDS, strategy=Ours, seed=[0, 1], jobs=1, estimate=True).estimate.total.steps == 200
    with pytest.raises(FedsimError, match=r"its pilot has failed: .*our mistake"):
        fedsim.sweep(*WORDS, "strategy.fails=true", strategy=Ours, estimate=True)


def test_jobs_divide_the_time_of_each_stage(pilots):
    def seconds(jobs):
        return fedsim.compare(STUDY, "rounds=10000", jobs=jobs, estimate=True).seconds / 100_000

    assert [seconds(1), seconds(3), seconds(8)] == pytest.approx([2 + 4, 1 + 2, 1 + 1], abs=0.01)


def test_300_runs_get_the_pilots_of_30(pilots):
    def piloted(seeds, grid):
        study = STUDY | {"seeds": list(range(seeds)), "methods": {"Avg": {"grid": grid}}}
        runs = fedsim.compare(study, estimate=True).estimate.total.runs
        return runs, len(pilots), pytest.approx(sum(each.seconds for each in pilots))

    rates = [0.001 * each for each in range(1, 21)]
    assert piloted(28, {"local.lr": rates[:2]}) == (30, 1, 0.05)
    assert piloted(100, {"local.lr": rates}) == (120, 1, 0.05)
    assert piloted(100, {"local.lr": rates, "local.steps": list(range(1, 11))}) == (300, MOST_PILOTS, 0.05)


def test_a_grid_of_steps_is_counted_and_pruning_makes_an_upper_bound(pilots, capsys):
    study = STUDY | {"methods": {"Avg": {"grid": {"local.steps": [1, 2, 6]}}}}
    plain = fedsim.compare(study, estimate=True)
    assert (counts(plain), plain.estimate.bound) == ({"Avg": (5, 20 * (9 + 2 * 3))}, "")
    pruned = fedsim.compare(study, "tuning.prune=true", "tuning.extend=1", estimate=True)
    assert (counts(pruned), pruned.estimate.bound) == ({"Avg": (6, 20 * (9 + 3 * 6))}, "at most")
    assert "This is an upper bound, because pruning" in capsys.readouterr().out


def test_only_the_rest_of_a_folder_counts(pilots):
    def stop(sim):
        if sim.round == 6:
            signal.raise_signal(signal.SIGTERM)

    assert main(["run", *WORDS, "seed=0", "out=out/seed0"]) == 0
    stopped_command(" ".join([*WORDS, "seed=1", "out=out/seed1"]), stop)
    assert counts(fedsim.sweep(*WORDS, seed=[0, 1, 2], out="out", estimate=True)) == {"fedavg": (2, 40 + 100)}


def test_a_larger_budget_counts_from_the_end_of_the_stored_runs(pilots):
    study = STUDY | {"seeds": [0], "methods": {"Avg": {"checkpoint.keep_final": True}}}
    fedsim.compare(study, out="out", jobs=1)
    assert fedsim.compare(study, out="out", estimate=True).seconds == 0
    assert not pilots
    assert counts(fedsim.compare(study, "rounds=25", out="out", estimate=True)) == {"Avg": (1, 150)}


def test_the_trials_of_a_search_are_counted(pilots, capsys):
    words = ["hydra/sweeper=optuna", "hydra.sweeper.n_trials=7", "local.lr=interval(0.01,0.1)"]
    assert main(["run", "-m", *WORDS, *words, "--estimate"]) == 0
    assert "total 7 700 " in " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize("command", [["compare", "methods", "--dry-run"], ["run", "-m", "seed=0,1", "--dry-run"]])
def test_a_dry_run_needs_no_gpu_but_an_estimate_does(command, monkeypatch, capsys, caplog):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    words = [*command[:-1], "data=digits", "pool.device=cuda"]
    assert main([*words, "--dry-run"]) == 0
    assert "pool.device=cuda: this machine has no such GPU" in capsys.readouterr().err + caplog.text
    assert main([*words, "--estimate"]) == 2
    assert "pool.device=cuda: torch finds no GPU here" in capsys.readouterr().err


def test_one_check_names_all_methods_that_reject_a_setting():
    methods = {name: {"strategy": name} for name in ("fedavg", "scaffold_m", "anarchic")}
    study = STUDY | {"methods": methods | {"A": {"local.lr": -1}, "B": {"local.lr": -1}}}
    with pytest.raises(ConfigError) as caught:
        fedsim.compare(study, "local.momentum=0.9", dry_run=True)
    first, second, third = str(caught.value).split(". Also ")
    assert first.startswith("method scaffold_m: local.momentum")
    assert second.startswith("method anarchic: local.momentum")
    assert third.startswith("method A: local.lr=-1")
    assert third.endswith("(the same for B)")
    with pytest.raises(ConfigError, match=r"strategy=scaffold_m.*strategy=anarchic"):
        fedsim.sweep(*WORDS, "local.momentum=0.9", strategy=list(methods), dry_run=True)


def test_a_new_scenario_is_tuned_alone_in_the_way_that_its_refusal_names():
    study = STUDY | {"seeds": [0], "methods": {"Avg": STUDY["methods"]["Avg"]}}
    old, new = {"Short": {"local.steps": 1}, "Long": {"local.steps": 9}}, {"New": {"local.steps": 2}}
    fedsim.compare(study | {"scenarios": old}, out="out", jobs=1)
    with pytest.raises(ConfigError, match="To tune only New, add it to the study that has written the base, and run"):
        fedsim.compare({"base": "out/chosen.yaml", "scenarios": new}, dry_run=True)
    forecast = fedsim.compare(study | {"scenarios": old | new}, out="out", dry_run=True)
    assert sorted(each.action for each in forecast.runs.values()) == [*["reuse"] * 6, *["start"] * 2]
