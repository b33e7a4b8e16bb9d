"""Threads of the inline pool, and evaluations by Ray's workers: the same bits, and no user code in other threads."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from support.every_strategy import SMALL_OTHERWISE, assembled
from support.scripted import interrupted
from support.threaded import all_threads_work, assert_same, run
from torch import nn
from torch.nn import functional
from torch.utils.flop_counter import FlopCounterMode

import fedsim
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.core.errors import ConfigError
from fedsim.core.process.threads import Threads, free_cores, limit_threads, stop_if_cancelled
from fedsim.local_rules import SAM
from fedsim.optimizers import AdamW
from fedsim.pool import InlinePool
from fedsim.runs.simulate import one_thread
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold
from fedsim.sweeps.launcher import ProcessLauncher
from fedsim.training.trainer import GroupTrainer


@pytest.fixture(autouse=True)
def helped(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    return all_threads_work(monkeypatch)


def convolution(*between: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Conv2d(1, 4, 3), *between, nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(36, 3))


def linear() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 9), nn.Tanh(), nn.Linear(9, 3))


def last_output(outputs: torch.Tensor, targets: torch.Tensor) -> float:
    """A user's metric that depends on the order of examples, and changes and differentiates its argument."""
    assert threading.current_thread() is threading.main_thread()
    with torch.enable_grad():
        return torch.autograd.grad(outputs.mul_(2).requires_grad_()[-1].square().sum(), outputs)[0].sum().item()


CASES: dict[str, tuple[Callable[[], nn.Module], Callable[[], Any], dict[str, Any]]] = {
    "stacks": (linear, FedAvg, {}),
    "adam": (linear, lambda: FedBuff(fedsim.LocalSGD(lr=0.01, optimizer=AdamW()), buffer_size=2), {}),
    "state": (linear, Scaffold, {"metrics": ["accuracy", "auc", last_output]}),
    "dropout": (lambda: convolution(nn.Dropout()), lambda: FedAvg(SAM()), {"metrics": ["accuracy", last_output]}),
    "private": (convolution, FedAvg, {"private": "head", "client_test": 0.3}),
    "counters": (lambda: convolution(nn.BatchNorm2d(4, momentum=None)), FedAvg, {}),
    "bfloat16": (lambda: convolution(nn.GroupNorm(2, 4)), FedAvg, {"precision": "bfloat16"}),
}


@pytest.mark.parametrize(("case", "kernel"), [*((each, "auto") for each in CASES), ("stacks", "torch")])
def test_threads_change_no_bit(case: str, kernel: str, helped: set[str]) -> None:
    model, strategy, problem = CASES[case]
    one, three = (run(InlinePool(kernel=kernel, threads=each), model, strategy(), problem) for each in (1, 3))
    assert_same(one, three)
    assert helped == {"train", "forward"}
    assert not [each for each in threading.enumerate() if each.name.startswith("fedsim")]


@pytest.mark.parametrize("name", ["fedamd", "feddyn", "fedadmm", "fedsam", "fednova", "scaffold_m", "fedcompass"])
def test_threads_change_no_bit_of_methods_with_their_own_rules(name: str, tmp_path: Path) -> None:
    settings = ["data=digits", "topology=exponential", "clients=10", "cohort=5", *SMALL_OTHERWISE.get(name, ())]
    runs = []
    for threads in (1, 3):
        assembly = assembled(name, *settings, "rounds=2", "eval_every=1", out=tmp_path / str(threads))
        assembly.pool.threads = threads
        runs.append(assembly.run())
    assert_same(*runs)


@pytest.mark.parametrize("model", [linear, convolution])
def test_threads_change_no_bit_of_dp_sgd(model: Any, helped: set[str]) -> None:
    assert_same(*(run(InlinePool(threads=each), model, privacy=ExampleNoise()) for each in (1, 3)))
    assert "train" in helped


