"""`local.drop_last` in every engine, against batches that torch's sampler cuts."""

import copy
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from support import checked
from support.local_steps import SEED, classification
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.utils.data import BatchSampler

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.local_rules import Curriculum
from fedsim.problems.classification import Classification
from fedsim.strategies.fedamd import FedAMD
from fedsim.strategies.fedavg import FedAvg
from fedsim.training import TaskInput
from fedsim.training.engines import ClosedForm, Vmapped
from fedsim.training.native.engine import NativeEngine
from fedsim.training.trainer import GroupTrainer

SIZES = (11, 8, 3)

ENGINES: dict[str, Callable[[Any], list[Any]]] = {
    "one by one": lambda problem: [],
    "torch": lambda problem: [ClosedForm(problem.chain(), "cpu")],
    "vmap": lambda problem: [Vmapped(problem.stackable_module(), "cpu")],
    "kernel": lambda problem: [NativeEngine(problem.chain())],
}


def by_torch(problem: Any, client: int) -> Tensor:
    """The change of the model by two epochs in batches of 4."""
    module, (x, y) = copy.deepcopy(problem.model), problem.examples(client)
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    for epoch in range(2):
        order = Randomness(SEED)("batches", client, 0, epoch).permutation(len(y)).tolist()
        for batch in list(BatchSampler(order, 4, drop_last=True)) or [order]:
            optimizer.zero_grad()
            cross_entropy(module(x[batch]), y[batch]).backward()
            optimizer.step()
    return torch.nn.utils.parameters_to_vector(module.parameters()).detach() - problem.initial()


@pytest.mark.parametrize("engine", ENGINES)
def test_each_engine_leaves_out_the_last_batch(engine: str) -> None:
    made: Any = classification(*SIZES)
    problem = Classification(made.data, made.model.float(), made.partition, validation=0)
    problem.prepare(len(SIZES), Randomness(SEED))
    rule = fedsim.LocalSGD(batch_size=4, epochs=2, drop_last=True)
    tasks = [
        TaskInput(
            id=client, client=client, earlier_tasks=0, job="train", steps=steps, start=problem.initial(), message={},
            state={}, lr=0.1,
        )
        for client, steps in enumerate(rule.local_steps(np.arange(3), problem.samples).tolist())
    ]  # fmt: skip
    results = GroupTrainer(problem, {"train": rule}, Randomness(SEED), "cpu", ENGINES[engine](problem)).train(tasks)
    for client, result in enumerate(results):
        torch.testing.assert_close(checked(result).payload["delta"], by_torch(problem, client), rtol=0, atol=1e-6)


def test_the_clock_counts_whole_batches_and_small_clients_are_announced(caplog: pytest.LogCaptureFixture) -> None:
    strategy = FedAvg(fedsim.LocalSGD(batch_size=4, epochs=2, drop_last=True))
    run = fedsim.simulate(strategy, classification(*SIZES), stop=fedsim.Stop(rounds=1), clients=3, cohort=3)
    events = run.events[:3].sort_values("client")
    assert (events["steps"].tolist(), events["samples"].tolist()) == ([4, 4, 2], [16, 16, 6])
    assert "clients with fewer than 4 examples (ids: 2) train on one smaller batch" in caplog.text


def test_a_curriculum_trains_the_whole_batches_that_it_counts() -> None:
    class Noted(Classification):
        def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
            assert batch is not None
            sizes.append(len(batch))
            return super().gradient(x, client, batch, seed)

    made, sizes = classification(23), list[int]()
    problem = Noted(made.data, made.model, made.partition, validation=0)
    strategy = FedAvg(Curriculum(batch_size=4, epochs=3, drop_last=True))
    run = fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=1), clients=1, cohort=1)
    assert set(sizes) == {4}
    assert (run.events["steps"][0], run.events["samples"][0]) == (15, 60)


def test_the_full_gradients_of_fedamd_have_all_examples() -> None:
    strategy = FedAMD(fedsim.LocalSGD(batch_size=4, drop_last=True))
    run = fedsim.simulate(strategy, classification(*SIZES), stop=fedsim.Stop(rounds=1), clients=3, cohort=3)
    assert tuple(run.events[:3].sort_values("client")["samples"]) == SIZES
