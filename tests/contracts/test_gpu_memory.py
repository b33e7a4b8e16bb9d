"""On a stand-in for a GPU with too little memory, a run goes on or names a remedy, which these tests follow."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from support import second_device as stand_in
from support.gpu_runs import DATA, assert_same_model, network, rule, simulate
from support.second_device import DEVICE, Traffic
from torch import Tensor, nn

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Iid
from fedsim.pool.ray_worker import Worker
from fedsim.pool.transport import pack, pack_with_code, unpack
from fedsim.problems.examples import device_examples
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.feddf import FedDF
from fedsim.strategies.heterofl import HeteroFL
from fedsim.training import TaskInput

FULL = "CUDA out of memory. Tried to allocate 2.00 GiB"
SIZE = sum(each.numel() for each in network().parameters())


@pytest.fixture(autouse=True)
def fail(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    """Lets operations run out of memory if their result on the device has one of some shapes."""
    compute, shapes = stand_in.compute, []

    def limited(*arguments: Any) -> Any:
        result = compute(*arguments)
        if isinstance(result, stand_in.Remote) and result.shape in shapes:
            raise torch.OutOfMemoryError(FULL)
        return result

    monkeypatch.setattr(stand_in, "compute", limited)
    with stand_in.second_device():
        yield shapes.append


class Hungry(nn.Module):
    def __init__(self, most: int, in_training: bool = True, text: str = "CUDA error: out of memory") -> None:
        super().__init__()
        self.most, self.in_training, self.text = most, in_training, text

    def forward(self, x: Tensor) -> Tensor:
        if x.device == DEVICE and self.training == self.in_training and len(x) > self.most:
            raise RuntimeError(self.text)
        return x


class Peeking(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x * bool(x.isfinite().all())


class Scoring(fedsim.LocalSGD):
    def run(self, ctx: fedsim.Context) -> dict[str, Tensor]:
        return {"delta": -0.1 * ctx.loss(ctx.start).float() * ctx.grad(ctx.start)}


WAYS = {
    "chain": lambda: simulate(network()),
    "vmap": lambda: simulate(network(nn.GELU())),
    "failed vmap": lambda: simulate(network(Peeking())),
    "micro-batches": lambda: simulate(network(nn.BatchNorm1d(6)), problem={"micro_batch": 4}),
    "private chain": lambda: simulate(network(), privacy=fedsim.ExampleNoise()),
    "private vmap": lambda: simulate(network(nn.GELU()), privacy=fedsim.ExampleNoise()),
    "submodels": lambda: simulate(network(nn.ReLU()), HeteroFL(rule())),
    "losses and full gradients": lambda: simulate(network(), FedAvg(Scoring())),
}


@pytest.mark.parametrize("way", WAYS)
def test_a_training_set_is_uploaded_once_or_in_batches_with_the_same_bits(way: str, fail, caplog) -> None:
    with Traffic() as traffic:
        whole = WAYS[way]()
    assert traffic.sizes["up"].count(DATA.train_x.numel()) == 1
    assert "batch by batch" not in caplog.text
    fail(DATA.train_x.shape)
    with Traffic() as in_batches:
        assert_same_model(WAYS[way](), whole)
    assert caplog.text.count("batch by batch") == 1
    if way not in ("vmap", "failed vmap", "losses and full gradients"):  # trials and full gradients fetch their rows
        assert in_batches.waits.total() <= traffic.waits.total()


@pytest.mark.parametrize("way", ["private vmap", "private chain", "vmap"])
def test_a_run_frees_its_training_set_without_the_garbage_collector(way: str, monkeypatch) -> None:
    WAYS[way]()  # the first run imports parts of torch that keep their callers' frames
    copies, place = [], device_examples.DeviceExamples.place

    def noted(self: Any, *tensors: Tensor) -> tuple[Tensor, ...]:
        copies.append(weakref.ref((placed := place(self, *tensors))[0]))
        return placed

    monkeypatch.setattr(device_examples.DeviceExamples, "place", noted)
    gc.disable()
    try:
        WAYS[way]()
        assert {each() is None for each in copies} == {True}
    finally:
        gc.enable()


def test_a_training_set_leaves_half_of_the_free_memory(monkeypatch) -> None:
    for name, value in (("mem_get_info", (60, 1000)), ("memory_reserved", 30), ("memory_allocated", 11)):
        monkeypatch.setattr(torch.cuda, name, lambda _, value=value: value)
    assert device_examples.DeviceExamples(torch.device("cuda")).place(torch.zeros(10))[0].is_cpu


@pytest.mark.parametrize("text", ["CUDA error: CUBLAS_STATUS_ALLOC_FAILED", "MPS backend out of memory (MPS"])
@pytest.mark.parametrize("other", [nn.Dropout(), nn.GELU()])
def test_a_step_gets_smaller_micro_batches(text: str, other: nn.Module) -> None:
    model = network(other, Hungry(4, text=text))
    with pytest.raises(fedsim.SimulationError, match=r"one task alone; try problem.micro_batch=4 \("):
        simulate(model)
    simulate(model, problem={"micro_batch": 4})


def test_the_trial_of_stacks_and_the_smallest_batch_have_remedies() -> None:
    with pytest.raises(fedsim.ConfigError, match=r"try problem.micro_batch=2$"):
        simulate(network(Hungry(2)))
    simulate(network(Hungry(2)), problem={"micro_batch": 2})
    with pytest.raises(fedsim.SimulationError, match="use a smaller model"):
        simulate(network(Hungry(0)), problem={"micro_batch": 1})


def test_private_gradients_get_smaller_micro_batches(fail) -> None:
    for examples in range(5, 50):
        fail((examples, SIZE))
    with pytest.raises(fedsim.SimulationError, match=r"try problem.micro_batch=4"):
        simulate(network(nn.GELU()), privacy=fedsim.ExampleNoise())
    simulate(network(nn.GELU()), privacy=fedsim.ExampleNoise(), problem={"micro_batch": 4})


def test_a_stack_whose_inputs_do_not_fit_is_divided(fail, caplog) -> None:
    fail((2, 1))  # the learning rates
    simulate(network(), pool={"group": 1})
    assert "out of memory" not in caplog.text
    simulate(network())
    assert "try pool.group=1" in caplog.text


@pytest.mark.parametrize("shape", [(6, 4), (SIZE,), (1, 1)])
def test_a_model_or_a_start_that_does_not_fit_is_one_line(shape: tuple[int, ...], fail) -> None:
    fail(shape)
    fail((2, 1))  # the learning rates of a stack, after which its tasks are tried alone
    with pytest.raises((fedsim.ConfigError, fedsim.SimulationError), match="use a smaller model"):
        simulate(network(nn.Dropout()))


def test_an_evaluation_takes_smaller_batches(caplog) -> None:
    small, whole = (simulate(network(Hungry(most, False)), problem={"client_test": 0.2}) for most in (3, 99))
    assert "it takes smaller batches" in caplog.text
    assert list(small.metrics["loss"]) == pytest.approx(list(whole.metrics["loss"]))
    with pytest.raises(fedsim.SimulationError, match="for evaluation; use a smaller model"):
        simulate(network(Hungry(0, False)))


def test_the_servers_passes_get_smaller_micro_batches() -> None:
    model, problem = network(Hungry(12, False)), {"server_examples": 0.2}
    with pytest.raises(fedsim.SimulationError, match=r"server's examples; set a small problem.micro_batch"):
        simulate(model, FedDF(rule(), steps=1), problem)
    simulate(model, FedDF(rule(), steps=1), problem | {"micro_batch": 12})


def test_a_ray_worker_passes_its_warning_and_its_error_to_the_driver(fail) -> None:
    problem = fedsim.Classification(DATA, network(nn.GELU()), Iid())
    problem.prepare(2, Randomness(0))
    arguments = pack_with_code((problem, {"train": rule()}, Randomness(0), str(DEVICE), "auto"), [])
    fail(DATA.train_x.shape)
    task = TaskInput(0, 0, 0, "train", problem.initial(), {}, {}, 0.1, 1)
    (result,), _ = unpack(Worker(arguments, "auto", None).train(pack([task])))
    assert "batch by batch" in result.logged[0]
    fail((6, 4))
    worker = Worker(arguments, "auto", None)
    with pytest.raises(fedsim.ConfigError, match=r"fewer processes on this GPU \(pool.workers"):
        worker.info(None)
