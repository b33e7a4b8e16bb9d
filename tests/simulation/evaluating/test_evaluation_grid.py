"""``eval_seconds`` evaluates on a grid of virtual time, and changes nothing else."""

import signal

import numpy as np
import pytest

import fedsim
from fedsim.devices.costs import Energy
from fedsim.devices.network import ConstantNetwork
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.local import Local

METHODS = {"fedavg": FedAvg, "fedbuff": lambda: FedBuff(buffer_size=2), "peers": DFedAvg}
PERIOD = 0.07


def run(method, stop=None, problem=None, **more):
    network = ConstantNetwork(server_in=0.02, server_out=0.02)
    system = fedsim.System(network=network, costs=Energy(train_watts=2)) if method != "peers" else None
    stop = stop or fedsim.Stop(rounds=6)
    strategy = METHODS.get(method, Local)()
    return fedsim.simulate(strategy, problem or fedsim.Quadratic(), system, stop=stop, clients=6, cohort=3, **more)


@pytest.mark.parametrize("method", METHODS)
def test_a_row_equals_the_end_of_a_run_that_stops_at_its_time(method):
    plain, grid = run(method), run(method, eval_seconds=PERIOD)
    for name in ("model_sha256", "events_sha256"):
        assert grid.manifest[name] == plain.manifest[name]
    rows = grid.metrics
    assert rows["time"].iloc[:-1].to_numpy() == pytest.approx(PERIOD * np.arange(len(rows) - 1))
    assert rows["time"].iloc[-1] == plain.metrics["time"].iloc[-1]
    for index in (len(rows) // 3, len(rows) // 2, len(rows) - 2):
        stopped = run(method, fedsim.Stop(time_limit=rows["time"][index]), eval_every=1000)
        assert (
            rows.iloc[index].dropna().to_dict().items()
            >= {name: value for name, value in stopped.metrics.iloc[-1].items() if name != "train_loss"}.items()
        )


def test_an_unchanged_model_is_evaluated_once():
    class Counting(fedsim.Quadratic):
        calls = 0

        def evaluate(self, x):
            Counting.calls += 1
            return super().evaluate(x)

    rows = run("fedavg", problem=Counting(), eval_seconds=0.01).metrics
    assert Counting.calls == rows["version"].nunique() < len(rows)


def test_a_target_stops_the_run_on_the_grid_and_a_budget_at_an_instant():
    rows = run("fedavg", eval_seconds=PERIOD).metrics
    first = rows[rows["version"] == 3].iloc[0]
    stopped = run("fedavg", fedsim.Stop(rounds=6, target=first["distance"]), eval_seconds=PERIOD, eval_every=0)
    assert stopped.metrics["time"].iloc[-1] == rows[rows["distance"] <= first["distance"]]["time"].iloc[0]
    ends = [run("fedavg", fedsim.Stop(bytes=500), eval_seconds=each).metrics["time"].iloc[-1] for each in (None, 0.001)]
    assert ends[0] == ends[1]


def test_a_reference_counts_rounds():
    assert run("local", eval_seconds=PERIOD, eval_every=2).metrics["round"].tolist() == [0, 2, 4, 6]


def test_a_run_that_is_stopped_between_instants_resumes_to_the_same_table(tmp_path):
    def interrupt(sim):
        if len(sim.evaluation.log) == 5:
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        run("fedbuff", eval_seconds=PERIOD, out=tmp_path, observer=interrupt)
    resumed = run("fedbuff", eval_seconds=PERIOD, out=tmp_path, resume=True)
    assert resumed.metrics.equals(run("fedbuff", eval_seconds=PERIOD).metrics)


@pytest.mark.parametrize("value", [0, -1, "often", float("inf"), 1e-9])
def test_a_wrong_period_is_rejected(value):
    with pytest.raises(fedsim.ConfigError, match=r"^eval_seconds="):
        run("fedavg", eval_seconds=value)


def test_a_tiny_period_is_allowed_in_a_tiny_run_and_a_short_one_gets_a_warning(caplog):
    assert len(run("fedavg", fedsim.Stop(time_limit=5e-9), eval_seconds=1e-9).metrics) == 6
    assert "eval_seconds" not in caplog.text
    run("fedavg", fedsim.Stop(rounds=1, target=1e9), eval_seconds=1e-5)
    assert "eval_seconds=1e-05: makes" in caplog.text
