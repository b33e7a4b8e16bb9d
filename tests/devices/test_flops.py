"""Time from FLOPs: counts against products counted by hand, and the clock against its formula."""

from __future__ import annotations

import json
import logging
import re

import numpy as np
import pytest
import torch
from support.scripted import needs
from torch import nn

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Iid, Natural
from fedsim.devices.costs import Energy
from fedsim.devices.device_classes import DeviceCompute
from fedsim.devices.flop_compute import Flops
from fedsim.devices.network import NoNetwork
from fedsim.local_rules import Curriculum
from fedsim.problems import ScheduleOnly, models
from fedsim.problems.flops.counter import FlopCounter
from fedsim.simulation.selection import PowerOfChoice
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.lora import LoRA
from fedsim.strategies.masha import Masha1


def classification(model, shape=(1, 28, 28), n=10):
    x = torch.rand(n, *shape, generator=torch.Generator().manual_seed(0))
    y = torch.arange(n) % 10
    return fedsim.Classification(fedsim.Dataset.from_arrays(x, y, x[:10], y[:10]), model, Iid(), validation=0)


def prepared(problem):
    problem.prepare(1, Randomness(0))
    return problem


def count_flops(problem, adapters=None):
    counter = FlopCounter(problem, adapters)
    return Flops(counter.count("gradient").of(1, 1), counter.count("loss").of(1, 1))


def charged(problem, local, compute=None, **more):
    """The FLOPs for which the first task of each client takes time."""
    events = run(problem, compute or DeviceCompute("middle_phone"), local, **more).events
    return (1.7e9 * events[events.outcome == "applied"].sort_values("client").train_seconds).tolist()


def mlp(hidden=32, frozen=False, between=nn.ReLU):
    first = nn.Linear(784, hidden).requires_grad_(not frozen)
    return nn.Sequential(nn.Flatten(), first, between(), nn.Linear(hidden, 10))


def run(problem, compute, local, strategy=FedAvg, clients=2, rounds=1, **more):
    system = fedsim.System(compute, NoNetwork())
    more = {"cohort": clients, "eval_every": 0, **more}
    return fedsim.simulate(strategy(local), problem, system, stop=fedsim.Stop(rounds=rounds), clients=clients, **more)


@pytest.mark.parametrize(
    ("model", "expected"),
    [
        (models.Logistic, 31_360),
        (mlp, 102_272),
        (lambda: mlp(between=lambda: nn.BatchNorm1d(32)), 102_272),
        (lambda: mlp(200), 639_200),
        (lambda: mlp(200, frozen=True), 321_600),
        (models.LeNet, 1_517_040),
        (models.Cnn, 72_384_512),
    ],
)
def test_counts_are_those_of_the_matrix_products(model, expected):
    assert count_flops(prepared(classification(model()))).training == expected


def test_a_depthwise_convolution_costs_as_much_for_its_gradient_as_forwards():
    model = nn.Sequential(nn.Conv2d(10, 10, 5, groups=10), nn.Flatten())
    assert count_flops(prepared(classification(model, (10, 5, 5)))) == (2 * 2 * 250, 2 * 250)


def test_a_transposed_convolution_costs_a_kernel_for_each_input():
    model = nn.Sequential(nn.Conv1d(3, 3, 1), nn.ConvTranspose1d(3, 1, 4, stride=3), nn.Flatten())
    plain, transposed = 2 * 3 * 3 * 3, 2 * 3 * 3 * 4  # 3 positions become 10
    flops = count_flops(prepared(classification(nn.Sequential(nn.Flatten(1, 2), *model), (1, 3, 3))))
    assert flops == (2 * plain + 3 * transposed, plain + transposed)


class Last(nn.Module):
    """Ten outputs of a layer for sequences, at the last position."""

    def __init__(self, layer):
        super().__init__()
        self.layer = layer

    def forward(self, x):
        x = x.flatten(1, -2)  # arrays have a dimension for channels
        arguments = (x, x, x) if isinstance(self.layer, nn.MultiheadAttention) else (x,)
        keywords = {"need_weights": False} if len(arguments) > 1 else {}
        output = self.layer(*arguments, **keywords)
        return (output[0] if isinstance(output, tuple) else output)[:, -1, :10]


def test_lstms_and_attention_are_counted():
    lstm = classification(Last(nn.LSTM(8, 256, 2, batch_first=True)), (8, 8))
    assert count_flops(prepared(lstm)).forward == 12_713_984
    attention = classification(Last(nn.MultiheadAttention(16, 2, batch_first=True)), (5, 16))
    assert count_flops(prepared(attention)).forward == 2 * 5 * 4 * 16 * 16 + 2 * 2 * 5 * 5 * 16
    assert torch.backends.mkldnn.enabled
    assert torch.backends.mha.get_fastpath_enabled()


