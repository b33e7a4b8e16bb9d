"""What steps and tasks cost on a GPU, counted on the stand-in: waits, copies and operations."""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from support import checked
from support.every_strategy import run
from support.graph_problems import mean_of_labelled
from support.second_device import DEVICE, Traffic, second_device
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.core.tensors.device_copies import Uploads
from fedsim.core.tensors.gpu import GpuFlags
from fedsim.data.partitions import Iid
from fedsim.pool.transport import pack, unpack
from fedsim.strategies.scaffold import ScaffoldSteps
from fedsim.training import TaskInput, TaskResult
from fedsim.training.backend import trainer_for

SOURCE = torch.Generator().manual_seed(0)
IMAGES, NUMBERS = torch.randn(24, 3, 8, 8, generator=SOURCE), torch.rand(24, generator=SOURCE)
CLASSES, MASKS, TOKENS = (torch.randint(3, (24, *shape), generator=SOURCE) for shape in ((), (8, 8), (5,)))
GAPS = TOKENS.clone()  # batches have all, some or none of their labels
GAPS[::5, 3:] = GAPS[::3] = -100
SURVIVAL = torch.stack([NUMBERS, CLASSES > 0], dim=1)
WEIGHTS, AUGMENT = [1, 2.5, 3], ["crop", "flip"]


def cnn(middle: nn.Module | None = None, outputs: int = 3) -> nn.Module:
    return nn.Sequential(nn.Conv2d(3, 4, 3), middle or nn.GroupNorm(2, 4), nn.Flatten(), nn.Linear(144, outputs))


class Causal(nn.Embedding):
    def forward(self, x: Tensor, labels: Tensor) -> Any:
        logits = super().forward(x)
        return {"logits": logits, "loss": functional.cross_entropy(logits[:, :-1].mT, labels[:, 1:])}


def problem_of(
    model: nn.Module, x: Tensor = IMAGES, y: Tensor = CLASSES, targets: str = "classes", augment: Any = None,
    lazy: bool = False, **settings: Any,
) -> fedsim.Problem:  # fmt: skip
    if lazy:
        pairs = list(zip(x, y, strict=True))
        data = fedsim.Dataset.from_examples(pairs[:20], pairs[20:], targets=targets)
    else:
        data = fedsim.Dataset.from_arrays(x, y, targets=targets, augment=augment)
    kind = fedsim.Regression if y.is_floating_point() else fedsim.Classification
    problem = kind(data, model, Iid(), targets, validation=0, **settings)
    problem.prepare(3, Randomness(0))
    return problem


def tagging(**settings: Any) -> fedsim.Problem:
    return problem_of(nn.Embedding(3, 3), TOKENS, GAPS, "sequence", **settings)


PROBLEMS: dict[str, Callable[[], fedsim.Problem]] = {
    "chain": lambda: problem_of(nn.Sequential(nn.Flatten(), nn.Linear(192, 3))),
    "GroupNorm": lambda: problem_of(cnn()),
    "private head": lambda: problem_of(cnn(outputs=3).append(nn.Linear(3, 3)), private="head", client_test=0.2),
    "weighted examples": lambda: problem_of(cnn(), loss="weighted_cross_entropy", class_weights=WEIGHTS),
    "balanced classes": lambda: problem_of(cnn(), class_weights="balanced"),
    "several labels": lambda: problem_of(cnn(), y=TOKENS[:, :3] > 0, targets="multilabel"),
    "numbers": lambda: problem_of(cnn(outputs=1), y=NUMBERS, targets="numbers"),
    "hazard": lambda: problem_of(cnn(outputs=2), y=SURVIVAL, targets="survival", loss="discrete_hazard", intervals=2),
    "augmentation": lambda: problem_of(cnn(nn.ReLU()), augment=AUGMENT),
    "BatchNorm": lambda: problem_of(cnn(nn.BatchNorm2d(4))),
    "class weights": lambda: problem_of(cnn(), class_weights=WEIGHTS, micro_batch=1),
    "numbers in parts": lambda: problem_of(cnn(outputs=1), y=NUMBERS, targets="numbers", micro_batch=1),
    "pixels": lambda: problem_of(nn.Conv2d(3, 3, 1), y=MASKS, targets="sequence"),
    "cropped pixels": lambda: problem_of(nn.Conv2d(3, 3, 1), y=MASKS, targets="sequence", augment=AUGMENT),
    "tokens": tagging,
    "lazy tokens": lambda: tagging(lazy=True),
    "tokens with an own loss": lambda: tagging(loss=mean_of_labelled),
    "next tokens": lambda: problem_of(Causal(3, 3), TOKENS, TOKENS, "sequence", loss="cross_entropy"),
}


def tasks_of(problem: fedsim.Problem, steps: int) -> list[TaskInput]:
    start = problem.initial()
    return [TaskInput(client, client, 0, "train", start, {}, {}, 0.01, steps) for client in range(3)]


def assert_agree(found: list[TaskResult], expected: list[TaskResult]) -> None:
    for one, other in zip(map(checked, found), expected, strict=True):
        torch.testing.assert_close((one.payload, one.state), (other.payload, other.state), rtol=0, atol=1e-5)
        assert one.loss == pytest.approx(other.loss, abs=1e-5)