class Traced(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Conv2d(1, 4, 3), nn.Linear(36, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = functional.max_pool2d(functional.relu(self.first(x)), 2).view(-1, 36)
        return self.last(functional.dropout(x, training=self.training))


def test_traced_classes_use_threads(helped: set[str]) -> None:
    assert_same(*(run(InlinePool(threads=each), Traced) for each in (1, 3)))
    assert helped == {"train", "forward"}


def test_a_module_that_cannot_be_copied_is_trained_on_one_thread() -> None:
    def model() -> nn.Module:
        module = convolution()
        module.lock = threading.Lock()
        return module

    assert_same(*(run(InlinePool(threads=each), model) for each in (1, 2)))


def test_a_run_is_resumed_with_other_threads(tmp_path: Path) -> None:
    pools = iter([InlinePool(threads=3), InlinePool(threads=2)])
    resumed = interrupted(lambda **more: run(next(pools), convolution, **more), tmp_path, lambda sim: sim.round == 2)
    assert_same(resumed, run(InlinePool(threads=1), convolution))


def test_the_setting_changes_no_hash(tmp_path: Path) -> None:
    settings = ("data=digits", "partition=iid", "clients=4", "cohort=2", "rounds=1")
    one, two = (assembled("fedavg", *settings, f"pool.threads={n}", out=tmp_path / str(n)).run() for n in (1, 2))
    assert one.manifest["config_sha256"] == two.manifest["config_sha256"]
    assert_same(one, two)
    with pytest.raises(ConfigError, match="threads=0"):
        InlinePool(threads=0)


# ---- user code -----------------------------------------------------------------------------------


class Watching(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        assert threading.current_thread() is threading.main_thread()
        assert not torch.is_inference_mode_enabled()  # a module may keep a tensor for its training
        return x


def hooked() -> nn.Module:
    module = convolution()
    module[0].register_forward_hook(lambda _, __, output: Watching()(output))
    return module


class OwnRule(fedsim.LocalSGD):
    def direction(self, ctx: fedsim.Context, x: torch.Tensor, batch: Any) -> torch.Tensor:
        return Watching()(ctx.grad(x, batch))


@pytest.mark.parametrize(
    ("model", "rule", "problem", "expected"),
    [
        (lambda: convolution(Watching()), None, {}, set()),
        (hooked, None, {}, set()),
        (linear, OwnRule(), {}, {"forward"}),
        (linear, None, {"loss": lambda outputs, y: functional.cross_entropy(Watching()(outputs), y)}, {"forward"}),
    ],
)
def test_user_code_stays_on_one_thread(model: Any, rule: Any, problem: Any, expected: set[str], helped: Any) -> None:
    run(InlinePool(threads=2), model, FedAvg(rule), problem)
    assert helped == expected


def test_modes_of_torch_see_all_operations() -> None:
    with FlopCounterMode(display=False), one_thread():
        assert Threads(2).usable(2, 0) == 1
    with torch.autocast("cpu"), one_thread():
        assert Threads(2).usable(2, 0) == 1


def test_a_long_run_on_one_thread_names_ray_once(monkeypatch: pytest.MonkeyPatch, caplog: Any) -> None:
    monkeypatch.setattr("fedsim.pool.inline.LONG_SECONDS", 0)
    monkeypatch.setattr("fedsim.pool.inline.WORTHWHILE_GAIN", 1)
    for model, threads, lines in ((hooked, 2, 1), (hooked, 1, 0), (convolution, 2, 0)):
        caplog.clear()
        with caplog.at_level(logging.WARNING, "fedsim"):
            run(InlinePool(threads=threads), model)
        assert [caplog.text.count(each) for each in ("pool=ray", "pool.thread_safe=true", "has a hook")] == [lines] * 3


# ---- cores, memory and signals -------------------------------------------------------------------


@pytest.mark.parametrize(("stated", "expected"), [("", 8), ("3", 3), ("2,4", 2), ("64", 8), ("0", 8), ("many", 8)])
def test_free_cores(stated: str, expected: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.core.process.threads.cores", lambda: 8)
    monkeypatch.setattr("fedsim.core.process.threads._SHARE", [sys.maxsize])
    monkeypatch.setenv("OMP_NUM_THREADS", stated)
    assert free_cores() == expected
    limit_threads(4)
    assert free_cores() == min(expected, 4)


@pytest.mark.parametrize(("members", "processes", "expected"), [(3, 8, [2] * 3), (5, 2, [4] * 5), (9, 16, [0] * 9)])
def test_members_of_a_sweep_share_the_cores(members: int, processes: int, expected: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr("fedsim.sweeps.launcher.cores", lambda: 8)
    launcher, shares = ProcessLauncher(), []

    def start(member: Any, threads: int) -> None:
        launcher._running[member] = member
        shares.append(threads)

    vars(launcher).update(_start=start, _handle_events=launcher._running.popitem, progress=nullcontext(), index=Mock())
    launcher.waiting.extend(Mock(values={"pool": {}}) for _ in range(members))
    launcher.run_members(processes)
    assert shares == expected  # `limit_threads` gives at least one


def test_threads_fit_into_the_free_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.core.process.threads.free_memory", lambda: 5e9)
    with one_thread():
        assert [Threads(8).usable(6, size) for size in (10**6, 10**9, 10**10)] == [6, 3, 1]


def test_tasks_that_do_not_fit_together_are_trained_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    plain = GroupTrainer._make_results

    def in_main_thread_only(*arguments: Any) -> Any:
        if threading.current_thread() is not threading.main_thread():
            raise MemoryError
        return plain(*arguments)

    monkeypatch.setattr(GroupTrainer, "_make_results", in_main_thread_only)
    assert_same(*(run(InlinePool(threads=each), convolution) for each in (1, 2)))


def test_helpers_flush_denormals_like_the_calling_thread() -> None:
    threads, smallest = Threads(2), [torch.tensor(sys.float_info.min, dtype=torch.float64)] * 2
    try:
        for flushes in (False, True, False):
            is_on = torch.set_flush_denormal(flushes) and flushes
            with one_thread():
                assert threads.map([lambda x: (x / 2).view(torch.int64).item() == 0] * 2, smallest) == [is_on] * 2
    finally:
        torch.set_flush_denormal(False)
        threads.close()


def test_ctrl_c_stops_helpers() -> None:
    def endless(_: int) -> None:
        if threading.current_thread() is threading.main_thread():
            os.kill(os.getpid(), signal.SIGINT)
        while True:
            stop_if_cancelled()

    threads, before = Threads(2), signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt), one_thread():
            threads.map([endless] * 2, [0, 1])
    finally:
        signal.signal(signal.SIGINT, before)
    threads.close()


# ---- evaluations by workers ----------------------------------------------------------------------


class Noisy(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x * (1 + 1e-5 * torch.rand(()))  # too little for the check of the module


@pytest.mark.xdist_group("ray")
@pytest.mark.usefixtures("cluster", "no_task_is_short")
@pytest.mark.parametrize(("model", "shares"), [(convolution, 2), (lambda: convolution(Noisy()), 1)])
def test_workers_evaluate_with_the_same_bits(model: Any, shares: int, monkeypatch: pytest.MonkeyPatch) -> None:
    from fedsim.pool.ray import RayPool

    monkeypatch.setattr("fedsim.pool.ray_evaluation.SHORT_EVALUATION_SECONDS", 0.0)
    monkeypatch.setattr("fedsim.problems.evaluating.problem_evaluation.EVALUATED_AT_ONCE", 500)  # as in the workers
    counts = []

    class Counting(RayPool):
        def open(self, *given: Any) -> None:
            super().open(*given)
            while any(each.start_report is not None for each in self._handles):
                self._handle_reports(1.0)

        def _evaluate(self, *given: Any) -> list[Any]:
            counts.append(len(result := super()._evaluate(*given)))
            return result

    x = torch.randn(1500, 1, 8, 8, generator=torch.Generator().manual_seed(0))
    y = x.flatten(1)[:, :3].argmax(1)
    data = fedsim.Dataset(x[:200], y[:200], x[200:], y[200:], 3)
    runs = [
        fedsim.simulate(
            FedAvg(), fedsim.Classification(data, model, metrics=["auc", "macro_f1", last_output]), pool=pool,
            stop=fedsim.Stop(rounds=2), clients=4, cohort=3,
        )
        for pool in (InlinePool(), Counting(2))
    ]  # fmt: skip
    assert_same(*runs)
    assert counts == [shares] * 3


def test_the_log_says_whether_clients_are_trained_in_threads(caplog: Any) -> None:
    plain, hooked = (nn.Sequential(nn.Flatten(), nn.Linear(64, 3)) for _ in range(2))
    hooked.register_forward_hook(lambda *_: None)
    for module, said in ((plain, "; up to 2 threads at once"), (hooked, "; on one thread, because")):
        with caplog.at_level(logging.INFO, "fedsim"):
            run(InlinePool(threads=2), module, rounds=1)
        assert said in caplog.text
