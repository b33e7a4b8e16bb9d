"""Small runs in which all threads get work."""

from __future__ import annotations

import threading
from typing import Any

import pytest
import torch

import fedsim
from fedsim.core.process.threads import Threads
from fedsim.data.partitions import Dirichlet
from fedsim.pool import Pool
from fedsim.strategies.fedavg import FedAvg
from support import hashes


def all_threads_work(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """No work is too small for threads, and helpers always get some. The result gets ``train`` and ``forward``."""
    monkeypatch.setattr("fedsim.training.threads.STACK_MULTIPLICATIONS", 1)
    monkeypatch.setattr("fedsim.training.threads.LAYER_MULTIPLICATIONS", 1)
    monkeypatch.setattr("fedsim.problems.evaluating.evaluator.THREAD_MULTIPLICATIONS", 1)
    monkeypatch.setattr("fedsim.problems.evaluating.in_copies.THREAD_MULTIPLICATIONS", 1)
    monkeypatch.setattr("fedsim.problems.evaluating.problem_evaluation.EVALUATED_AT_ONCE", 16)
    monkeypatch.setattr("fedsim.problems.evaluating.evaluation_batches.READ_AT_ONCE", 3)
    names, plain = set(), Threads.map

    def with_all_threads(threads: Threads, functions: list[Any], items: list[Any], **more: Any) -> list[Any]:
        barrier, arrived = threading.Barrier(min(len(functions), len(items))), set()

        def waiting(function: Any) -> Any:
            def call(item: Any) -> Any:
                if threading.get_ident() not in arrived:
                    arrived.add(threading.get_ident())
                    barrier.wait(60)
                if threading.current_thread() is not threading.main_thread():
                    names.add("train" if isinstance(item, list) else "forward")
                return function(item)

            return call

        return plain(threads, list(map(waiting, functions)), items, **more)

    monkeypatch.setattr(Threads, "map", with_all_threads)
    return names


def run(
    pool: Pool, model: Any, strategy: Any = None, problem: dict[str, Any] | None = None, rounds: int = 3, **more: Any
) -> fedsim.Run:
    x = torch.randn(200, 1, 8, 8, generator=torch.Generator().manual_seed(0))
    y = x.flatten(1)[:, :3].argmax(1)
    data = fedsim.Dataset(x[:150], y[:150], x[150:], y[150:], 3)
    return fedsim.simulate(
        strategy or FedAvg(), fedsim.Classification(data, model, Dirichlet(1.0), **problem or {}), pool=pool,
        stop=fedsim.Stop(rounds=rounds), clients=6, cohort=5, **more,
    )  # fmt: skip


def assert_same(one: fedsim.Run, other: fedsim.Run) -> None:
    assert hashes(one) == hashes(other)
    assert one.metrics.equals(other.metrics)
