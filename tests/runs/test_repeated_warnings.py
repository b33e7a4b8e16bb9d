"""A command prints a warning once, and the log of each run has it."""

from __future__ import annotations

import json
import logging
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import fedsim
from fedsim.core.errors import warn_once
from fedsim.core.messages.repeats import counting_repeats, print_for_a_run, shown_texts
from fedsim.strategies.fedavg import FedAvg

CODE = """import warnings
from fedsim.strategies.fedavg import FedAvg
class Loud(FedAvg):
    def aggregate(self, fed, replies):
        warnings.warn("of a library")
        fed.announce("local.slip=2: is odd", "slips")
        return super().aggregate(fed, replies)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    shown_texts().clear()
    yield
    sys.modules.pop("loud", None)


class Doubtful(FedAvg):
    def aggregate(self, fed, replies):
        warn_once("a doubt")
        fed.announce("local.slip=2: is odd", "slips")
        return super().aggregate(fed, replies)


def simulate(**more):
    strategy = Doubtful(fedsim.LocalSGD(steps=1, batch_size=7))
    return fedsim.simulate(strategy, fedsim.Quadratic(), clients=2, cohort=2, stop=fedsim.Stop(rounds=2), **more)


def test_a_loop_prints_each_warning_once_and_so_does_the_next_cell(capsys, monkeypatch):
    monkeypatch.setattr(logging.root, "handlers", [])
    runs = [simulate(seed=seed, out=f"seed{seed}") for seed in range(2)]
    simulate()
    for text in (capsys.readouterr().err, *((run.path / "run.log").read_text() for run in runs)):
        assert [text.count(each) for each in ("local.batch_size=7", "a doubt", "local.slip=2")] == [1, 1, 1]
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: SimpleNamespace(execution_count=2)))
    simulate()
    assert capsys.readouterr().err.count("local.slip=2") == 1


def test_warnings_with_other_numbers_get_one_further_line(capsys):
    for text in ("loss 1e+09 (ids: 1, 2)", "loss 3.5 (ids: 7)", "loss 1,200 (ids: 8)", "column x1", "column x2"):
        print_for_a_run(text)
    first, further, *others = capsys.readouterr().err.splitlines()
    assert (first, others) == ("loss 1e+09 (ids: 1, 2)", ["column x1", "column x2"])
    assert "run.log" in further


def test_the_processes_of_both_stages_of_a_study_print_each_warning_once(capsys, monkeypatch):
    monkeypatch.setattr(logging.root, "handlers", [])
    monkeypatch.setattr("fedsim.studies.folder.result.StudyResult.write", lambda *_: None)
    Path("loud.py").write_text(CODE)
    Path("loud.yaml").write_text("_target_: loud.Loud\n")
    Path("parts.json").write_text(json.dumps([[*range(30)], [*range(30, 60)]]))
    settings = {"clients": 2, "cohort": 2, "partition": "file", "partition.path": "parts.json"}
    methods = {"A": {"strategy": "loud", "grid": {"local.lr": [0.01, 0.1]}}}
    fedsim.compare({"settings": settings, "budget": {"rounds": 2}, "seeds": [0], "methods": methods}, out="s", jobs=2)
    printed, logs = capsys.readouterr().err, [path.read_text() for path in Path("s").rglob("run.log")]
    assert printed.count("UserWarning: of a library") == 1
    for part in ("examples to no client", "local.slip=2"):
        assert [text.count(part) for text in (printed, *logs)] == [1] * 4
    assert [text.count("examples are held out") for text in (printed, *logs)] == [0, 1, 1, 1]


def test_a_study_counts_the_warnings_that_have_other_numbers(capsys):
    with counting_repeats():
        for clients in (2, 3, 4):
            print_for_a_run(f"{clients} clients have no examples", verbose=False)
    first, count = capsys.readouterr().err.splitlines()
    assert first == "2 clients have no examples"
    assert count.startswith("Further warnings (2)")
