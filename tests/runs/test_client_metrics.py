"""``client_eval_every`` keeps the metrics of each client at each of its evaluations."""

import shutil

import numpy as np
import pandas as pd
import pytest
import torch
from pandas.testing import assert_frame_equal
from support import manual
from torch.nn.functional import cross_entropy

import fedsim
from fedsim.communication.privacy import GaussianNoise
from fedsim.local_rules import Ditto
from fedsim.problems.models import Logistic
from fedsim.runs.storage.client_metrics import ClientMetrics
from fedsim.runs.storage.recorder import Recorder
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.local import Local

X = np.random.default_rng(0).normal(size=(400, 3)).astype(np.float32)
DATA = fedsim.Dataset.from_arrays(X, (X[:, 0] > 0).astype(int))
CLIENTS = 4
EVERY_INSTANT = fedsim.CheckpointSchedule(seconds=None, events=1)


def problem():
    return fedsim.Classification(DATA, Logistic(), fedsim.data.Iid(), client_test=0.25)


def simulate(strategy=None, made=None, rounds=5, **more):
    more = {"clients": CLIENTS, "cohort": 2, "client_eval_every": 2, **more}
    return fedsim.simulate(strategy or FedAvg(Ditto()), made or problem(), stop=fedsim.Stop(rounds=rounds), **more)


def test_the_rows_are_those_of_a_plain_loop():
    made = problem()
    run = simulate(FedAvg(fedsim.LocalSGD(lr=0.5, steps=1, batch_size=None), weighting="samples"), made, cohort=CLIENTS)
    module, expected = made.module_at(made.initial().clone()), []
    tests = [made.part_rows(np.array([client]), "test") for client in range(CLIENTS)]
    train = np.setdiff1d(made.distributed_rows, np.concatenate(tests))
    for round in range(6):
        for client, rows in enumerate(tests):
            outputs, labels = module(made.train_x[rows]), made.train_y[rows]
            accuracy = (outputs.argmax(1) == labels).double().mean().item()
            expected.append((round, client, cross_entropy(outputs, labels).item(), accuracy))
        module.zero_grad()
        cross_entropy(module(made.train_x[train]), made.train_y[train]).backward()
        for parameter in module.parameters():
            parameter.data -= 0.5 * parameter.grad
    due = [row for row in expected if row[0] in (0, 2, 4, 5)]
    np.testing.assert_allclose(run.client_metrics[["round", "client", "loss", "accuracy"]], due, rtol=1e-5)


@pytest.mark.parametrize(("strategy", "more"), [(FedAvg, {}), (FedBuff, {"eval_seconds": 2.0})])
def test_the_stored_rows_give_the_means_and_the_final_values(tmp_path, monkeypatch, strategy, more):
    monkeypatch.setattr(Recorder, "FLUSH_SECONDS", -1)  # the first part is written before any personal model exists
    run = simulate(strategy(Ditto()), out=tmp_path, **more)
    table = pd.read_parquet(tmp_path / "client_metrics.parquet")
    assert_frame_equal(table, run.client_metrics)
    rows = run.metrics.dropna(subset="client_loss")
    means = table.groupby(["round", "time", "updates"], as_index=False).mean()
    np.testing.assert_allclose(
        means[["round", "time", "updates", "loss", "personal_accuracy"]],
        rows[["round", "time", "updates", "client_loss", "personal_accuracy"]],
    )
    assert table.own_loss[:CLIENTS].isna().all()
    last = table[-CLIENTS:].drop(columns=["round", "time", "updates"]).reset_index(drop=True)
    assert_frame_equal(last, run.clients[last.columns])
    simulate(out=tmp_path, overwrite=True, client_eval_every=0)
    assert not (tmp_path / "client_metrics.parquet").exists()
    assert fedsim.load(tmp_path).client_metrics.empty


def stopped_in(round, out, **more):
    def fail(sim):
        if sim.round == round:
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        simulate(out=out, observer=fail, **more)


