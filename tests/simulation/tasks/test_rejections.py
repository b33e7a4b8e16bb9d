"""A defence rejects updates in the ``aggregate`` of a synchronous method."""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest
import torch
from support import hashes, interrupted
from torch import nn

import fedsim
from fedsim.communication.compression import TopK
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.data.partitions import Natural
from fedsim.devices import Faults
from fedsim.devices.edge_servers import Edges
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedamd import FedAMD
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedavg_m import FedAvgMomentumVR
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.feddyn import FedDyn
from fedsim.strategies.mifa import FedVARP
from fedsim.strategies.scaffold import Scaffold
from fedsim.strategies.scaffold_m import ScaffoldMomentumVR
from fedsim.strategies.spiderboost import SpiderBoost

SITE, Y = torch.arange(80) % 4, torch.arange(80) // 4 % 2
X = torch.randn(80, 3, generator=torch.Generator().manual_seed(0)) + Y[:, None]
RULE = fedsim.LocalSGD(steps=2, batch_size=None)


class Rejects:
    def is_bad(self, fed, client):
        return client == 0

    def aggregate(self, fed, replies):
        for reply in replies:
            if self.is_bad(fed, reply.client):
                fed.reject(reply, "outlier")
        return super().aggregate(fed, [reply for reply in replies if not self.is_bad(fed, reply.client)])


class NeverAsks:
    def dispatch(self, fed, clients):
        return super().dispatch(fed, clients[clients != 0])


class Defence(Rejects, FedAvg):
    pass


class RejectsSecondRound(Rejects, Scaffold):
    def is_bad(self, fed, client):
        return fed.round == 2


def simulate(strategy, rounds=3, norm=nn.BatchNorm1d, private="none", **more):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), norm(4), nn.Linear(4, 2))
    inputs = torch.where(SITE[:, None] == 0, 3 * X + 5, X)
    sets = [torch.utils.data.TensorDataset(inputs[site == SITE], Y[site == SITE]) for site in range(4)]
    data = fedsim.Dataset.from_clients(sets, sets[1], scaling="none")
    problem = fedsim.Classification(data, model, Natural(), validation=0, private=private, client_test=0.2)
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=rounds), clients=4, cohort=4, **more)


@pytest.mark.parametrize(
    ("method", "more"),
    [
        (FedAvg, {}),
        (Scaffold, {}),
        (FedDyn, {}),
        (FedAvg, {"private": "head"}),
        (FedAvg, {"compression": TopK(share=0.5)}),
        (FedAvg, {"system": fedsim.System(edges=Edges(2))}),
        (FedAvg, {"privacy": fedsim.GaussianNoise(noise_multiplier=0, noise_by="client"), "norm": nn.LayerNorm}),
    ],
)
def test_the_run_equals_one_in_which_the_client_never_trains(method, more):
    states = []

    def watch(sim):
        states.append(set(sim.tasks.client_states.stored))

    defended = simulate(type("Defended", (Rejects, method), {})(RULE, weighting="uniform"), observer=watch, **more)
    expected = simulate(type("Expected", (NeverAsks, method), {})(RULE, weighting="uniform"), **more)
    torch.testing.assert_close(defended.model, expected.model, rtol=0, atol=1e-6)
    assert defended.events.query("client == 0").outcome.tolist() == ["rejected"] * 3 + ["pending"]
    assert not any(0 in each for each in states)


def test_a_round_in_which_all_are_rejected_counts_and_changes_nothing(caplog):
    run = simulate(RejectsSecondRound(RULE))
    torch.testing.assert_close(run.model, simulate(Scaffold(RULE), rounds=2).model, rtol=0, atol=1e-6)
    assert (run.summary["round"], run.summary["version"]) == (3, 2)
    assert "return fed.model if no update is left" in caplog.text


@pytest.mark.parametrize("method", [FedAvgMomentumVR, ScaffoldMomentumVR])
def test_such_a_round_leaves_the_state_of_the_server(method):
    class Unguarded(Rejects, method):
        is_bad = RejectsSecondRound.is_bad

    class Skips(method):
        def aggregate(self, fed, replies):
            if fed.round != 2:
                return super().aggregate(fed, replies)
            for reply in replies:
                fed.reject(reply, "outlier")
            return fed.model

    assert hashes(simulate(Unguarded(RULE))) == hashes(simulate(Skips(RULE)))


@pytest.mark.parametrize("method", [FedAvg, Scaffold, FedDyn, FedADMM, FedAMD, FedVARP])
@pytest.mark.parametrize("kept", [0, 3])
def test_a_rejected_update_cannot_be_handed_on(method, kept):
    class HandsOn(method):
        def aggregate(self, fed, replies):
            for reply in replies[kept:]:
                fed.reject(reply, "outlier")
            return super().aggregate(fed, [dataclasses.replace(reply) for reply in replies])

    with pytest.raises(fedsim.ConfigError, match=r"aggregate\(\) got the update of task \d after fed.reject"):
        simulate(HandsOn(RULE), norm=nn.LayerNorm)


def test_a_rejected_update_cannot_be_weighted_by_an_asynchronous_server():
    class Buffers(FedBuff):
        def on_reply(self, fed, reply):
            self.buffer.append(reply)
            if len(self.buffer) == 3:
                fed.reject(self.buffer[0], "outlier")
                fed.publish(fed.model + fedsim.mean_update(self.buffer, "uniform"), used=self.buffer[1:])

    with pytest.raises(fedsim.ConfigError, match=r"reply_weights\(\) got the update"):
        simulate(Buffers(RULE))


