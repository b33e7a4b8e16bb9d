"""What a metric may return: a number, a value for each example, or a mapping whose entries become columns."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn import metrics as sk
from support import interrupted
from support.plain_loop import warnings_in
from support.small_federation import CLIENTS, THREE, arrays, problem, simulate, small

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.core.messages.repeats import shown_texts
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Iid, Natural
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.feddf import FedDF


def hits(outputs, targets):
    return (outputs.argmax(1) == targets).double()


def misses(outputs, targets):
    return 1 - hits(outputs, targets).mean()


def both(outputs, targets):
    return {"acc": hits(outputs, targets), "error": misses(outputs, targets)}


def recall(outputs, targets):
    """Has entries only for the classes that occur."""
    return {each: hits(outputs, targets)[targets == each].mean() for each in targets.unique()}


def confusion(outputs, targets):
    return sk.confusion_matrix(targets, outputs.argmax(1))


def by_class(outputs, targets):
    return sk.recall_score(targets, outputs.argmax(1), average=None)


def prepared(metrics, test_examples=60, **settings):
    data = fedsim.Dataset.from_arrays(*arrays(40), *arrays(test_examples, 1), scaling="none")
    made = fedsim.Classification(data, small, Iid(), metrics=metrics, **settings)
    made.prepare(2, Randomness(0))
    return made


@pytest.fixture(autouse=True)
def _new_warnings():
    shown_texts().clear()


RUNS = {
    "target": (FedAvg, {}, {"stop": fedsim.Stop(rounds=9, target=0.4), "client_eval_every": 2}),
    "private": (FedAvg, {"private": "head"}, {"stop": fedsim.Stop(rounds=3, patience=1)}),
    "personal": (FedAvg, {"client_validation": 0.2, "monitor": "personal"}, {}),
    "peers": (DFedAvg, {}, {}),
    "architectures": (lambda: FedDF(steps=1), {"model": THREE, "server_examples": 0.1}, {}),
}


@pytest.mark.parametrize("kind", RUNS)
def test_the_entries_of_a_mapping_are_the_columns_of_separate_metrics(kind, caplog):
    strategy, settings, more = RUNS[kind]
    found, expected = (
        simulate(strategy(), problem(metrics=metrics, **settings), **more)
        for metrics in (both, {"acc": hits, "error": misses})
    )
    pd.testing.assert_frame_equal(found.metrics, expected.metrics, check_exact=True)
    pd.testing.assert_frame_equal(found.clients, expected.clients, check_exact=True)
    assert found.summary["best"] == expected.summary["best"]
    assert "problem.metrics" not in str(warnings_in(caplog))


@pytest.mark.parametrize(
    ("better", "side", "stated"),
    [
        (None, "above", {}),
        ("smaller", "below", {"acc": "smaller"}),
        ({"both": "smaller", "error": "larger"}, "below", {"both": "smaller", "acc": "smaller", "error": "larger"}),
    ],
)
def test_directions_are_stated_for_an_entry_or_for_all(better, side, stated):
    made = prepared(both, better=better)
    assert (made.target_metric, made.metric_directions) == (("val_acc", side), stated)


def test_a_direction_of_no_entry_is_rejected():
    with pytest.raises(ConfigError, match=r"^problem\.better=eror: .* did you mean 'error'"):
        prepared(both, better={"eror": "smaller"})


@pytest.mark.parametrize("tried", [1, 500])  # with one example, the trial finds the entry of one class
def test_a_group_without_an_entry_has_no_number(tried, monkeypatch, tmp_path):
    monkeypatch.setattr("fedsim.problems.evaluating.problem_evaluation.EVALUATED_AT_ONCE", tried)
    x, y = arrays(120)
    frame = pd.DataFrame(x.numpy(), columns=list("abcdefgh")).assign(
        label=y.numpy(), site=np.where(y < 2, "north", "south")
    )
    data = fedsim.Dataset.from_frame(frame, client="site")
    made = fedsim.Classification(data, small, Natural(), metrics=[recall, "balanced_accuracy"], client_test=0.3)
    run = simulate(FedAvg(), made, clients=2, cohort=2, out=tmp_path)
    columns = [f"recall_{each}" for each in range(4)]
    for table in (run.metrics, run.clients, run.sites):
        np.testing.assert_allclose(table[columns].mean(axis=1), table["balanced_accuracy"])
    assert run.clients[columns].notna().sum(axis=1).tolist() == [2, 2]
    assert run.metrics["personal_recall_3"].iloc[-1] == run.clients["recall_3"].max()


def test_a_run_with_a_mapping_is_resumed(tmp_path):
    def run(**more):
        return simulate(FedAvg(), problem(metrics=[recall, both]), 3, **more)

    resumed = interrupted(run, tmp_path / "run", lambda sim: sim.round == 1)
    pd.testing.assert_frame_equal(resumed.metrics, run().metrics, check_exact=True)


def test_the_nested_report_of_scikit_learn_gives_columns():
    def report(outputs, targets):
        return sk.classification_report(targets, outputs.argmax(1), output_dict=True, zero_division=0)

    made = prepared(report)
    named = prepared(["precision", "recall", "macro_f1", "accuracy"])
    found, expected = made.evaluate(made.initial()), named.evaluate(made.initial())
    columns = ["macro_avg_precision", "macro_avg_recall", "macro_avg_f1_score", "accuracy", "report_3_support"]
    assert [found[each] for each in columns] == pytest.approx([*map(expected.get, named.metrics), 15])


def test_a_collection_of_torchmetrics_gives_columns():
    torchmetrics = pytest.importorskip("torchmetrics")
    options = {"task": "multiclass", "num_classes": 4}
    parts = {
        "precision": torchmetrics.Precision(**options, average="macro"),
        "recalls": torchmetrics.ClasswiseWrapper(torchmetrics.Recall(**options, average=None), prefix="recall_"),
    }
    found, expected = (
        simulate(FedAvg(), problem(metrics=metrics)).metrics
        for metrics in (torchmetrics.MetricCollection(parts), ["precision", recall])
    )
    columns = ["precision", *(f"recall_{each}" for each in range(4))]
    np.testing.assert_allclose(found[columns], expected[columns], atol=1e-6)


@pytest.mark.parametrize("examples", [60, 4])  # there are four classes
def test_a_vector_of_classes_is_averaged_with_one_warning(examples, caplog):
    made = prepared([by_class, "balanced_accuracy"], examples, validation=0)
    found = made.evaluate(made.initial())
    assert found["by_class"] == pytest.approx(found["balanced_accuracy"])
    assert caplog.text.count('a mapping such as {"by_class_0": values[0], "by_class_1": values[1]}') == 1


@pytest.mark.parametrize(
    "metric",
    [
        lambda outputs, targets: hits(outputs, targets)[:, None].expand(-1, 4),
        lambda outputs, targets: tuple(hits(outputs, targets).tolist()),
        lambda outputs, targets: hits(outputs, targets) * torch.ones(4),  # takes no other number of examples
        lambda outputs, targets: hits(outputs, targets).mean().reshape(1, 1),
    ],
)
def test_values_of_the_examples_are_averaged_silently(metric, caplog):
    made = prepared({"own": metric, "accuracy": "accuracy"}, 4, validation=0)
    found = made.evaluate(made.initial())
    assert found["own"] == found["accuracy"]
    assert "problem.metrics" not in caplog.text


@pytest.mark.parametrize("examples", [60, 4])
@pytest.mark.parametrize(
    "metric",
    [confusion, lambda outputs, targets: outputs[targets > 0], lambda outputs, _: torch.cdist(outputs, outputs)],
    ids=["classes", "some examples", "pairs"],
)
def test_a_matrix_that_is_not_of_the_examples_is_averaged_with_one_warning(metric, examples, caplog):
    made = prepared({"own": metric}, examples, validation=0)
    expected = np.asarray(metric(made.module_at(made.initial())(made.test_x).detach(), made.test_y)).mean()
    assert made.evaluate(made.initial())["own"] == pytest.approx(expected, abs=1e-6)
    assert caplog.text.count("'own' is a matrix") == 1


@pytest.mark.parametrize(
    ("metric", "examples", "said"),
    [
        (lambda *_: (0.2, 0.9), 60, "'own' is a tuple of 2 values"),
        (lambda *_: (0.2, 0.9), 2, "'own' is a tuple of 2 values"),
        (lambda *_: (np.ones(3), np.ones(2), None), 60, "'own' is a tuple of 3 values"),
        (lambda *_: {}, 60, "returns an empty mapping"),
        *((lambda *_, key=key: {key: 1}, 60, f"its entry '{key}' has") for key in ("loss", "val_x", "auc", "error")),
        (lambda *_: {"a b": 1, "a": {"b": 2}}, 60, "its entry 'a_b' has the name of another column"),
    ],
)
def test_a_result_that_is_no_column_is_rejected_before_the_run(metric, examples, said):
    with pytest.raises(ConfigError, match=rf"^problem\.metrics=own: {said}"):
        prepared({"both": both, "own": metric, "auc": "auc"}, examples)


def test_a_search_follows_the_first_entry(tmp_path, monkeypatch, capsys):
    pytest.importorskip("optuna")
    monkeypatch.chdir(tmp_path)
    Path("entries.py").write_text("def rates(outputs, y):\n    return {'acc': (outputs.argmax(1) == y).double()}\n")
    words = f"run -m hydra/sweeper=optuna hydra.sweeper.n_trials=1 model=logistic clients={CLIENTS} cohort=2 rounds=1"
    assert main([*words.split(), "local.lr=0.01,0.02", "problem.metrics={_target_: entries.rates}", "out=tried"]) == 0
    assert "compared by largest val_acc" in capsys.readouterr().out
    (run,) = fedsim.load("tried")
    assert pd.read_parquet("tried/index.parquet")["objective"].tolist() == [run.metrics["val_acc"].max()]
