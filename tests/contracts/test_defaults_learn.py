"""Every strategy, optimizer, codec and data set learns in a whole run of 100 rounds with its defaults."""

from __future__ import annotations

import pytest
from support import TESTS
from support.every_strategy import improvement, run

from fedsim.configuration.choices import choices

FEWER = {"one_byte": "clients=10"}
"""With 100 clients, this run takes twenty minutes."""

ACCURACIES = {
    "adult": 0.78, "breast_cancer": 0.95, "digits": 0.9, "flights": 0.765, "mnist5k": 0.9, "movielens": 0.6,
    "schools": 0.3, "shuttle": 0.99, "watch": 0.75, "writers": 0.75,
}  # fmt: skip
"""The data sets that need no download and suit the default model. The largest class of each has a smaller share."""


def last_accuracy(done) -> float:
    return done.metrics.accuracy.iloc[-3:].mean()


def whole_run(strategy, *overrides, out):
    done = run(strategy, "eval_every=10", *overrides, out=out / "run")
    assert done.metrics["round"].iloc[-1] == 100
    return done


@pytest.mark.parametrize("name", sorted(choices("strategy", TESTS).keys() - {"flower"}))
def test_a_strategy_learns(name, tmp_path):
    done = whole_run(name, *FEWER.get(name, "").split(), out=tmp_path)
    if name == "local":  # the test set has classes that a client's model has never seen
        assert last_accuracy(done) > 0.35
    elif "accuracy" in done.metrics:
        assert last_accuracy(done) > 0.45
        assert done.metrics.loss.iloc[-3:].mean() < done.metrics.loss.iloc[0]
    else:
        assert improvement(done) > 0.5


@pytest.mark.parametrize(
    "part",
    [
        *(f"{group}={name}" for group in ("optimizer", "server", "compression") for name in choices(group, TESTS)),
        "optimizer=adagrad optimizer.norm=true",
    ],
)
def test_fedavg_learns_with_a_part(part, tmp_path):
    overrides = part.replace("=torch", "=torch optimizer.make=torch.optim.Adam").split()
    done = whole_run("fedavg", *overrides, out=tmp_path)
    assert last_accuracy(done) > (0.6 if part in ("compression=randomk", "optimizer=mfac") else 0.75)
    assert done.metrics.loss.iloc[-3:].mean() < done.metrics.loss.iloc[0] / 2


@pytest.mark.parametrize("name", ACCURACIES)
def test_fedavg_learns_a_data_set(name, tmp_path):
    assert last_accuracy(whole_run("fedavg", f"data={name}", out=tmp_path)) > ACCURACIES[name]
