"""``as_strategy`` under ``strategy=flower``: the run is that of the strategy itself, in virtual time."""

from __future__ import annotations

import re

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg as FlowersFedAvg
from support import manual, plain_system
from support.flower_apps import answering, arrays, drawing, flower, starting

import fedsim
from fedsim import LocalSGD
from fedsim.cli.main import main
from fedsim.devices import Faults
from fedsim.devices.availability import Markov
from fedsim.devices.compute import LognormalCompute
from fedsim.flower import as_strategy
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.fedasync import FedAsync
from fedsim.strategies.fedau import FedAU
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedcompass import FedCompass
from fedsim.strategies.fedfix import FedFix
from fedsim.strategies.fednova import FedNova
from fedsim.strategies.scaffold import Scaffold

SAMPLES = np.array([10, 20, 30, 40])


class Pull(fedsim.Problem):
    """Client i has the loss |x - i|^2 / 2."""

    def prepare(self, clients, randomness):
        self.clients, self.samples, self.layout = clients, SAMPLES, fedsim.Layout.flat(4)

    def gradient(self, x, client, batch, seed):
        return x - client

    def evaluate(self, x):
        return {"loss": float(x.mean())}


def pulling():
    """The same clients as a ClientApp."""
    app = ClientApp()

    @app.train()
    def _(message, context):
        client, config = context.node_config["partition-id"], message.content["config"]
        start = x = message.content["arrays"]["x"].numpy()
        for _ in range(config.get("k", 3)):
            x = x - 0.1 * (x - client + config.get("proximal-mu", 0) * (x - start))
        content = {"arrays": arrays(x=x), "m": MetricRecord({"num-examples": int(SAMPLES[client])})}
        return Message(RecordDict(content), reply_to=message)

    return app


METHODS = {
    "fedadam": (lambda rule: FedAvg(rule, server=fedsim.Adam()), {}),
    "fedau": (lambda rule: FedAU(rule, weighting="samples"), {}),
    "fedasync": (FedAsync, {}),
    "fedbuff": (lambda rule: FedBuff(rule, buffer_size=2, max_staleness=2), {}),
    "fedbuff with two at a time": (lambda rule: FedBuff(rule, buffer_size=2, concurrency=2), {}),
    "fedfix": (FedFix, {}),
    "fednova": (lambda rule: FedNova(rule, round=fedsim.Round(partial_work=0.5)), {"steps_key": "k"}),
    "fedcompass": (lambda _: FedCompass(min_steps=2, max_steps=9), {"steps_key": "k"}),
    "afa": (lambda _: AfaCd(max_steps=5, pause=1.0), {"steps_key": "k"}),
}


@pytest.mark.parametrize("name", METHODS)
def test_the_run_equals_a_simulation_of_the_strategy(name: str) -> None:
    make, settings = METHODS[name]
    system = plain_system(compute=LognormalCompute(mean=1.0, sigma=0.7))
    own = fedsim.simulate(make(LocalSGD(steps=3)), Pull(), system, stop=fedsim.Stop(rounds=6), clients=4, cohort=4)

    def strategy():
        return as_strategy(make(LocalSGD(steps=3)), fraction_evaluate=0, seed=0, **settings)

    def loss(number, model):
        return {"loss": float(model["x"].numpy().mean())}

    devices = {"compute": LognormalCompute(mean=1.0, sigma=0.7)}
    run = flower(starting(strategy, 6, evaluate_fn=loss), pulling(), system=devices, costs={"local_steps": 3})
    assert run.model["x"].numpy() == pytest.approx(own.model["x"].numpy(), abs=1e-9)
    columns = ["round", "version", "loss"]
    of_rounds = own.metrics.drop_duplicates("round")
    assert run.metrics[columns].to_numpy() == pytest.approx(of_rounds[columns].to_numpy(), abs=1e-9)
    measuring = run.events[run.events.tag == "measure"]
    assert len(measuring) == (4 if name in ("fedfix", "fedcompass") else 0)
    ours, theirs = (each[(each.outcome != "pending") & (each.tag != "measure")] for each in (run.events, own.events))
    ours, theirs = (each.sort_values(["client", "dispatched"]).fillna(-1) for each in (ours, theirs))
    columns = ["client", "steps", "staleness", "outcome"]
    assert ours[columns].to_numpy().tolist() == theirs[columns].to_numpy().tolist()
    begin = measuring.arrived.max() if len(measuring) else 0
    assert (ours.arrived - begin).tolist() == pytest.approx(theirs.arrived.tolist(), abs=1e-6)


