"""Subclasses of Peers that start their own gossip steps, and what these steps carry."""

import numpy as np
import pytest
import torch
from support import hashes, interrupted
from support.graphs import matrix, simulate

import fedsim
from fedsim.communication.compression import TopK
from fedsim.core.errors import ConfigError, SimulationError
from fedsim.devices.availability import Markov
from fedsim.devices.network import ConstantNetwork
from fedsim.strategies.dpsgd import DPSGD
from fedsim.topology import Ring

W = torch.from_numpy(matrix(Ring(), 4, 0))
STARTS = {
    "fed": lambda self, fed, x: fed.exchange(x, W),
    "self": lambda self, fed, x: self.exchange(fed, x, W),
    "again": lambda self, fed, x: self.mix_again(fed, x),
}


def run(kind, rounds=4, **more):
    """Peers come and go during the gossip steps, in which 40 bytes to both neighbours take a second."""
    more = {"availability": Markov(3, 1), "network": ConstantNetwork(down=1.0, up=0.00064, latency=0.25)} | more
    return simulate(kind(fedsim.LocalSGD(lr=0.1, steps=1)), 4, rounds, **more)


class Once(fedsim.Peers):
    begin = STARTS["fed"]

    def mix(self, fed, models):
        self.begin(fed, models)


class Twice(Once):
    def mix(self, fed, models):
        self.begin(fed, 2 * models)
        self.begin(fed, models)


class Together(Twice):
    def on_exchange(self, fed, vectors, tag):
        if not fed.exchanges_in_flight:
            super().on_exchange(fed, vectors, tag)


class InSequence(Once):
    is_second = False

    def on_exchange(self, fed, vectors, tag):
        self.is_second = not self.is_second
        if self.is_second:
            self.begin(fed, vectors)
        else:
            super().on_exchange(fed, vectors, tag)


class Later(Once):
    def mix(self, fed, models):
        self.mixing = True
        fed.timer(fed.now + 1, models)

    def on_timer(self, fed, timer):
        self.begin(fed, timer.tag)


class Patient(Once):
    def mix(self, fed, models):
        if fed.online.all():
            self.begin(fed, models)


class Parallel(Once, DPSGD):
    pass


class Forgetful(Once):
    def on_exchange(self, fed, vectors, tag):
        pass


def starting(kind, start):
    return type("Own", (kind,), {"begin": STARTS[start]})


@pytest.mark.parametrize("kind", [Once, Together, InSequence, Later, Patient, Parallel])
def test_all_ways_to_start_a_step_give_the_same_run(kind, caplog):
    runs = [run(starting(kind, start)) for start in STARTS]
    assert len({(*hashes(each), each.links.to_json()) for each in runs}) == 1
    assert "called again" not in caplog.text


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize("more", [{}, {"network": None}], ids=["slow", "same instant"])
def test_two_steps_cannot_both_end_the_round(start, more):
    with pytest.raises(SimulationError, match=r"the same round; send both vectors in one step"):
        run(starting(Twice, start), **more)


@pytest.mark.parametrize("start", STARTS)
def test_a_round_that_is_never_ended_is_not_endless(start, monkeypatch):
    monkeypatch.setattr("fedsim.strategy.peers.MAXIMUM_RESTARTS", 5)
    with pytest.raises(SimulationError, match=r"with super\(\).on_exchange"):
        run(starting(Forgetful, start), availability=None)


def test_a_repeated_timer_gets_a_warning(caplog):
    class Repeats(Later):
        def mix(self, fed, models):
            fed.timer(fed.now + 5, models)

    run(Repeats, 1)
    assert "set self.mixing = True" in caplog.text


def test_a_subclass_may_release_the_round_to_have_mix_called_again(caplog):
    class Releases(fedsim.Peers):
        first = None

        def mix(self, fed, models):
            self.exchange(fed, models if self.first is None else self.first, W)

        def on_exchange(self, fed, vectors, tag):
            if self.first is None:
                self.first = vectors
                self.mixing = False
            else:
                self.first = None
                super().on_exchange(fed, vectors, tag)

    assert hashes(run(Releases)) == hashes(run(InSequence))
    assert "called again" not in caplog.text


def test_steps_of_earlier_rounds_do_not_delay_mix():
    class Overlaps(Forgetful):
        def mix(self, fed, models):
            fed.exchange(models, W)
            self.complete(fed, models)
            self.train(fed)

    assert run(Overlaps, availability=None).metrics.time.tolist() == [0, 1, 2, 3, 4]


def step(vectors, weights=W, keep_variance=False, **more):
    """Return the result of one gossip step, and the run."""
    results = []

    class Sends(fedsim.Peers):
        def mix(self, fed, models):
            fed.exchange(vectors, weights, keep_variance=keep_variance)

        def complete(self, fed, mixed):
            results.append(mixed)
            super().complete(fed, self.models)

    ended = run(Sends, 1, availability=None, **more)
    return results[0], ended


def numbers(*shape):
    return torch.from_numpy(np.random.default_rng(shape).normal(size=(4, *shape)))


@pytest.mark.parametrize("width", [1, 6, 10])
def test_bytes_and_time_count_all_columns(width):
    mixed, ended = step(numbers(width))
    torch.testing.assert_close(mixed, W @ numbers(width))
    assert ended.links.bytes.tolist() == [8 * width] * 8
    assert ended.summary["time"] == pytest.approx(1.25 + width / 5)


