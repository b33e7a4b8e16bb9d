"""A task starts from the state of its client's newest waiting update."""

from __future__ import annotations

import pytest
import torch
from support import hashes, interrupted
from support.trails import FEEDBACK_SCRIPTS, SCRIPTS, Echo, Follower, Marks, Trails
from torch import nn

import fedsim
from fedsim.communication.compression import TopK
from fedsim.devices.compute import ConstantCompute, LinearCompute
from fedsim.devices.network import NoNetwork
from fedsim.local_rules import Ditto
from fedsim.optimizers import AdamW
from fedsim.simulation.tasks import large_models
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import ScaffoldSteps


def follow(script, rule=None, **more):
    strategy = Follower(rule or Trails(steps=1), script)
    system = fedsim.System(ConstantCompute(mean=1.0), NoNetwork())
    run = fedsim.simulate(
        strategy, fedsim.Quadratic(), system, stop=fedsim.Stop(time_limit=100), clients=1, cohort=1, **more
    )
    return strategy, run


@pytest.mark.parametrize(("script", "own", "mirrored", "outcomes"), SCRIPTS.values(), ids=SCRIPTS)
def test_the_last_task_starts_from_what_earlier_ones_have_left(script, own, mirrored, outcomes):
    strategy, run = follow(script)
    assert strategy.last_start == (own, mirrored)
    assert run.events.outcome.tolist() == [*outcomes.split(), "pending"]
    assert not run.summary.get("warnings")


@pytest.mark.parametrize("name", ["running successor", "waiting successors", "reverse order"])
def test_a_resumed_run_has_the_waiting_states(name, tmp_path):
    script, own, mirrored, outcomes = SCRIPTS[name]
    for second in (1, 2):
        strategies = []

        def run(strategies=strategies, **more):
            strategy, result = follow(script, **more)
            strategies.append(strategy)
            return result

        resumed = interrupted(run, tmp_path / str(second), lambda sim, second=second: sim.now >= second)
        assert strategies[-1].last_start == (own, mirrored)
        assert resumed.events.outcome.tolist() == [*outcomes.split(), "pending"]


def test_the_strategy_reads_accepted_state():
    seen = []
    follow("run | run | use 1, run | use 0, run", observer=lambda sim: seen.append(int(sim.state(0, "control"))))
    assert seen[:4] == [0b0, 0b0, 0b11, 0b11]


def test_without_mirrored_state_successors_are_not_rejected():
    class Unmirrored(Trails):
        unmirrored_state = ("habit", "control")

    strategy, run = follow("run | run | run | reject 0, use 1 2, run", Unmirrored(steps=1))
    assert strategy.last_start == ([0, 1, 2], [0, 1, 2])
    assert run.events.outcome.tolist() == ["rejected", "applied", "applied", "pending"]


def test_the_strategy_is_told_of_rejected_successors_and_may_reject_them_again():
    strategy, _ = follow("run | run | run, wait | reject 0, reject 1 | run")
    assert strategy.lost == [(1, "rejected"), (2, "rejected")]


def test_a_successor_that_was_rejected_cannot_be_used():
    with pytest.raises(fedsim.ConfigError, match="drop those that on_lost names"):
        follow("run | run | reject 0, use 1, run")


def test_a_rejection_after_the_use_of_a_successor_is_reported(caplog):
    follow("run | run | use 1, reject 0, run")
    assert "the server's copy of this state is wrong" in caplog.text


@pytest.mark.parametrize("name", FEEDBACK_SCRIPTS)
def test_error_feedback_has_only_updates_that_are_not_rejected(name):
    script, kept, outcomes = FEEDBACK_SCRIPTS[name]
    strategy, run = follow(script, Marks(steps=1), compression=Echo())
    assert run.events.outcome.tolist() == [*outcomes.split(), "pending"]
    assert strategy.last_start[0] == kept


def test_using_an_update_from_the_rejected_state_of_an_included_rule_is_an_error():
    class Reordering(fedsim.Asynchronous):
        first = None

        def message(self, fed, task):
            return {"control": fed.layout.zeros()}

        def on_reply(self, fed, reply):
            if self.first is not None:
                fed.publish(fed.model, used=[reply])
                fed.reject(self.first, "suspicious")
            self.first = reply

    with pytest.raises(fedsim.ConfigError, match="the server's copy of this state is wrong"):
        fedsim.simulate(Reordering(ScaffoldSteps()), fedsim.Quadratic(), stop=fedsim.Stop(rounds=3), clients=1)


def buffered(buffer_size, rule=None, observer=lambda sim: None, **more):
    """Run FedBuff with a server that does not move, so that each state depends on its client's tasks alone."""
    generator = torch.Generator().manual_seed(0)
    x, y = torch.randn(60, 4, generator=generator), torch.randint(3, (60,), generator=generator)
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(4, 400), nn.Tanh(), nn.Linear(400, 3))
    problem = fedsim.Classification(
        fedsim.Dataset.from_arrays(x, y, x, y), module, private="none" if rule else "head", client_test=0.2
    )
    name, rule = "own" if rule else "private_part", rule or fedsim.LocalSGD(steps=2)
    strategy, states = FedBuff(rule, buffer_size=buffer_size, server_lr=1e-30), {}

    def observe(sim):
        states.update(sim.client_states(name))
        observer(sim)

    system, stop = fedsim.System(LinearCompute(slowest=1.0, spread=80)), fedsim.Stop(updates=12)
    return fedsim.simulate(strategy, problem, system, stop=stop, clients=3, cohort=3, observer=observe, **more), states


@pytest.mark.parametrize("way", ["plain", "error feedback", "disk", "large", "personal model", "optimizer"])
def test_the_states_of_clients_do_not_depend_on_the_size_of_the_buffer(way, monkeypatch):
    more = {
        "error feedback": {"compression": TopK(0.1)},
        "disk": {"checkpoint": fedsim.CheckpointSchedule(client_gigabytes=0)},
        "personal model": {"rule": Ditto(steps=2)},
        "optimizer": {"rule": fedsim.LocalSGD(0.01, steps=2, optimizer=AdamW(), keep_optimizer=True, keep_model=True)},
    }.get(way, {})
    if way == "large":
        monkeypatch.setattr(large_models, "LARGE_MODEL", 1)
    (_, at_once), (run, waited) = buffered(1, **more), buffered(12, **more)
    assert run.events.query("outcome == 'applied'").client.value_counts().max() > 2
    assert waited.keys() == at_once.keys() != set()
    assert all(torch.equal(waited[client], at_once[client]) for client in waited)


def test_waiting_states_on_the_disk_survive_a_resume(tmp_path):
    heads = []

    def run(**more):
        result, states = buffered(6, checkpoint=fedsim.CheckpointSchedule(client_gigabytes=0), **more)
        heads.append(states)
        return result

    assert hashes(run()) == hashes(interrupted(run, tmp_path / "run", lambda sim: sim.updates >= 9))
    assert all(torch.equal(heads[1][client], head) for client, head in heads[0].items())