def test_a_trial_with_an_update_may_lead_to_its_rejection_but_is_not_published():
    class Tries(Defence):
        def aggregate(self, fed, replies):
            trial = FedAvg.aggregate(self, fed, replies)
            model = super().aggregate(fed, replies)
            return trial if self.server_lr < 1 else model

    assert hashes(simulate(Tries(RULE))) == hashes(simulate(Defence(RULE)))
    with pytest.raises(fedsim.ConfigError, match="returns a model with a rejected update"):
        simulate(Tries(RULE, server_lr=0.5))


class Filters(FedAvg):
    def aggregate(self, fed, replies):
        fedsim.mean_update(replies, "uniform")  # as if to compare each update with it
        return super().aggregate(fed, [reply for reply in replies if reply.client != 0])


class FiltersAlone(fedsim.Synchronous):
    def aggregate(self, fed, replies):
        return fed.model + fedsim.mean_update([reply for reply in replies if reply.client != 0], "samples")


@pytest.mark.parametrize("method", [Filters, FiltersAlone])
def test_filtering_alone_stops_a_model_with_running_statistics(method):
    with pytest.raises(fedsim.ConfigError, match=r"leaves out the update of task 0.*fed\.reject.*fed\.accept"):
        simulate(method(RULE))
    filtered, defended = (simulate(each(RULE), norm=nn.LayerNorm) for each in (method, Defence))
    torch.testing.assert_close(filtered.model, defended.model)


def test_filtering_alone_stops_a_method_with_control_variates():
    class FiltersVariates(Scaffold):
        def aggregate(self, fed, replies):
            return super().aggregate(fed, replies[1:])

    with pytest.raises(fedsim.ConfigError, match=r"a state that the server lacks.*fed\.reject"):
        simulate(FiltersVariates(RULE), norm=nn.LayerNorm)


def test_an_assigned_server_optimizer_keeps_no_state_for_the_next_run():
    shared, first, second = fedsim.Momentum(), FedAvg(RULE), FedAvg(RULE)
    first.server = second.server = shared
    assert hashes(simulate(first)) == hashes(simulate(second))


@pytest.mark.parametrize("way", ["accept", "mean_update"])
def test_a_strategy_may_use_some_updates_itself(way):
    class Splits(FedAvg):
        def aggregate(self, fed, replies):
            own = replies[0]["delta"]
            if way == "accept":
                fed.accept(replies[:1])
            else:
                own = fedsim.mean_update(replies[:1], "uniform")
            return (3 * super().aggregate(fed, replies[1:]) + fed.model + own) / 4

    torch.testing.assert_close(*(simulate(each(RULE, "uniform")).model for each in (Splits, FedAvg)))


def test_a_copy_of_fedamd_hands_on_all_updates_of_one_job():
    class Copy(FedAMD):
        def aggregate(self, fed, replies):
            return FedAMD.aggregate.__wrapped__(self, fed, replies)

    copied, included = (simulate(each(RULE, probability=0.5), rounds=5) for each in (Copy, FedAMD))
    assert hashes(copied) == hashes(included)


def test_the_log_has_the_reason(tmp_path):
    simulate(Defence(RULE), out=tmp_path / "run")
    assert "rejected the update of client 0, task 0: outlier" in (tmp_path / "run/run.log").read_text()


def test_an_error_ends_the_run_while_updates_are_left():
    class Broken(FedAvg):
        def aggregate(self, fed, replies):
            fed.reject(replies[0], "outlier")
            raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        simulate(Broken(RULE))


def test_a_resumed_run_has_the_same_bits(tmp_path):
    def run(**more):
        return simulate(RejectsSecondRound(RULE), rounds=4, **more)

    assert hashes(interrupted(run, tmp_path / "run", lambda sim: sim.round == 2)) == hashes(run())


def test_an_update_in_a_running_sum_cannot_be_rejected(monkeypatch):
    class Summing(FedAvg):
        weights_on_arrival = FedAvg.weights_on_arrival

        def aggregate(self, fed, replies):
            fed.reject(replies[0], "outlier")
            return fed.model

    expected = simulate(Defence(RULE)).model
    monkeypatch.setattr("fedsim.simulation.tasks.large_models.LARGE_MODEL", 1)
    torch.testing.assert_close(simulate(Defence(RULE)).model, expected)
    with pytest.raises(fedsim.SimulationError, match=r"calls fed\.reject.*delete the strategy's method weights_on"):
        simulate(Summing(RULE))


@pytest.mark.parametrize("dropout", [0, 0.999], ids=["an update", "a round without updates"])
def test_noise_at_the_server_forbids_it(dropout):
    class Private(Defence):
        calls_aggregator = True

    more = {"privacy": fedsim.GaussianNoise(noise_by="server"), "system": fedsim.System(faults=Faults(dropout=dropout))}
    with pytest.raises(fedsim.ConfigError, match=r"calls fed\.reject, but the server adds noise"):
        simulate(Private(RULE, "uniform"), norm=nn.LayerNorm, **more)


@pytest.mark.parametrize(("mixed_in", "method"), [({}, SpiderBoost), ({"adds_noise": True}, FedAvg)])
def test_so_does_the_noise_of_a_method(mixed_in, method):
    with pytest.raises(fedsim.ConfigError, match="epsilon may not hold"):
        simulate(type("Defended", (Rejects, method), mixed_in)(), norm=nn.LayerNorm)


@pytest.mark.parametrize("privacy", [fedsim.GaussianNoise(noise_by="client"), ExampleNoise(noise_multiplier=1)])
def test_a_rejected_update_with_the_noise_of_its_client_still_costs_epsilon(privacy):
    runs = [simulate(each(RULE, "uniform"), norm=nn.LayerNorm, privacy=privacy) for each in (Defence, FedAvg)]
    np.testing.assert_array_equal(*(run.metrics.epsilon for run in runs))
