"""Replays of CUDA graphs give the results of calls of the module, for any number of lanes."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support.gpu_runs import assert_same_model, interrupt
from support.graph_problems import AUGMENT, CAPTURED, assert_results_agree, cnn, pool_on, problem_of, trained
from torch import Tensor, nn

import fedsim
from fedsim.core.errors import Interrupted
from fedsim.core.randomness import torch_seeded
from fedsim.core.tensors import cuda_graphs
from fedsim.core.tensors.gpu_memory import GpuMemory
from fedsim.local_rules import SAM
from fedsim.optimizers import AdamW, TorchOptimizer
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold
from fedsim.training.lanes import lanes
from fedsim.training.lanes.lane import Lane

ROUNDING = 1e-3
"""A rule's norms add in another order in a stack, and TF32 and bfloat16 magnify the difference."""


def everything() -> fedsim.Problem:
    return problem_of(cnn(nn.BatchNorm2d(4), nn.Dropout(0.3)), augment=AUGMENT)


@pytest.mark.parametrize("name", CAPTURED)
def test_replays_have_the_bits_of_calls(name: str, device: torch.device, replays: Counter, monkeypatch, caplog) -> None:
    if name == "bfloat16" and device.type != "cuda":
        pytest.skip("torch has no autocast for the stand-in's device")
    pool, rule = pool_on(device), fedsim.LocalSGD(batch_size=4, momentum=0.5)
    found = trained(CAPTURED[name], pool, rule)
    padding = "; for the graphs, steps compute the padded model instead" if name.endswith("with LoRA") else ""
    assert pool.how_trained == f"in stacks, by CUDA graphs{padding}"
    assert "no longer replayed" not in caplog.text
    assert replays.total() > 5
    assert (len(replays) == 1) == (name in ("LSTM", "flattened GRU"))
    monkeypatch.setattr(lanes.Lanes, "_lane_for", lambda *_: None)
    assert_results_agree(found, trained(CAPTURED[name], pool_on(device), rule))
    # Without graphs, the problem itself reads the batches, and computes one client after another. A text model
    # must keep its padding, so that dropout draws the same numbers.
    monkeypatch.setattr("fedsim.problems.supervised_state.preparation.with_unpadded_call", lambda same, *_: same)
    assert_results_agree(found, trained(CAPTURED[name], pool_on(device, graphs=False), rule), ROUNDING)


class EveryGradient(fedsim.LocalSGD):
    def direction(self, ctx: fedsim.Context, x: Tensor, batch: Any) -> Tensor:
        first = ctx.grad(x, batch)
        return first + ctx.grad(x - 0.1 * first, batch) * ctx.loss(x, batch).float() + ctx.grad(x)

    def begin(self, ctx: fedsim.Context) -> None:
        ctx.state["part"] = ctx.grad_of_part(ctx.start, 1, 2, 6)


class OnlyFullPass(fedsim.LocalSGD):
    def begin(self, ctx: fedsim.Context) -> None:
        ctx.state["full"] = ctx.grad(ctx.start)


RULES = {
    "SAM": lambda: SAM(batch_size=4, clip=1, weight_decay=0.01),
    "AdamW": lambda: fedsim.LocalSGD(batch_size=4, optimizer=AdamW()),
    "an optimizer of torch": lambda: fedsim.LocalSGD(batch_size=4, optimizer=TorchOptimizer(torch.optim.SGD)),
    "whole clients": lambda: fedsim.LocalSGD(batch_size=None),
    "a last batch of one": lambda: fedsim.LocalSGD(batch_size=5),
    "every gradient": lambda: EveryGradient(batch_size=4),
}


@pytest.mark.parametrize("name", RULES)
def test_a_rule_gets_the_gradients_that_it_gets_alone(name: str, device: torch.device, replays: Counter) -> None:
    def make() -> fedsim.Problem:  # Adam would magnify the rounding errors of a bias before BatchNorm
        return problem_of(cnn(nn.Softplus(), nn.BatchNorm2d(4), nn.Dropout(0.3)), augment=AUGMENT)

    found = trained(make, pool_on(device), RULES[name](), steps=5)
    assert replays.total() > 5
    assert_results_agree(found, trained(make, pool_on(device, graphs=False), RULES[name](), steps=5), ROUNDING)


def test_a_client_without_steps_keeps_the_statistics_of_its_full_pass(device: torch.device) -> None:
    found, expected = (
        trained(everything, pool_on(device, graphs=graphs), OnlyFullPass(batch_size=4), steps=2)
        for graphs in (True, False)
    )
    assert [each.steps for each in found] == [0, 2, 2]
    assert_results_agree(found, expected, ROUNDING)


def test_one_lane_replays_the_same_stack_in_turns(device: torch.device, replays: Counter, monkeypatch) -> None:
    expected = trained(everything, pool_on(device))
    replays.clear()
    monkeypatch.setattr(lanes, "gpu_memory", lambda device: GpuMemory(capacity=2, held=1, free=1))
    found = trained(everything, pool_on(device))
    assert (len(replays), found[0].group_size) == (1, 3)
    assert_results_agree(found, expected)