def test_a_seed_of_zero_is_not_unset() -> None:
    def chosen(own: int | None, of_run: int) -> list[int]:
        server = starting(lambda: as_strategy(FedBuff(buffer_size=2, concurrency=1), fraction_evaluate=0, seed=own), 2)
        return flower(server, pulling(), seed=of_run).events.client.tolist()

    assert chosen(0, 1) == chosen(0, 2) != chosen(1, 2)


def test_unreliable_devices_give_the_same_bits_again() -> None:
    def run(seed: int) -> fedsim.Run:
        system = {"availability": Markov(), "faults": Faults(dropout=0.2), "compute": LognormalCompute(mean=100.0)}
        return flower(starting(lambda: as_strategy(FedBuff(buffer_size=2)), 5), drawing(), system=system, seed=seed)

    first, again, other = run(1), run(1), run(2)
    assert first.summary["round"] == 5
    assert first.summary["outcomes"]["dropped"]
    for key in ("model_sha256", "events_sha256"):
        assert first.manifest[key] == again.manifest[key] != other.manifest[key]


def test_the_limit_of_rounds_counts_rounds_and_not_models() -> None:
    run = flower(starting(lambda: as_strategy(FedAsync()), 10), stop=fedsim.Stop(rounds=3))
    assert (run.summary["stopped"], run.summary["round"], run.summary["version"]) == ("rounds", 3, 12)
    assert run.metrics.client_acc.notna().tolist() == [False, True, True, True]


def test_a_time_limit_keeps_the_rows_so_far() -> None:
    run = flower(starting(lambda: as_strategy(FedBuff(), fraction_evaluate=0), 50), stop=fedsim.Stop(time_limit=3.5))
    assert (run.summary["stopped"], run.metrics["round"].tolist()) == ("time_limit", [0, 1, 2, 3])


def test_epochs_take_the_time_of_their_batches() -> None:
    server = starting(lambda: as_strategy(FedAvg(LocalSGD(epochs=3)), epochs_key="e", fraction_evaluate=0), 1)
    client = answering(64, lambda message, _: arrays(x=np.full(4, message.content["config"]["e"], float)))
    assert flower(server, client).summary["time"] == 6


def test_a_refusal_is_an_error_of_the_configuration() -> None:
    with pytest.raises(fedsim.ConfigError, match="fedsim deploy"):
        flower(starting(lambda: as_strategy(Scaffold())))


def test_apps_that_evaluate_only_at_the_clients_are_compared_by_that_metric(tmp_path, capsys) -> None:
    for name, strategy in (("theirs", FlowersFedAvg), ("ours", lambda: as_strategy(FedBuff()))):
        assert "client_acc 3," in flower(starting(strategy), out=tmp_path / name).describe()
    assert main(["report", str(tmp_path / "theirs")]) == 0
    assert "client_acc" in capsys.readouterr().out


def test_the_example_in_the_manual_shows_that_fedbuff_is_faster(capsys) -> None:
    code = manual.snippet_with("for buffered in", "docs/how-to/flower-apps.md").text
    exec(compile(code, "flower-apps", "exec"), {"__name__": "docs"})
    found = re.findall(r" ([\d.]+) s of virtual time.* loss ([\d.]+)", capsys.readouterr().out)
    synchronous, buffered = np.array(found, dtype=float)
    assert synchronous[1] == pytest.approx(0.8**5, abs=1e-4)
    assert (buffered < synchronous).all()