def test_examples_of_different_lengths_count_with_their_mean_length():
    lengths = [2, 3, 4, 20] * 5
    examples = [(torch.ones(length, 4), at % 10) for at, length in enumerate(lengths)]
    data = fedsim.Dataset.from_examples(examples, examples)
    problem = fedsim.Classification(data, Last(nn.Linear(4, 10)), Iid(), validation=0)
    assert count_flops(prepared(problem)).training == np.mean(lengths) * 2 * 2 * 4 * 10


class Packed(nn.Module):
    """Attention over the positions that are no padding, one example after another."""

    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(9, 8)

    def forward(self, ids):
        texts = [self.words(each[each != 1]) for each in ids]
        return torch.stack([(each @ each.T @ each).sum(0) for each in texts])


@pytest.mark.parametrize("is_padded", [False, True])
@pytest.mark.parametrize("seed", [0, 1])
def test_a_client_pays_for_the_lengths_of_its_own_examples(is_padded, seed):
    lengths, clients = np.array([2, 3, 4, 5, 3, 20, 9, 14]), np.arange(8) // 4
    ids = np.where(np.arange(20) < lengths[:, None], 2 + np.arange(20) % 7, 1)
    if is_padded:
        data = fedsim.Dataset.from_arrays(ids, np.arange(8), ids, np.arange(8), clients=clients)
    else:
        rows = [{"ids": torch.tensor(ids[i, :n]), "label": i} for i, n in enumerate(lengths)]
        data = fedsim.Dataset.from_examples(rows, rows, clients=clients)
    found = charged(
        fedsim.Classification(data, Packed, Natural(), validation=0), fedsim.LocalSGD(batch_size=1), seed=seed
    )
    expected = [(3 * 2 * 2 * 8 * lengths[clients == each] ** 2).sum() for each in (0, 1)]
    assert sorted(found) == pytest.approx(expected, rel=1e-3)


def test_a_report_of_losses_takes_longer_for_longer_texts():
    lengths, clients = np.array([2, 3, 4, 5, 3, 20, 9, 14]), np.arange(8) // 4
    ids = np.where(np.arange(20) < lengths[:, None], 2 + np.arange(20) % 7, 1)
    data = fedsim.Dataset.from_arrays(ids, np.arange(8), ids, np.arange(8), clients=clients)
    problem, local = fedsim.Classification(data, Packed, Natural(), validation=0), fedsim.LocalSGD(batch_size=1)
    links = run(problem, DeviceCompute("middle_phone"), local, cohort=1, selection=PowerOfChoice(2)).links
    expected = [(2 * 2 * 8 * lengths[clients == each] ** 2).sum() for each in (0, 1)]
    assert sorted(1.7e9 * links[links.dst == fedsim.SERVER].sent) == pytest.approx(expected, rel=1e-2)


class Formula(nn.Module):
    """A function of examples ``[n, 10]`` and of weights with a given shape."""

    def __init__(self, function, *shape):
        super().__init__()
        self.function, self.weight = function, nn.Parameter(torch.full(shape, 0.1))

    def forward(self, x):
        return self.function(x, self.weight) if self.training else x


def generated(x, weight):
    return x @ (weight @ weight)


@pytest.mark.parametrize(
    ("function", "shape", "expected"),
    [
        (generated, (10, 10), (3 * 2000, 2 * 200, 0)),
        (lambda x, w: x @ x.T @ x + w, (10,), (0, 40, 40)),
        (lambda x, w: nn.functional.bilinear(x, x, w), (10, 10, 10), (0, 2 * 2000, 0)),
    ],
)
def test_work_is_counted_per_batch_example_and_pair(function, shape, expected):
    counter = FlopCounter(prepared(classification(Formula(function, *shape), (10,))))
    assert (counter.count(), counter.uncounted) == (expected, set())


@pytest.mark.parametrize(("micro_batch", "passes"), [(None, 2), (2, 6)])
def test_each_part_of_a_batch_repeats_the_work_per_batch(micro_batch, passes):
    problem = classification(Formula(generated, 10, 10), (10,))
    problem.micro_batch = micro_batch
    found = charged(problem, fedsim.LocalSGD(steps=2, batch_size=5))
    assert found == pytest.approx([passes * 6000 + 10 * 400] * 2, abs=2)