def test_a_full_gpu_costs_lanes_and_no_bits(device: torch.device, monkeypatch, caplog) -> None:
    expected, capture, seen = trained(everything, pool_on(device)), Lane.capture, []

    def with_room_for_one(lane: Lane, *arguments: Any) -> None:
        seen.append(lane)
        if len(seen) == 2:
            raise torch.OutOfMemoryError("CUDA out of memory")
        capture(lane, *arguments)

    monkeypatch.setattr(Lane, "capture", with_room_for_one)
    found = trained(everything, pool_on(device))
    assert len(set(seen[2:])) == 1
    assert (found[0].group_size, caplog.text) == (3, "")
    assert_results_agree(found, expected)


def fill_cache(monkeypatch: pytest.MonkeyPatch, can_be_emptied: bool, free_captures: int = 0) -> None:
    """After some captures, let each rehearsal fill torch's cache, so that the capture after it finds no memory."""
    stream, cached, graphs = cuda_graphs.GraphStream, [], []
    rehearse, capture = stream.rehearse, stream.capture

    def filling(*arguments: Any) -> str:
        cached.append("activations")
        return rehearse(*arguments)

    def needing_room(*arguments: Any) -> Any:
        if cached and len(graphs) >= free_captures:
            raise torch.OutOfMemoryError("CUDA out of memory")
        graphs.append("graph")
        return capture(*arguments)

    monkeypatch.setattr(stream, "rehearse", filling)
    monkeypatch.setattr(stream, "capture", needing_room)
    if can_be_emptied:
        monkeypatch.setattr(torch.cuda, "empty_cache", cached.clear)


@pytest.mark.parametrize("free_captures", [0, 1])
def test_a_capture_is_repeated_with_an_empty_cache(free_captures: int, device, replays, monkeypatch, caplog) -> None:
    expected, pool = trained(everything, pool_on(device)), pool_on(device)
    replays.clear()
    fill_cache(monkeypatch, can_be_emptied=True, free_captures=free_captures)
    assert_results_agree(trained(everything, pool), expected)
    assert replays.total() > 5
    assert pool.how_trained.startswith("in stacks, by CUDA graphs")
    assert ("one replay at a time" in pool.how_trained) == (not free_captures)
    assert not caplog.text


def test_graphs_that_never_fit_are_reported(device: torch.device, replays: Counter, monkeypatch, caplog) -> None:
    expected, pool = trained(everything, pool_on(device)), pool_on(device)
    replays.clear()
    fill_cache(monkeypatch, can_be_emptied=False)
    assert_results_agree(trained(everything, pool), expected)
    assert not replays
    assert "without CUDA graphs" in pool.how_trained
    assert "because they do not fit into the GPU's memory" in caplog.text


class OneNorm(fedsim.LocalSGD):
    """Its norm is that of the whole stack, by mistake, and the effect is small."""

    def direction(self, ctx: fedsim.Context, x: Tensor, batch: Any) -> Tensor:
        gradient = ctx.grad(x, batch)
        return gradient * (1 + 1e-3 * gradient.norm() / np.sqrt(len(x)))


def test_a_rule_that_mixes_clients_trains_them_alone(device: torch.device) -> None:
    assert [each.group_size for each in trained(everything, pool_on(device), OneNorm(batch_size=4))] == [1, 1, 1]


def simulate(strategy: Any, device: torch.device, **more: Any) -> fedsim.Run:
    with torch_seeded(0):
        problem = everything()
    stop = fedsim.Stop(rounds=4)
    return fedsim.simulate(strategy, problem, pool=pool_on(device), stop=stop, clients=4, cohort=3, **more)


@pytest.mark.parametrize("kind", [FedAvg, Scaffold, FedBuff])
def test_a_resumed_run_has_the_same_bits(kind: Any, device: torch.device, replays: Counter, tmp_path: Path) -> None:
    def strategy() -> Any:
        return kind(fedsim.LocalSGD(0.05, batch_size=3, clip=1))

    whole = simulate(strategy(), device, out=tmp_path / "whole")
    assert len(replays) > 1
    assert "clients are trained in stacks, by CUDA graphs" in (tmp_path / "whole/run.log").read_text()
    with pytest.raises(Interrupted):
        simulate(strategy(), device, out=tmp_path / "run", observer=interrupt)
    assert_same_model(simulate(strategy(), device, out=tmp_path / "run", resume=True), whole)


def test_graphs_leave_the_global_generators_as_they_are(device: torch.device) -> None:
    def draws(with_training: bool) -> list[float]:
        with torch_seeded(3, device):
            if with_training:
                trained(everything, pool_on(device))
            return [torch.rand(()).item(), torch.rand((), device=device).item()]

    assert draws(True) == draws(False)
