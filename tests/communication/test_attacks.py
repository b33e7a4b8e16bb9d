"""Hostile clients: what they send against its formula, what they can see, and runs with them."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import hashes, interrupted
from torch import Tensor

import fedsim
from fedsim import Classification, ConfigError, LocalSGD, Quadratic, ScheduleOnly, Stop
from fedsim.communication import Channel
from fedsim.communication.attacks import (
    Alie,
    Attack,
    Backdoor,
    FreeRider,
    InnerProduct,
    LabelFlip,
    Mimic,
    MinMax,
    Noise,
    Scale,
    Seen,
    SignFlip,
)
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.data.partitions import Iid
from fedsim.problems.models import Logistic
from fedsim.strategies.dpsgd import DPSGD
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.onebit_adam import OneBitAdam

HONEST = torch.tensor(
    [(1, 2, 3), (1.2, 1.9, 3.3), (0.8, 2.2, 2.9), (1.1, 2.4, 3.1), (0.7, 1.8, 2.6)], dtype=torch.float64
)
OWN = torch.tensor([1, 1, 1], dtype=torch.float64)
STEP = torch.tensor([0, 5, 0], dtype=torch.float64)

ATTACKS = [
    SignFlip(), Scale(), Noise(), FreeRider(), Alie(z=1.0), InnerProduct(), MinMax(), Mimic(), LabelFlip(),
    Backdoor(boost=2.0),
]  # fmt: skip


def sent(attack: Attack, honest: Tensor = HONEST) -> Tensor:
    return attack.change(Seen(OWN, honest, STEP, 10, 2, Randomness(0)("attack")))


def test_an_attack_can_unpack_six_values_and_pass_on_the_round() -> None:
    seen = Seen(OWN, HONEST, STEP, 10, 2, Randomness(0)("attack"))
    seen.round = 7
    _, _, _, clients, attackers, _ = changed = seen._replace(clients=11)
    assert (clients, attackers, changed.round) == (11, 2, 7)


def test_what_attackers_send() -> None:
    mean, deviation = HONEST.mean(dim=0), HONEST.std(dim=0)
    for attack, expected in [
        (SignFlip(factor=3.0), -3 * OWN),
        (Scale(factor=3.0), 3 * OWN),
        (FreeRider(), STEP),
        (Alie(z=1.5), mean - 1.5 * deviation),
        (InnerProduct(factor=0.1), -0.1 * mean),
    ]:
        torch.testing.assert_close(sent(attack), expected, rtol=1e-14, atol=0)


@pytest.mark.parametrize(
    ("clients", "attackers", "z"), [(50, 24, 1.42608), (50, 12, 0.33604), (20, 4, 0.15731), (10, 2, 0)]
)
def test_alie_computes_its_factor(clients: int, attackers: int, z: float) -> None:
    assert Alie().z_or_default(clients, attackers) == pytest.approx(z, abs=5e-6)


@pytest.mark.parametrize(("direction", "gamma"), [("unit", 0.531323), ("sign", 0.296790), ("deviation", 1.254204)])
def test_min_max_goes_as_far_as_honest_updates_are_apart(direction: str, gamma: float) -> None:
    mean = HONEST.mean(dim=0)
    p = {"unit": mean / mean.norm(), "sign": mean.sign(), "deviation": HONEST.std(dim=0)}[direction]
    bad = sent(MinMax(direction=direction))
    torch.testing.assert_close(bad, mean - gamma * p, rtol=1e-5, atol=0)
    assert float((HONEST - bad).norm(dim=1).max()) == pytest.approx(float(torch.cdist(HONEST, HONEST).max()))


def test_mimic_copies_an_honest_update() -> None:
    assert any(torch.equal(sent(Mimic()), each) for each in HONEST)


@pytest.mark.parametrize("attack", [Alie(z=1.0), InnerProduct(), MinMax(), Mimic()], ids=repr)
def test_who_knows_too_little_sends_what_it_has_trained(attack: Attack) -> None:
    assert torch.equal(sent(attack, HONEST[:1]), OWN)


def through(channel: Channel, client: int, update: Tensor) -> Tensor:
    start = torch.zeros_like(update)
    return channel.decode_update(client, channel.encode_update(client, 0, {"delta": update}, start), start)["delta"]


def test_colluding_attackers_see_what_has_arrived() -> None:
    """Client 0 attacks; it sees the updates of 1, 2 and 3 only if they arrive before its own, and the newest two."""
    channel = Channel(
        Layout.flat(3), 5, Randomness(0), attack=InnerProduct(factor=1.0, clients=[0]), remembered_updates=2
    )
    for client in (1, 2, 3):
        assert torch.equal(through(channel, client, HONEST[client]), HONEST[client])
    bad = through(channel, 0, OWN)
    through(channel, 4, HONEST[4])
    torch.testing.assert_close(bad, -(HONEST[2] + HONEST[3]) / 2)


# ---- runs ----------------------------------------------------------------------------------------------


def quadratic(attack: Attack | None, strategy: Any = FedAvg, **more: Any) -> fedsim.Run:
    settings = {"clients": 10, "cohort": 10, "stop": Stop(rounds=10), **more}
    return fedsim.simulate(strategy(LocalSGD(steps=2)), Quadratic(dimension=5), attack=attack, **settings)


@pytest.mark.parametrize("attack", [each for each in ATTACKS if not isinstance(each, (LabelFlip, Backdoor))], ids=repr)
def test_no_attackers_change_no_bit_and_some_do(attack: Any) -> None:
    kind, settings = (
        type(attack),
        {key: value for key, value in vars(attack).items() if key not in ("share", "clients")},
    )
    plain = quadratic(None).manifest["model_sha256"]
    assert quadratic(kind(share=0.0, **settings)).manifest["model_sha256"] == plain
    assert quadratic(kind(clients=[3], **settings)).manifest["model_sha256"] != plain


def images(attack: Attack | None, **settings: Any) -> fedsim.Run:
    problem = Classification(model=Logistic(), partition=Iid(), **settings)
    rule = LocalSGD(lr=0.05, batch_size=50, steps=10)
    return fedsim.simulate(
        FedAvg(rule), problem, attack=attack, clients=10, cohort=10, stop=Stop(rounds=8), eval_every=8
    )


def test_flipped_labels_are_learnt() -> None:
    """If all clients flip them, the model learns the other classes."""
    run = images(LabelFlip(share=1.0))
    assert run.metrics.accuracy.iloc[-1] < 0.05
    assert images(LabelFlip(clients=[0])).metrics.accuracy.iloc[-1] > 0.6


def test_a_backdoor_works_and_is_measured() -> None:
    with_it, without = images(Backdoor(share=0.3, target=7)), images(Backdoor(clients=[], target=7))
    assert with_it.metrics.backdoor.iloc[-1] > 0.8
    assert without.metrics.backdoor.iloc[-1] < 0.2
    personal = images(Backdoor(share=0.3, target=7), private="*.bias", client_test=0.2)
    assert personal.metrics.backdoor.iloc[-1] > 0.8
    assert with_it.metrics.accuracy.iloc[-1] > without.metrics.accuracy.iloc[-1] - 0.1


def test_attackers_resume_to_the_same_bits(tmp_path: Path) -> None:
    run = partial(quadratic, Alie(z=2.0), FedBuff, cohort=4)
    assert hashes(interrupted(run, tmp_path, lambda sim: sim.round == 5)) == hashes(run())


def test_wrong_attacks_are_rejected() -> None:
    with pytest.raises(ConfigError, match=r"^attack\.clients=10: must be"):
        quadratic(SignFlip(clients=[10]))
    with pytest.raises(ConfigError, match=r"^clients=3: must be a list"):
        SignFlip(clients=3)  # type: ignore[arg-type]
    for strategy in (DPSGD, OneBitAdam):
        with pytest.raises(ConfigError, match=r"^attack: must be none, or change data only, because"):
            fedsim.simulate(strategy(), Quadratic(), attack=SignFlip())
    with pytest.raises(ConfigError, match=r"^attack: must be none, ScheduleOnly trains nothing"):
        fedsim.simulate(FedAvg(), ScheduleOnly(), attack=SignFlip())
    with pytest.raises(ConfigError, match=r"^attack: Quadratic has no examples with classes"):
        quadratic(LabelFlip())
    with pytest.raises(ConfigError, match=r"^attack\.target=10: must be < 10"):
        images(Backdoor(target=10))


def test_attacks_without_effect_are_rejected_or_reported(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ConfigError, match=r"^attack\.share=0\.04: is less than one of 10 clients"):
        quadratic(SignFlip(share=0.04))
    with pytest.raises(ConfigError, match=r"^attack: Alie needs two honest clients, but 9 of 10 attack"):
        quadratic(Alie(share=0.9))
    quadratic(SignFlip(clients=[1], share=0.5))
    assert "attack.share=0.5: has no effect with attack.clients" in caplog.text
    Alie().attackers(10, Randomness(0))
    assert "harmless, z is 0 for 2 attackers of 10 clients" in caplog.text


class Broken(Attack):
    factor = 1.0

    def change(self, seen: Seen) -> Tensor:
        return seen.trained[:2] if self.factor else seen.trained * torch.nan


def test_attacks_that_send_no_update_end_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(fedsim.SimulationError, match=r"^Broken\.change\(\) must return \[5\] numbers, got \[2\]"):
        quadratic(Broken())
    monkeypatch.setattr(Broken, "factor", 0.0)
    with pytest.raises(fedsim.SimulationError, match=r"^attack: client \d would send numbers that are not finite"):
        quadratic(Broken())


def test_the_share_of_attackers_is_exact() -> None:
    for share, expected in [(0.0, 0), (0.2, 20), (1.0, 100)]:
        found = SignFlip(share=share).attackers(100, Randomness(1))
        assert len(np.unique(found)) == expected


@pytest.mark.parametrize(("attack", "ids"), [(Scale(clients=[1, 3]), [1, 3]), (Scale(share=0), []), (None, None)])
def test_the_table_of_clients_marks_the_attackers(attack: Attack | None, ids: list[int] | None) -> None:
    table = fedsim.simulate(FedAvg(), Quadratic(), stop=Stop(rounds=1), clients=5, attack=attack).clients
    assert (table.client[table.attacker].tolist() if "attacker" in table else None) == ids


class SendsRound(Attack):
    def change(self, seen: Seen) -> Tensor:
        return torch.full_like(seen.trained, seen.round)


def test_an_attack_sees_the_round_in_which_its_task_started() -> None:
    class Watches(FedBuff):
        def on_reply(self, fed: fedsim.Federation, reply: fedsim.Reply) -> None:
            sent[reply.task.id] = reply["delta"][0].item(), reply.task.version, fed.round
            super().on_reply(fed, reply)

    def run(**more: Any) -> fedsim.Run:  # a buffer is a round, so that rounds and versions are equal
        settings = {"stop": Stop(rounds=6), "clients": 8, "cohort": 3, "attack": SendsRound(share=1)}
        return fedsim.simulate(Watches(buffer_size=3), Quadratic(), **settings, **more)

    sent: dict[int, tuple[float, int, int]] = {}
    run()
    assert all(value == started for value, started, _ in sent.values())
    assert any(value < arrived for value, _, arrived in sent.values())