@needs("transformers")
@pytest.mark.parametrize("way", ["grouped_mm", "fallback", "batched_mm"])
def test_experts_cost_as_much_as_in_a_loop_over_them(way, monkeypatch):
    from transformers import MixtralConfig, MixtralForSequenceClassification

    def count(way):
        config = MixtralConfig(
            vocab_size=9, hidden_size=16, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2,
            num_key_value_heads=2, num_local_experts=4, pad_token_id=0, experts_implementation=way,
        )  # fmt: skip
        rows = [{"input_ids": torch.arange(1, 6), "labels": each % 2} for each in range(4)]
        data, model = fedsim.Dataset.from_examples(rows, rows), MixtralForSequenceClassification(config)
        counter = FlopCounter(prepared(fedsim.Classification(data, model, Iid(), validation=0)))
        return counter.count(), counter.uncounted

    if way == "fallback":
        monkeypatch.setattr("transformers.integrations.moe._can_use_grouped_mm", lambda *_: False)
    assert count(way.replace("fallback", "grouped_mm")) == (count("eager")[0], set())


@pytest.mark.parametrize(
    ("function", "name"),
    [
        (lambda x, w: torch.cdist(x @ w, w), "aten._cdist_forward"),
        (lambda x, w: ((x @ w)[:, :, None] * w[None]).sum(1), "aten.mul"),
    ],
)
def test_products_without_a_formula_are_named(function, name, caplog):
    charged(classification(Formula(function, 10, 10), (10,)), fedsim.LocalSGD(steps=1))
    assert re.search(f"the FLOPs of .*{name}.* are not counted, so times are too short", caplog.text)


@pytest.mark.parametrize("flops", [None, 1e6])
def test_a_full_gradient_takes_the_time_and_the_energy_of_an_epoch(flops):
    def first_task(strategy):
        system = fedsim.System(DeviceCompute("middle_phone", flops=flops), NoNetwork(), costs=Energy(train_watts=5))
        problem, stop = classification(models.Logistic(), n=50), fedsim.Stop(updates=2)
        done = fedsim.simulate(strategy, problem, system, stop=stop, clients=2, cohort=2, eval_every=0)
        return done.summary["time"], done.summary["joules"]

    assert first_task(Masha1()) == pytest.approx(first_task(FedAvg()))


@pytest.mark.parametrize("work", [[fedsim.Work("hessian", 1, 1)], [fedsim.Work(flops=-1)], fedsim.Work(), None])
def test_impossible_work_gets_one_line(work):
    class Mine(fedsim.LocalSGD):
        def planned_work(self, task):
            return work

    with pytest.raises(fedsim.SimulationError, match=r"Mine.planned_work.. must give a list of fedsim.Work"):
        run(ScheduleOnly(), DeviceCompute(flops=1e6), Mine())


def test_the_gradients_that_a_subclass_declares_take_time():
    class Mine(Curriculum):
        gradients_per_step = 2

        def extra_gradients(self, samples):
            return super().extra_gradients(samples) + 3

    local, compute = Mine(steps=1, batch_size=5), DeviceCompute("middle_phone", flops=3e6)
    found = charged(classification(models.Logistic(), n=40), local, compute)
    assert found == pytest.approx([(2 + 3) * 5 * 3e6 + 20 * 1e6] * 2)


@pytest.mark.parametrize("merge", ["naive", "frozen_a"])
def test_lora_is_counted_with_separate_adapters(merge):
    found = run(classification(mlp()), DeviceCompute(), None, lambda _: LoRA(merge=merge, rank=2)).manifest["flops"]
    forward = 2 * (784 * 32 + 32 * 10) + 2 * 2 * (784 + 32) + 2 * 2 * (32 + 10)
    of_b, through_second = 2 * 2 * (32 + 10), 2 * 32 * 10 + 2 * 2 * (10 + 32)
    of_a = 2 * 2 * (32 + 784 + 32) if merge == "naive" else 0
    assert found == {"training": forward + of_b + through_second + of_a, "forward": forward}


def test_a_task_takes_the_time_of_its_rank():
    def seconds(**ranks):
        done = run(classification(mlp()), DeviceCompute("middle_phone"), None, lambda _: LoRA(merge="stacked", **ranks))
        return done.events[done.events.version == 0].set_index("client").sort_index()

    mixed, small, large = seconds(ranks=[2, 16]), seconds(rank=2), seconds(rank=16)
    assert set(mixed.job) == {"train", "rank 2"}
    expected = large.train_seconds.where(mixed.job == "train", small.train_seconds)
    assert mixed.train_seconds.tolist() == pytest.approx(expected.tolist(), abs=2e-9)
    assert (small.train_seconds < large.train_seconds).all()


def test_adapters_of_attention_are_counted():
    problem = prepared(classification(Last(nn.MultiheadAttention(16, 2, batch_first=True)), (5, 16)))
    adapters = ["layer.in_proj_weight", "layer.out_proj.weight"], [], 2, True
    plain, adapted = count_flops(problem), count_flops(problem, adapters)
    first, second = 2 * 5 * 2 * (16 + 48), 2 * 5 * 2 * (16 + 16)
    assert adapted.forward == plain.forward + first + second
    of_weights, to_inputs = 2 * 5 * 4 * 16 * 16, 2 * 5 * 2 * 16
    assert adapted.training == plain.training - of_weights + 3 * (first + second) - to_inputs


