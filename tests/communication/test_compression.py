"""Compression of what travels: the codecs against their formulas, and runs with them."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import hashes, interrupted
from support.every_strategy import NAMES, PEERS, SMALL, SMALL_OTHERWISE, run
from torch import Tensor

import fedsim
from fedsim import Classification, ConfigError, LocalSGD, Quadratic, Stop
from fedsim.communication import Channel
from fedsim.communication.compression import QSGD, Compression, Half, Int8, NaturalCompression, RandomK, Sign, TopK
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.problems.models import Mlp
from fedsim.strategies.dpsgd import DPSGD
from fedsim.strategies.fedasync import FedAsync
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.topology import Random, Ring

X = torch.tensor([3, -1, 0.5, 2], dtype=torch.float64)  # ||x||^2 = 14.25

CODECS: list[Compression] = [
    TopK(0.3), RandomK(0.3), RandomK(0.3, unbiased=True, feedback="none"), QSGD(), QSGD(bits=9, bucket=7),
    Sign(), NaturalCompression(), Half(), Half(dtype="bfloat16"), Int8(),
]  # fmt: skip


def decoded(codec: Compression, x: Tensor, *key: int) -> Tensor:
    draw = Randomness(0)("test", *key)
    return codec.decode(codec.encode(x, draw), len(x)).to(x.dtype)


def moments(codec: Compression, x: Tensor, draws: int = 1500) -> tuple[Tensor, float]:
    """The mean of C(x), and the mean of ||C(x) - x||^2."""
    made = torch.stack([decoded(codec, x, n) for n in range(draws)])
    return made.mean(dim=0), float(((made - x) ** 2).sum(dim=1).mean())


def moments_of_copies(codec: Compression, x: Tensor, copies: int = 40_000) -> tuple[Tensor, float]:
    """The same, from one vector that consists of copies of ``x``: much faster, for codecs that draw item by item."""
    made = decoded(codec, x.repeat(copies)).view(copies, len(x))
    return made.mean(dim=0), float(((made - x) ** 2).sum(dim=1).mean())


# ---- codecs --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("codec", "expected", "error"),
    [
        (TopK(0.5), [3, 0, 0, 2], 1.25),
        (Sign(), [1.625, -1.625, 1.625, 1.625], 3.6875),  # ||x||^2 - ||x||_1^2 / d
        (Half(), [3, -1, 0.5, 2], 0),
        (Int8(), [3, -42 * 3 / 127, 21 * 3 / 127, 85 * 3 / 127], None),
    ],
)
def test_a_codec_without_chance_gives_what_its_formula_says(
    codec: Compression, expected: list[float], error: float | None
) -> None:
    got = decoded(codec, X)
    torch.testing.assert_close(got, torch.tensor(expected, dtype=torch.float64), rtol=1e-15, atol=0)
    if error is not None:
        assert float(((got - X) ** 2).sum()) == pytest.approx(error, abs=1e-12)


def test_random_k_has_the_error_of_its_formula() -> None:
    """(1 - share) ||x||^2, and (1 / share - 1) ||x||^2 for the unbiased one."""
    mean, error = moments(RandomK(0.5), X)
    assert error == pytest.approx(7.125, rel=0.05)
    torch.testing.assert_close(mean, X / 2, rtol=0, atol=0.15)
    mean, error = moments(RandomK(0.5, unbiased=True, feedback="none"), X)
    assert error == pytest.approx(14.25, rel=1e-9)  # the same for every subset
    torch.testing.assert_close(mean, X, rtol=0, atol=0.3)


@pytest.mark.parametrize("bits", [2, 4, 8])
def test_qsgd_is_unbiased_and_within_its_bound(bits: int) -> None:
    x, bucket, levels = torch.from_numpy(Randomness(1)("x").normal(32)), 16, 2 ** (bits - 1) - 1
    mean, error = moments_of_copies(QSGD(bits=bits, bucket=bucket), x)
    deviation = (error / 40_000) ** 0.5
    assert float((mean - x).norm()) < 3 * deviation
    assert error <= min(bucket / levels**2, bucket**0.5 / levels) * float(x @ x)


def test_qsgd_has_the_expected_error_of_its_levels() -> None:
    _, error = moments_of_copies(QSGD(bits=4, bucket=4), X)
    assert error / 14.25 == pytest.approx(0.013152, rel=0.03)


def test_natural_reaches_its_bound_at_four_thirds() -> None:
    x = torch.tensor([4 / 3, -8 / 3], dtype=torch.float64)
    mean, error = moments_of_copies(NaturalCompression(), x)
    assert error == pytest.approx(float(x @ x) / 8, rel=0.02)
    torch.testing.assert_close(mean, x, rtol=0.01, atol=0)


@pytest.mark.parametrize(
    ("codec", "nbytes"),
    [
        (TopK(0.01), 80_000),
        (TopK(0.1), 400_000 + 125_000),  # one bit for every place is less than 32 for each that is sent
        (RandomK(0.01), 40_008),
        (QSGD(bits=2), 257_816),
        (QSGD(bits=4), 507_816),
        (QSGD(bits=8), 1_007_816),
        (Sign(), 125_004),
        (NaturalCompression(), 1_125_000),
        (Half(), 2_000_000),
        (Int8(), 1_000_004),
        (Compression(), 4_000_000),
    ],
)
def test_the_size_of_a_million_numbers(codec: Compression, nbytes: int) -> None:
    assert codec.nbytes(Layout.flat(10**6, torch.float32)) == nbytes


@pytest.mark.parametrize("codec", CODECS, ids=repr)
def test_odd_vectors(codec: Compression) -> None:
    """Zeros, one number, no number, huge and tiny numbers; the size depends on the length only."""
    for x in ([0.0] * 9, [2.5], [], [1e30, -1e-30, 0.0], [-3.0] * 70):
        vector = torch.tensor(x, dtype=torch.float32)
        message = codec.encode(vector, Randomness(0)("odd"))
        made = codec.decode(message, len(vector)).to(torch.float32)
        assert made.shape == vector.shape
        assert torch.isfinite(made).all()
        if vector.numel() and not vector.any():
            assert not made.any()
        if len(vector):
            assert sum(part.nbytes for part in message) == codec.nbytes(Layout.flat(len(vector), torch.float32))


@pytest.mark.parametrize("codec", CODECS, ids=repr)
def test_messages_survive_as_bytes(codec: Compression) -> None:
    x = torch.from_numpy(Randomness(2)("bytes").normal(77)).float()
    template = codec.encode(torch.zeros(77), Randomness(0)("template"))
    message = codec.encode(x, Randomness(0)("bytes"))
    data = [part.pack() for part in message]
    assert [len(each) for each in data] == [part.nbytes for part in message]
    received = [part.unpack(each) for part, each in zip(template, data, strict=True)]
    assert torch.equal(codec.decode(received, 77), codec.decode(message, 77))


@pytest.mark.parametrize("wrong", ["share=0", "share=2", "feedback=maybe", "direction=left", "per=row"])
def test_wrong_settings_are_named(wrong: str) -> None:
    name, value = wrong.split("=")
    with pytest.raises(ConfigError, match=f"^{name}="):
        TopK(**{name: float(value) if value.isdigit() else value})


@pytest.mark.parametrize(
    ("strategy", "codec"),
    [
        (FedAvg, QSGD(feedback="error")),
        (FedAvg, QSGD(direction="both")),
        (DPSGD, QSGD()),
        (FedAvg, RandomK(unbiased=True, feedback="difference")),
    ],
)
def test_errors_that_would_grow_are_rejected(strategy: Callable[..., Any], codec: Compression) -> None:
    with pytest.raises(ConfigError, match=r"^compression\.(bucket=512|unbiased=true): .* grow"):
        simulate(strategy(), codec)


def test_per_tensor_sends_the_largest_of_each_tensor() -> None:
    layout = Layout(("big", "small"), ((2, 2), (4,)), torch.float64)
    x = torch.tensor([10, 20, 30, 40, 1, 2, 3, 4], dtype=torch.float64)
    sent = {}
    for per in ("model", "tensor"):
        codec = TopK(0.25, per=per)
        sent[per] = codec.decompress(codec.compress(x, layout, lambda name: Randomness(0)(name)), layout).tolist()
    assert sent == {"model": [0, 0, 30, 40, 0, 0, 0, 0], "tensor": [0, 0, 0, 40, 0, 0, 0, 4]}


# ---- what clients remember -----------------------------------------------------------------------------


def channel(codec: Compression, size: int, clients: int = 1) -> Channel:
    return Channel(Layout.flat(size), clients, Randomness(0), codec)


def update_through(way: Channel, nth: int, payload: dict[str, Tensor], start: Tensor) -> dict[str, Tensor]:
    """What the server receives of client 0."""
    return way.decode_update(0, way.encode_update(0, nth, payload, start), start)


def test_error_feedback_sends_everything_in_the_end() -> None:
    way, update = channel(TopK(0.3), 3), torch.tensor([3, 1, 2], dtype=torch.float64)
    got = [update_through(way, n, {"delta": update}, update)["delta"].tolist() for n in range(4)]
    assert got == [[3, 0, 0], [0, 0, 4], [6, 0, 0], [0, 4, 0]]


def test_difference_reaches_a_constant_update() -> None:
    way, update = channel(TopK(0.3, feedback="difference"), 3), torch.tensor([3, 1, 2], dtype=torch.float64)
    got = [update_through(way, n, {"delta": update}, update)["delta"].tolist() for n in range(3)]
    assert got == [[3, 0, 0], [3, 0, 2], [3, 1, 2]]


@pytest.mark.parametrize("codec", [TopK(0.2), RandomK(0.2), Sign(), QSGD(bits=5, bucket=8, feedback="error"), Int8()])
def test_messages_and_the_memory_sum_to_the_updates(codec: Compression) -> None:
    if codec.feedback == "none":
        codec = type(codec)(feedback="error")
    way = channel(codec, 40)
    updates = torch.from_numpy(Randomness(3)("updates").normal((50, 40)))
    got = sum(update_through(way, n, {"delta": each}, each)["delta"] for n, each in enumerate(updates))
    torch.testing.assert_close(got + way.feedback_vectors[0]["delta"], updates.sum(dim=0), rtol=0, atol=1e-12)


def test_tensors_of_other_shapes_travel_as_they_are() -> None:
    way, loss = channel(TopK(0.3), 3), torch.tensor([1.5], dtype=torch.float64)
    got = update_through(way, 0, {"delta": torch.ones(3, dtype=torch.float64), "loss": loss}, torch.zeros(3))
    assert torch.equal(got["loss"], loss)


def test_a_model_is_compressed_as_a_change() -> None:
    way, start = channel(TopK(0.3), 3), torch.tensor([5, 6, 7], dtype=torch.float64)
    model = start + torch.tensor([0, 0.5, 0.1], dtype=torch.float64)
    assert update_through(way, 0, {"model": model}, start)["model"].tolist() == [5, 6.5, 7]


# ---- runs ----------------------------------------------------------------------------------------------


def simulate(strategy: fedsim.Strategy, codec: Compression | None, **more: Any) -> fedsim.Run:
    problem = Quadratic(dimension=20, spread=1.0)
    return fedsim.simulate(strategy, problem, compression=codec, **{"clients": 10, "cohort": 10, **more})


def distance(run: fedsim.Run) -> float:
    return float(run.metrics.distance.iloc[-1])


@pytest.mark.parametrize(
    "codec",
    [TopK(0.2, feedback="difference"), TopK(0.2, feedback="difference", direction="both")],
)
def test_difference_finds_the_optimum_and_error_feedback_comes_near(codec: Compression) -> None:
    """Clients differ, so their updates do not vanish at the optimum: EF21 gets there, forgetting does not."""

    def run(codec: Compression | None) -> float:
        return distance(simulate(FedAvg(LocalSGD(lr=0.1, steps=1)), codec, stop=Stop(rounds=150), eval_every=150))

    exact = run(codec)
    assert exact < 1e-2 * run(TopK(0.2, feedback="none"))


def test_peers_agree_on_the_optimum_with_compressed_changes() -> None:
    def run(codec: Compression | None, lr: float) -> float:
        strategy = DPSGD(LocalSGD(lr=lr), Ring())
        return distance(simulate(strategy, codec, clients=5, stop=Stop(rounds=500), eval_every=500))

    full, compressed = run(None, 0.01), run(TopK(0.1, consensus=0.1), 0.01)
    assert compressed < 20 * full + 1e-3


def test_a_gossip_step_keeps_the_mean_and_ends_in_agreement() -> None:
    """A ring of 5 with weights 1/3, 10 numbers, the largest of each."""
    way = channel(TopK(0.1, consensus=0.2), 10, 5)
    mixing = torch.tensor(
        [[1 / 3 if (i - j) % 5 in (0, 1, 4) else 0 for j in range(5)] for i in range(5)], dtype=torch.float64
    )
    start = x = torch.from_numpy(Randomness(5)("models").normal((5, 10)))
    for step in range(1000):
        x = way.gossip(x, lambda models: mixing @ models, step)
        torch.testing.assert_close(x.mean(dim=0), start.mean(dim=0), rtol=0, atol=1e-12)
    assert float((x - x.mean(dim=0)).abs().max()) < 1e-6


def test_bytes_and_times_follow_the_size() -> None:
    network = fedsim.devices.network.ConstantNetwork(down=1, up=0.1, latency=0)
    events = {}
    for name, codec in {"full": None, "topk": TopK(0.1)}.items():
        system = fedsim.System(network=network)
        events[name] = simulate(FedAvg(LocalSGD(steps=1)), codec, system=system, stop=Stop(rounds=3)).events
    sizes = {"full": 160, "topk": 2 * 8 + 3}  # float64; one bit for each of 20 places
    for name, all_tasks in events.items():
        table = all_tasks[all_tasks.outcome == "applied"]
        assert set(table.up_bytes) == {sizes[name]}
        assert set(table.down_bytes) == {160}
        np.testing.assert_allclose(table.arrived - table.upload_started, sizes[name] * 8 / 1e5, rtol=1e-6)


def test_running_statistics_do_not_displace_parameters() -> None:
    """They change a lot, but are sent in full, so the codec must only choose among the parameters."""
    channels: list[Channel] = []
    fedsim.simulate(
        FedAsync(), Classification(model=Mlp(4, batch_norm=True)), clients=3, cohort=3, stop=Stop(rounds=2),
        compression=TopK(0.01, direction="both"), observer=lambda sim: channels.append(sim.channel),
    )  # fmt: skip
    way = channels[0]
    for vectors in way.feedback_vectors.values():
        assert not vectors["model"][-way.layout.statistics :].any()
    layout = Layout(("w", "mean"), ((2,), (1,)), statistics=1)
    way = Channel(layout, 1, Randomness(0), TopK(0.3, direction="down"))
    way.model_published(layout.zeros(), torch.tensor([1.0, 2, 50]), 1, [0])
    assert way.download(0, layout.zeros(), 1)[0].tolist() == [0, 2, 50]


def test_peers_must_get_all_compressed_changes() -> None:
    bernoulli = fedsim.System(availability=fedsim.devices.availability.Bernoulli())
    for strategy, system, line in [
        (DPSGD(topology=Random()), None, r"^topology=Random: must be a fixed graph, peers that compress"),
        (DPSGD(), bernoulli, r"^availability=Bernoulli: must be always, peers that compress"),
    ]:
        with pytest.raises(ConfigError, match=line):
            simulate(strategy, TopK(0.1), system=system)


def test_clients_download_what_they_have_missed() -> None:
    """A client that comes back after m versions gets m messages, or the model if that is smaller."""
    codec = TopK(0.1, direction="down")
    run = simulate(FedAvg(LocalSGD(steps=1)), codec, clients=10, cohort=2, stop=Stop(rounds=40))
    known: dict[int, int] = {}
    for task in run.events[run.events.outcome == "applied"].sort_values("task").itertuples():
        missed = task.version - known[task.client] if task.client in known else None
        assert task.down_bytes == (160 if missed is None else min(160, missed * 19))
        known[task.client] = task.version


@pytest.mark.parametrize("strategy", [FedAvg, FedBuff])
def test_a_stopped_run_continues_to_the_same_bits(strategy: Callable[..., Any], tmp_path: Path) -> None:
    def run(**more: Any) -> fedsim.Run:
        codec = TopK(0.1, direction="both")
        return simulate(strategy(LocalSGD(steps=2)), codec, stop=Stop(rounds=12), cohort=3, **more)

    assert hashes(interrupted(run, tmp_path, lambda sim: sim.round == 5)) == hashes(run())


COMPRESSED = [name for name in NAMES if name not in ("sa_srrw", "single_merge")]  # these two reject compression


@pytest.mark.parametrize("name", COMPRESSED)
def test_every_strategy_runs_with_compression(name: str, tmp_path: Path) -> None:
    """And with less traffic than without."""
    more = SMALL_OTHERWISE.get(name, ["local.steps=5"])
    sent = []
    for codec in ("none", "topk"):
        done = run(name, *SMALL, *more, "rounds=4", "eval_every=0", f"compression={codec}", out=tmp_path / codec)
        sent.append(done.links["bytes"].sum() if name in PEERS else done.events.up_bytes.sum())
    assert sent[1] < sent[0] / 5
