"""A run from a stored model is never tested on that model's training rows."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from support import interrupted

import fedsim
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.core.errors import ConfigError
from fedsim.data.partitions import Iid
from fedsim.strategies.fedavg import FedAvg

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
        ("problem.client_test=0.2", "partition.seed=1"),
        ("problem.client_test=0.2 problem.validation=0.1 model=mlp", "problem.private=head"),
        ("problem.client_test=0.2 problem.client_validation=0.1 model=mlp", "problem.private=head"),
        ("", "data.path=new"),
        ("problem.client_test=0.2 partition=sampled", "local.lr=0.5"),
        ("problem.client_test=0.2", "clients=4"),
        ("problem.client_test=0.2", "partition=dirichlet"),
        ("problem.client_test=0.2", "problem.validation=0.2"),
        ("problem.client_test=0.2", "problem.client_test=0.1 strategy=scaffold"),
        ("problem.client_test=0.2 partition.seed=3", "seed=1"),
        ("problem.client_test=0.2", "seed=1 partition.seed=0"),
    ],
)
def test_a_run_is_rejected_exactly_if_test_rows_were_trained_on(both, change):
    _, trained, _ = run_and_rows(f"{both} out=first")
    _, _, tested = run_and_rows(f"{both} {change} out=alone")
    continued = f"{both} {change} initial=first/model.safetensors out=second"
    if trained & tested:
        with pytest.raises(ConfigError, match="may have been trained on the test rows"):
            run_and_rows(continued)
        assert not Path("second").exists()
    else:
        assert run_and_rows(continued)[2] == tested


@pytest.mark.parametrize("first", ["seed=0", "partition.seed=5"])
def test_a_chain_of_runs_keeps_the_split_with_any_seeds(first, caplog):
    _, *rows = run_and_rows(f"problem.client_test=0.2 {first} out=run0")
    for at in (1, 2):
        words = f"problem.client_test=0.2 seed={at} initial=run{at - 1}/model.safetensors out=run{at}"
        assert run_and_rows(words)[1:] == tuple(rows)
    assert f"takes partition.seed={first[-1]} from its run" in caplog.text


def test_other_data_or_clients_follow_the_seed_of_the_run():
    run_and_rows("data.path=old out=first")
    for at, change in enumerate(["data.path=new", "data.path=old clients=4", "data.path=old partition=dirichlet"]):
        run = run_and_rows(f"{change} seed=1 initial=first/model.safetensors out=run{at}")[0]
        assert "split_seed" not in run.manifest


def test_a_resume_from_python_keeps_the_split_without_the_first_run():
    rows = pd.read_csv("old.csv")

    def run(**more):
        problem = fedsim.Classification(fedsim.Dataset.from_frame(rows), partition=Iid(), client_test=0.2)
        return fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=3), clients=3, cohort=3, **more)

    def is_due(sim):
        if sim.round == 1:
            Path("first/config.yaml").unlink(missing_ok=True)
        return sim.round == 1

    first = run(out="first")
    second = interrupted(partial(run, seed=1, initial="first/model.safetensors"), Path("second"), is_due)
    assert second.manifest["split_seed"] == 0
    assert second.clients.filter(like="class_").equals(first.clients.filter(like="class_"))


def test_a_run_without_evaluations_passes_the_doubt_on_and_a_copy_ends_it():
    run_and_rows("out=first")
    run_and_rows("data.path=new.csv eval_every=0 initial=first/model.safetensors out=second")
    with pytest.raises(ConfigError, match="has started from such a model"):
        run_and_rows("data.path=new.csv initial=second/model.safetensors out=third")
    shutil.copy("second/model.safetensors", "copy.safetensors")
    assert run_and_rows("data.path=new.csv initial=copy.safetensors out=third")[0].finished


def test_a_model_may_be_tested_at_a_new_site_but_not_at_one_that_has_trained():
    rows = pd.read_csv("new.csv").assign(site=np.repeat(list("abcde"), 50))
    rows[:150].to_csv("three.csv", index=False)
    rows[:200].to_csv("four.csv", index=False)
    sites = "data.client=site partition=natural"
    _, trained, _ = run_and_rows(f"{sites} data.path=three.csv out=first")
    again = f"{sites} data.path=four.csv initial=first/model.safetensors rounds=0"
    assert run_and_rows(f"{again} data.hold_out=d out=second")[2].isdisjoint(trained)
    with pytest.raises(ConfigError, match="may have been trained on the test rows"):
        run_and_rows(f"{again} data.hold_out=a out=third")