def test_counting_changes_neither_statistics_nor_random_numbers():
    def final(compute):
        torch.manual_seed(0)
        model = mlp(between=lambda: nn.Sequential(nn.BatchNorm1d(32), nn.Dropout()))
        return run(classification(model), compute, fedsim.LocalSGD(steps=2)).manifest["model_sha256"], torch.rand(1)

    assert final(DeviceCompute("middle_phone")) == final(DeviceCompute("middle_phone", flops=1))


@pytest.mark.parametrize("clients", [2, 30])
@pytest.mark.parametrize(
    ("local", "steps", "examples"),
    [
        (lambda: fedsim.LocalSGD(steps=4, batch_size=20), 4, 70),
        (lambda: fedsim.LocalSGD(steps=3, batch_size=None), 3, 150),
        (lambda: fedsim.SAM(steps=1, batch_size=20), 2, 40),
    ],
)
def test_tasks_and_expected_times_follow_the_formula(clients, local, steps, examples):
    compute, seen = DeviceCompute("middle_phone", flops=72_384_512, overhead=0.01, startup=2), []

    def observer(sim):
        seen.extend(sim.expected_seconds(np.arange(clients), steps))

    events = run(ScheduleOnly(samples=50), compute, local(), clients=clients, observer=observer).events
    seconds = 2 + steps * 0.01 + examples * 72_384_512 / 1.7e9
    assert [*events.arrived.dropna(), *seen] == pytest.approx([seconds] * (clients + len(seen)), abs=2e-9)


def test_a_report_of_losses_takes_the_forward_passes():
    compute, local = DeviceCompute("slow_phone"), fedsim.LocalSGD(steps=1)
    links = run(classification(mlp()), compute, local, cohort=1, selection=PowerOfChoice(2)).links
    assert links[links.dst == fedsim.SERVER].sent.tolist() == pytest.approx([5 * 50_816 / 0.62e9] * 2, abs=1e-9)


def test_a_resumed_run_keeps_its_count(tmp_path, monkeypatch):
    def start(rounds, **more):
        more |= {"out": tmp_path / "run", "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
        return run(classification(models.Logistic()), DeviceCompute(), fedsim.LocalSGD(steps=1), rounds=rounds, **more)

    first = start(1).summary["time"]
    monkeypatch.setattr("fedsim.runs.preparation.flops.FlopCounter", None)
    assert start(2, resume=True).summary["time"] == pytest.approx(2 * first)
    assert json.loads((tmp_path / "run" / "manifest.json").read_text())["flops"]["training"] == 31_360
    for name in "manifest.json", "checkpoint/identity.json":
        file = tmp_path / "run" / name
        file.write_text(file.read_text().replace('"per_pair": 0.0', '"per_pair": "many"'))
    with pytest.raises(fedsim.ConfigError, match=r"its FLOPs are damaged .per_pair=many.*overwrite=true"):
        start(3, resume=True)


def test_classes_are_drawn_by_their_weights_and_have_only_measured_watts():
    one, other = DeviceCompute({"pi4": 3, "slow_phone": 1}), DeviceCompute({"slow_phone": 25, "pi4": 75})
    one.prepare(20_000, Randomness(0))
    other.prepare(100, Randomness(0))
    is_pi = one.device_names() == "pi4"
    assert is_pi.mean() == pytest.approx(0.75, abs=0.01)
    assert one.device_names()[:100].tolist() == other.device_names().tolist()
    assert np.array_equal(one.watts()[0], np.where(is_pi, 7.2, np.nan), equal_nan=True)


def test_peaks_of_benchmarks_are_labelled(caplog):
    with caplog.at_level(logging.WARNING, "fedsim"):
        found = run(ScheduleOnly(), DeviceCompute(["fast_phone", "pi5"], flops=1e6), None)
    assert "the speed of pi5 is the peak of a benchmark" in found.manifest["compute_caveat"]
    assert not DeviceCompute().caveat()


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: DeviceCompute("labtop"), "mix=labtop.*laptop"),
        (lambda: DeviceCompute({"pi4": -1}), "mix.pi4=-1"),
        (lambda: DeviceCompute([]), "needs a class"),
        (lambda: run(ScheduleOnly(), DeviceCompute(), None), "no matrix product.*compute.flops=1e8"),
    ],
)
def test_mistakes_name_the_setting(make, message):
    with pytest.raises(fedsim.ConfigError, match=message):
        make()