@pytest.mark.parametrize("events", [1, 5, 1000])
def test_a_resume_drops_the_rows_after_its_checkpoint(tmp_path, monkeypatch, events):
    monkeypatch.setattr(Recorder, "FLUSH_SECONDS", -1)
    schedule = fedsim.CheckpointSchedule(seconds=None, events=events)
    stopped_in(4, tmp_path, checkpoint=schedule, client_eval_every=1)
    assert fedsim.load(tmp_path).client_metrics["round"].max() == 4
    simulate(out=tmp_path, checkpoint=schedule, client_eval_every=1, resume=True)
    assert_frame_equal(
        fedsim.load(tmp_path).client_metrics, simulate(client_eval_every=1).client_metrics, check_exact=True
    )


def test_a_checkpoint_without_the_table_gets_the_later_rows(tmp_path, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(ClientMetrics, "key", None)
        earlier_release.setattr(ClientMetrics, "write", lambda *_: None)
        stopped_in(3, tmp_path, checkpoint=EVERY_INSTANT)
    assert fedsim.load(tmp_path).client_metrics.empty
    run = simulate(out=tmp_path, checkpoint=EVERY_INSTANT, resume=True)
    assert run.client_metrics["round"].unique().tolist() == [4, 5]


def test_a_folder_has_the_rows_of_all_its_runs(tmp_path):
    runs = [simulate(rounds=2, seed=seed, out=tmp_path / str(seed)) for seed in range(3)]
    shutil.rmtree(tmp_path / "1/client_metrics.parquet")
    table = fedsim.load(tmp_path).client_metrics
    assert table.seed.unique().tolist() == [0, 2]
    assert table.loss[table.seed == 2].tolist() == runs[2].client_metrics.loss.tolist()


@pytest.mark.parametrize("every", [0, 2])
def test_epsilon_does_not_cover_the_table(every):
    run = simulate(FedAvg(weighting="uniform"), rounds=1, privacy=GaussianNoise(), client_eval_every=every)
    assert ("the metrics of clients" in run.guarantee.not_covered) == bool(every)


def test_the_clustered_method_works_with_batch_norm():
    example = manual.snippet_with("class Clustered", "docs/how-to/personal.md").run()
    x, owner = example["x"], example["owner"]
    data = fedsim.Dataset.from_arrays(x + 3, (x[:, 0] > 0) ^ (owner % 2), clients=owner, scaling="none")
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(5), torch.nn.Linear(5, 2))
    problem = fedsim.Classification(data, model, example["Natural"](), client_test=0.2)
    run = fedsim.simulate(example["Clustered"](), problem, stop=fedsim.Stop(rounds=10), clients=10)
    assert run.metrics.personal_accuracy.iloc[-1] > 0.9


def test_own_models_give_a_clustered_method_the_score_of_its_groups():
    example = manual.snippet_with("class Clustered", "docs/how-to/personal.md").run()
    clustered, made, run = example["Clustered"], example["problem"], example["run"]

    class Undeclared(clustered):
        own_models = FedAvg.own_models

    models = []
    settings = {"stop": fedsim.Stop(rounds=10), "clients": 10}
    undeclared = fedsim.simulate(
        Undeclared(), made, observer=lambda sim: models.append(sim.strategy.models), **settings
    )
    expected = []
    for client in range(10):
        rows = made.part_rows(np.array([client]), "test")
        predicted = made.module_at(models[-1][client % 2])(made.train_x[rows]).argmax(1)
        expected.append((predicted == made.train_y[rows]).double().mean().item())
    assert run.clients.personal_accuracy.tolist() == pytest.approx(expected)
    assert run.metrics.personal_accuracy.iloc[-1] > 0.9
    assert 0.4 < run.metrics.accuracy.iloc[-1] < 0.6
    assert 0.4 < undeclared.metrics.personal_accuracy.iloc[-1] < 0.6


def test_clients_that_are_kept_offline_are_evaluated():
    run = manual.snippet_with("class Unseen", "docs/how-to/personal.md").run()["run"]
    assert run.events.client.max() < 80
    unseen = run.client_metrics.query("client >= 80").groupby("round").accuracy.mean()
    assert unseen[10] > 0.5 > unseen[0]


def test_fine_tuning_starts_from_each_clients_score_of_the_global_model(tmp_path):
    before = simulate(FedAvg(), out=tmp_path).clients.loss
    tuned = simulate(Local(), rounds=2, initial=tmp_path / "model.safetensors").client_metrics
    assert tuned.personal_loss[:CLIENTS].tolist() == pytest.approx(before.tolist())
    assert (tuned.personal_loss[CLIENTS:].to_numpy() < before).all()