# ---- steps -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("graphs", [False, True])
@pytest.mark.parametrize("name", PROBLEMS)
def test_more_steps_add_no_waits(name: str, graphs: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.training.lanes.lanes.MISSES", 1)
    monkeypatch.setattr("fedsim.core.tensors.step_losses._STEPS_AT_ONCE", 2)
    monkeypatch.setattr("fedsim.training.batches.EXAMPLES_AT_ONCE", 1)
    problem, jobs, waits = PROBLEMS[name](), {"train": fedsim.LocalSGD(batch_size=2, clip=1, momentum=0.5)}, []
    expected = trainer_for(problem, jobs, Randomness(0)).train(tasks_of(problem, 5)[:2])
    with second_device():
        trainer = trainer_for(problem, jobs, Randomness(0), DEVICE, flags=GpuFlags(graphs=graphs))
        for steps in (15, 1, 5):  # the first tasks include trials, and check the first replays, also of short batches
            with Traffic() as traffic:
                found = trainer.train(tasks_of(problem, steps)[:2])
            waits.append(traffic.waits)
    has_graphs = graphs and name != "chain" and not problem.micro_batch
    assert (trainer.how_trained == "in stacks, by CUDA graphs") == has_graphs
    assert waits[2] == waits[1]
    assert_agree(found, expected)


METHODS = [
    *("fedamd", "fedhyper_cl", "scaffold_m", "fedadmm", "moon", "fedlc"),
    *(f"fedavg optimizer={name}" for name in ("adam", "mfac", "mkor")),
    *(f"fedavg local={name}" for name in ("adversarial", "sam", "ditto")),
    "fedavg local=fedrep problem.private=head problem.client_test=0.2",
]


@pytest.mark.parametrize("method", METHODS)
def test_the_steps_of_a_method_do_not_wait(method: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(
        "fedsim.pool.inline.trainer_for", lambda *given, **named: trainer_for(*given, **named | {"device": DEVICE})
    )

    def waits(steps: int) -> Counter[str]:
        small = "data=digits model.hidden=4 partition=iid clients=2 cohort=2 rounds=2 eval_every=0 pool.threads=1"
        words = f"{method} {small} local.steps={steps} local.batch_size={800 // steps}".split()
        with second_device(), Traffic() as traffic:
            run(*words, out=tmp_path / str(steps))
        assert traffic.sizes["down"]
        return traffic.waits

    assert waits(4) == waits(2)


class Reversing(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        if x.requires_grad:
            x.register_hook(torch.neg)
        return x


def test_a_stack_has_fused_backward_passes_and_calls_hooks() -> None:
    problem, jobs = problem_of(cnn().insert(2, Reversing())), {"train": fedsim.LocalSGD(batch_size=2)}
    expected = trainer_for(problem, jobs, Randomness(0)).train(tasks_of(problem, 2))
    with second_device() as calls:
        trainer = trainer_for(problem, jobs, Randomness(0), DEVICE)
        trainer.train(tasks_of(problem, 1))
        calls.clear()
        found = trainer.train(tasks_of(problem, 2))
    assert trainer.how_trained.startswith("in stacks, by vmap")
    assert calls["native_group_norm_backward", True] == 2  # one in each step, for all clients
    assert_agree(found, expected)


# ---- tasks -------------------------------------------------------------------------------------------


class Overwriting(ScaffoldSteps):
    def finish(self, ctx: fedsim.Context, x: Tensor) -> dict[str, Tensor]:
        payload = super().finish(ctx, x)
        for each in (x, ctx.start, ctx.message["control"]):
            each.zero_()
        return payload


@pytest.mark.parametrize("way", ["together", "alone", "sent to a worker"])
@pytest.mark.parametrize("name", ["chain", "private head", "augmentation", "BatchNorm"])
def test_tasks_copy_only_their_inputs_and_results(name: str, way: str) -> None:
    problem, jobs = PROBLEMS[name](), {"train": Overwriting(batch_size=2)}
    size, tasks = problem.layout.size, tasks_of(problem, 1)
    message = {"control": torch.full((size,), 0.1)}
    for task in tasks:
        task.message, task.state = message, {"control": torch.full((size,), task.client / 10)}
    expected = trainer_for(problem, jobs, Randomness(0)).train(tasks)
    groups = {"together": [tasks], "alone": [[each] for each in tasks], "sent to a worker": [unpack(pack(tasks))]}[way]
    with second_device():
        trainer = trainer_for(problem, jobs, Randomness(0), DEVICE, flags=GpuFlags(graphs=True))
        trainer.train(unpack(pack(tasks[:1])))  # the trials
        with Traffic() as traffic:
            found = [result for group in groups for result in trainer.train(group)]
    vectors = {kind: sum(round(each / size) for each in sizes) for kind, sizes in traffic.sizes.items()}
    messages = 3 if way == "alone" else 1
    assert vectors == {"up": 1 + messages + 3, "down": 3 * 3, "host": 0}
    assert all(result.finite for result in found)
    assert_agree(found, expected)


def test_an_upload_is_never_stale() -> None:
    with second_device():
        upload, model = Uploads(DEVICE), torch.zeros(2)
        model[0] = upload(model).sum().item() + 1
        assert upload(model).tolist() == [1, 0]
        upload(model).zero_()
        assert upload(model).tolist() == [1, 0]
        assert [upload(torch.tensor(number)).item() for number in range(5)] == [0, 1, 2, 3, 4]  # ids are reused
        with torch.inference_mode():
            model = torch.zeros(2)
            upload(model)
            assert upload(model.add_(1)).tolist() == [1, 1]


@pytest.mark.parametrize(("budget", "kept"), [(1, [False, False, True]), (16, [False, True, True])])
def test_uploads_keep_few_models_and_none_that_is_gone(
    budget: int, kept: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedsim.core.tensors.device_copies.KEPT_BYTES", budget)
    upload, models = Uploads(DEVICE), [torch.zeros(2) for _ in range(3)]
    copies = [weakref.ref(upload(model)) for model in models]
    assert [each() is not None for each in copies] == kept
    models.clear()
    assert all(each() is None for each in copies)