def test_parts_keep_their_shapes_and_types_also_in_a_step_of_one_pair():
    parts = numbers(5), numbers().float(), numbers(2)
    pair = torch.block_diag(torch.full((2, 2), 0.5), torch.zeros(2, 2))
    mixed, ended = step(parts, pair.to_sparse())
    torch.testing.assert_close(mixed, tuple(pair.to(x) @ x for x in parts))
    assert ended.links.bytes.tolist() == [40 + 4 + 16] * 2


def test_a_codec_compresses_each_vector_alone_and_no_weight():
    x, w, y = numbers(5), numbers(), numbers(5).flip(1) / 100
    codec = TopK(share=0.2, consensus=0.5)
    mixed, ended = step((x, w, y), compression=codec)
    top_x, top_y = (v * (v.abs() == v.abs().amax(1, keepdim=True)) for v in (x, y))
    torch.testing.assert_close(mixed, tuple(v + (W @ h - h) / 2 for v, h in [(x, top_x), (w, w), (y, top_y)]))
    assert set(ended.links.bytes) == {2 * codec.nbytes(fedsim.Quadratic(5).layout) + 8}


class Scheduled(fedsim.Peers):
    """Gossips with the given matrices, one in each round."""

    def __init__(self, *matrices):
        super().__init__(fedsim.LocalSGD(steps=1))
        self.matrices = matrices

    def mix(self, fed, models):
        self.exchange(fed, models, self.matrices[self.finished])


PAIRS = torch.block_diag(*[torch.full((2, 2), 0.5)] * 2)
ALONE = torch.eye(4)
ONE_WAY = (ALONE + ALONE.roll(1, 0)) / 2


@pytest.mark.parametrize(
    ("matrices", "is_complete"),
    [
        ((W, PAIRS, W), False),
        ((W, (W + ALONE) / 2, PAIRS), True),
        ((PAIRS, PAIRS, W), False),
        ((ALONE, ALONE, PAIRS), False),
        ((ONE_WAY, ONE_WAY, ONE_WAY.T), False),
    ],
)
def test_compressed_gossip_needs_all_earlier_messages_of_an_edge(matrices, is_complete, tmp_path):
    def resumed():
        def start(**more):
            return simulate(Scheduled(*matrices), 4, 3, compression=TopK(), **more)

        return interrupted(start, tmp_path / "run", lambda sim: sim.round == 2)

    if is_complete:
        assert resumed().summary["round"] == 3
    else:
        with pytest.raises(ConfigError, match="whose earlier differences it has missed"):
            resumed()


def test_compressed_steps_at_the_same_time_are_rejected():
    with pytest.raises(ConfigError, match=r"would share one reference copy; .* as a tuple"):
        run(Together, 1, availability=None, compression=TopK())


def test_a_declared_size_counts_for_each_vector():
    ended = step((numbers(0), numbers(0), numbers()), problem=fedsim.ScheduleOnly(100))[1]
    assert set(ended.links.bytes) == {808}


@pytest.mark.parametrize(
    "more", [{"compression": TopK()}, {"keep_variance": True}, {"problem": fedsim.ScheduleOnly(9)}]
)
def test_parts_are_not_guessed_from_a_width(more):
    with pytest.raises(ConfigError, match="send a tuple"):
        step(numbers(10), **more)


ARROWS = torch.tensor([[1, 0, 0, 1], [1, 1, 0, 0], [1, 1, 1, 0], [0, 0, 1, 1]], dtype=torch.float64)


@pytest.mark.parametrize("declares", [True, False])
def test_push_pull_keeps_its_mass_with_offline_peers_or_is_rejected(declares):
    sums = []

    class PushPull(fedsim.Peers):
        def mix(self, fed, models):
            self.mixing_columns_sum_to_one = declares
            fed.exchange(torch.arange(1.0, 5), ARROWS / ARROWS.sum(0), "push")
            self.mixing_columns_sum_to_one = False
            fed.exchange(models, ARROWS / ARROWS.sum(1, keepdim=True), "pull")

        def on_exchange(self, fed, vectors, tag):
            if tag == "push":
                sums.append(vectors)
            else:
                super().on_exchange(fed, vectors, tag)

    if declares:
        run(PushPull, 8)
        assert [float(each.sum()) for each in sums] == pytest.approx([10] * 8)
    else:
        with pytest.raises(fedsim.ConfigError, match="mixing_columns_sum_to_one = True"):
            run(PushPull, 8)


@pytest.mark.parametrize(
    ("mix", "remedy"),
    [
        (lambda self, fed, x: None, r"mix must start a gossip step"),
        (lambda self, fed, x: self.complete(fed, x), r"complete and then train"),
        (lambda self, fed, x: fed.exchange(x.repeat(1, 2), W), r"pass only the models"),
        (lambda self, fed, x: fed.exchange((x, x), (W, W)), r"start a step for each matrix"),
    ],
)
def test_a_mistake_in_mix_gets_its_remedy(mix, remedy):
    with pytest.raises((SimulationError, ValueError), match=remedy):
        run(type("Own", (fedsim.Peers,), {"mix": mix}), availability=None)


def test_models_that_mix_returns_get_a_warning(caplog):
    with pytest.raises(SimulationError):
        run(type("Own", (fedsim.Peers,), {"mix": lambda self, fed, x: W @ x}), availability=None)
    assert "Own.mix returns a tensor" in caplog.text
