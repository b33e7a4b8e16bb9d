"""A run from a stored model warns if that model was trained on its test rows."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.report import make_report

BASE = "data=table data.path=old.csv data.scaling=none model=logistic partition=iid clients=3 cohort=3 rounds=1"


@pytest.fixture(autouse=True)
def tables(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = pd.DataFrame({"x": (draw := np.random.default_rng(0)).random(300), "label": draw.integers(2, size=300)})
    for name, count in (("old", 200), ("new", 250)):
        rows[:count].to_csv(f"{name}.csv", index=False)
        Path(name).mkdir()
        rows[:count].to_csv(f"{name}/train.csv", index=False)
        rows[250:].to_csv(f"{name}/test.csv", index=False)


def run_and_rows(text):
    """Return a run, the values of its training rows, and those of all its test rows."""
    words = {each.partition("=")[0]: each for each in f"{BASE} {text}".split()}
    assembly = Assembly(*compose_run(list(words.values()), Path.cwd()))
    run, problem = assembly.run(), assembly.problem
    clients = np.arange(problem.clients)
    tested = [problem.test_x, *(problem.train_x[problem.part_rows(clients, each)] for each in problem.client_parts)]
    trained = problem.train_x[problem.training_rows(clients)]
    return run, set(trained[:, 0].tolist()), set(np.concatenate(tested)[:, 0].tolist())


@pytest.mark.parametrize(
    ("both", "change"),
    [
        ("", "seed=1 clients=4"),
        ("", "data.path=new.csv"),
        ("", "data.test_share=0.4"),
        ("", "problem.client_test=0.2"),
        ("data.path=old", "data.path=new"),
        ("data.path=old problem.client_test=0.2", "data.path=new"),
        ("data.folds=5", "data.fold=1"),
        ("data.folds=5", "data.fold=0"),
        ("problem.client_test=0.2", "seed=1"),
        ("problem.client_test=0.2", "clients=4"),
        ("problem.client_test=0.2", "partition=dirichlet"),
        ("problem.client_test=0.2", "problem.validation=0.2"),
        ("problem.client_test=0.2", "problem.client_test=0.1 strategy=scaffold"),
        ("problem.client_test=0.2 partition.seed=3", "seed=1"),
        ("problem.client_test=0.2", "seed=1 partition.seed=0"),
        ("problem.client_test=0.2 partition.seed=0 seed=1", "partition.seed=null"),
    ],
)
def test_the_warning_comes_exactly_if_test_rows_were_trained_on(both, change, caplog):
    _, trained, _ = run_and_rows(f"{both} out=first")
    run, _, tested = run_and_rows(f"{both} {change} initial=first/model.safetensors out=second")
    text = "trained on the test rows"
    assert caplog.text.count(text) == str(make_report([run]).warnings).count(text) == bool(trained & tested)


def test_the_warning_follows_the_model_into_further_runs():
    run_and_rows("out=first")
    run_and_rows("data.path=new.csv initial=first/model.safetensors out=second")
    assert "test_caveat" in run_and_rows("data.path=new.csv initial=second/model.safetensors out=third")[0].summary
