"""``should_stop`` of ``as_strategy``: it sees complete rounds, and the run ends with the result that it has seen."""

from __future__ import annotations

import pytest
from flwr.app import MetricRecord
from flwr.serverapp import strategy as flowers
from support.app_grid import AppGrid, descending
from support.flower_apps import arrays, flower

import fedsim
from fedsim.flower import as_strategy
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff

METRICS = ("train_metrics_clientapp", "evaluate_metrics_clientapp", "evaluate_metrics_serverapp")


def mean(number: int, model) -> MetricRecord:
    return MetricRecord({"mean": float(model.to_numpy_ndarrays()[0].mean())})


def numbers(result: flowers.Result) -> dict:
    """All single numbers in a result, by their places."""
    found = {"model": mean(0, result.arrays)["mean"]}
    for name in METRICS:
        for number, metrics in getattr(result, name).items():
            found |= {(name, number, key): each for key, each in metrics.items() if not isinstance(each, list)}
    return found


class StopAt:
    """A ``should_stop`` that notes its arguments."""

    def __init__(self, last: int) -> None:
        self.last, self.rounds, self.seen = last, [], []

    def __call__(self, number: int, result: flowers.Result) -> bool:
        self.rounds.append(number)
        self.seen.append(numbers(result))
        return number == self.last


@pytest.mark.parametrize(("last", "share"), [(2, 1.0), (2, 0.0), (4, 1.0), (9, 1.0)])
def test_fedavg_stops_like_a_shorter_run_of_flowers(last: int, share: float) -> None:
    seconds = 0.03, 0.01, 0.2

    def theirs(rounds: int, **more) -> tuple[dict, int]:
        grid = AppGrid(descending(), seconds)
        result = grid.start(flowers.FedAvg(fraction_evaluate=share), rounds=rounds, evaluate_fn=mean, **more)
        return numbers(result), len(grid.pushed)

    grid, stop, rounds = AppGrid(descending(), seconds), StopAt(last), min(last, 4)
    result, run = grid.serve(FedAvg(), 4, {"evaluate_fn": mean, "should_stop": stop}, fraction_evaluate=share)
    assert stop.rounds == list(range(1, rounds + 1))
    assert stop.seen == [pytest.approx(theirs(number)[0]) for number in stop.rounds]
    assert numbers(result) == stop.seen[-1]
    assert len(grid.pushed) == theirs(rounds)[1]  # no node has begun another round
    assert (run.summary["round"], run.summary["stopped"]) == (rounds, "should_stop" if last < 4 else "rounds")
    theirs(4, should_stop=(of_flower := StopAt(last)))
    assert stop.seen == [pytest.approx(each) for each in of_flower.seen]


METHODS = {
    "buffered": lambda: FedBuff(buffer_size=1),
    "deadline": lambda: FedAvg(round=fedsim.Round(deadline=0.015)),
    "over-selection": lambda: FedAvg(round=fedsim.Round(over_selection=1.5)),
}


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize("every", [1, 2])
def test_a_slow_evaluation_delays_the_answer_and_not_the_training(name: str, every: int) -> None:
    def serve(**start) -> tuple[flowers.Result, fedsim.Run]:
        return AppGrid(descending(), (0.01, 0.01, 0.3)).serve(METHODS[name](), 12, start, cohort=2, eval_every=every)

    models = {}
    whole, plain = serve(evaluate_fn=lambda number, model: models.update({number: mean(number, model)["mean"]}))
    assert serve(should_stop=StopAt(99))[1].metrics.equals(plain.metrics)
    result, run = serve(should_stop=(stop := StopAt(2)))
    expected = {key: each for key, each in numbers(whole).items() if key != "model" and key[1] <= 2}
    assert stop.rounds == [1, 2]
    assert numbers(result) == stop.seen[-1] == expected | {"model": models[2]}
    assert 2 < run.summary["round"] < 12


def test_a_simulated_app_goes_on_after_the_stop() -> None:
    def main(grid) -> None:
        first = as_strategy(FedAvg()).start(grid, arrays(x=[0.0]), 200, should_stop=StopAt(2))
        as_strategy(FedBuff()).start(grid, first.arrays, 200, should_stop=StopAt(1))

    run = flower(main)
    assert run.model["x"].tolist() == [3]  # each round adds 1
    assert run.summary["round"] == 3


def test_should_stop_must_be_a_function_and_its_errors_are_raised() -> None:
    with pytest.raises(fedsim.ConfigError, match="should_stop=True: must be a function of the round and the result"):
        AppGrid(descending()).serve(FedAvg(), start={"should_stop": True})
    with pytest.raises(KeyError, match="1"):
        AppGrid(descending()).serve(FedAvg(), start={"should_stop": lambda n, r: r.evaluate_metrics_serverapp[n]})
