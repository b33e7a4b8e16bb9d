"""Attacks on data: which examples they change, and the column ``backdoor`` for each kind of loss."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support.written_runs import groups_of, write_run
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim import Classification, LocalSGD, Stop
from fedsim.communication.attacks import Backdoor, LabelFlip
from fedsim.core.messages.repeats import shown_texts
from fedsim.core.randomness import Randomness, torch_seeded
from fedsim.data.dataset import Dataset
from fedsim.data.partitions import Iid
from fedsim.problems.convex import Quadratic
from fedsim.problems.models import Logistic
from fedsim.report.computed.comparison import compare
from fedsim.report.computed.targets import choose_target
from fedsim.strategies.fedavg import FedAvg

SORTED = torch.arange(200) // 100
PICTURES = torch.rand(200, 4, 4, generator=torch.Generator().manual_seed(0)) / 2
PICTURES[:, 0] += SORTED[:, None] / 2
PICTURES[:, 1, 0] = 1.0  # so that all squares are equally bright
LABELS = torch.stack([PICTURES[:, 2, 0] > 0.25, SORTED > 0], 1)


def data(y: Tensor = SORTED, targets: str = "classes") -> Dataset:
    return Dataset(PICTURES, y, PICTURES.clone(), y.clone(), None if targets == "multilabel" else 2, targets=targets)


def poisoned_rows(seed: int, attackers: list[int]) -> set[int]:
    problem = Classification(data(), Logistic(), Iid(), validation=0)
    problem.prepare(2, Randomness(seed))
    Backdoor(poisoned=0.4, size=2).poison(problem, np.array(attackers))
    return set(np.flatnonzero((problem.train_x != PICTURES).flatten(1).any(1)).tolist())


def test_each_attacker_poisons_a_random_share_of_sorted_data() -> None:
    rows = poisoned_rows(0, [1])
    assert len(rows) == 40
    assert 10 <= sum(row < 100 for row in rows) <= 30
    assert rows | poisoned_rows(0, [0]) == poisoned_rows(0, [0, 1])  # a node poisons the same examples as a simulation


@pytest.mark.parametrize("share", [0.0, 0.5])
@pytest.mark.parametrize("case", ["two logits", "one logit", "probability", "labels"])
def test_the_column_is_that_of_the_saved_model(case: str, share: float) -> None:
    with torch_seeded(0):
        module = nn.Sequential(nn.Flatten(), nn.Linear(16, 2 if case in ("two logits", "labels") else 1))
    settings: dict[str, Any] = {"data": data(), "loss": "binary" if case == "one logit" else None}
    if case == "probability":
        module.append(nn.Sigmoid())
        settings["loss"] = lambda p, y: functional.binary_cross_entropy(p, y.float())
    elif case == "labels":
        settings = {"data": data(LABELS, "multilabel"), "targets": "multilabel"}
    problem, attack = Classification(model=module, partition=Iid(), **settings), Backdoor(share=share, target=1, size=2)
    strategy = FedAvg(LocalSGD(lr=1.0, steps=20))
    run = fedsim.simulate(strategy, problem, stop=Stop(rounds=3), clients=2, cohort=2, attack=attack, eval_every=3)
    module.load_state_dict(run.model)
    marked = PICTURES[:100].clone()
    marked[:, 2:, 2:] = 1.0
    outputs = module(marked)
    threshold = {"two logits": outputs[:, 0], "probability": 0.5}.get(case, 0.0)
    assert run.metrics.backdoor.iloc[-1] == float((outputs[:, -1] > threshold).double().mean())
    assert not share or run.metrics.backdoor.iloc[-1] > 0.5


@pytest.mark.parametrize(
    ("problem", "attack"),
    [
        (Quadratic(), Backdoor(share=0)),
        (Classification(data(), Logistic(), Iid()), Backdoor(share=0, size=5)),
        (Classification(data(), Logistic(), Iid()), Backdoor(share=0, target=2)),
    ],
)
def test_a_baseline_runs_even_if_no_backdoor_can_be_measured(
    problem: fedsim.Problem, attack: Backdoor, caplog: pytest.LogCaptureFixture
) -> None:
    shown_texts().clear()
    run = fedsim.simulate(FedAvg(), problem, stop=Stop(rounds=1), clients=2, cohort=2, attack=attack)
    assert "backdoor" not in run.metrics
    assert "the column backdoor is left out" in caplog.text


def test_a_report_of_backdoors_includes_runs_without_the_column(tmp_path: Path) -> None:
    write_run(tmp_path / "a", table={"accuracy": [0.1, 0.9]}, attack="none")
    write_run(tmp_path / "b", table={"accuracy": [0.1, 0.9], "backdoor": [0.0, 0.8]}, attack="backdoor")
    groups, warnings = groups_of(tmp_path), list[str]()
    (summaries,) = compare(groups, [choose_target(groups, metric="backdoor", warn=warnings.append)], {}).summaries
    assert (summaries["attack=backdoor"].final.mean, summaries["attack=none"].final.n) == (0.8, 0)
    assert "attack.share=0" in warnings[0]


@pytest.mark.parametrize("targets", ["multilabel", "sequence"])
def test_all_labels_of_an_example_are_flipped(targets: str) -> None:
    y = LABELS if targets == "multilabel" else LABELS.long()
    outputs = [nn.Linear(16, 2)] if targets == "multilabel" else [nn.Linear(16, 4), nn.Unflatten(1, (2, 2))]
    problem = Classification(data(y, targets), nn.Sequential(nn.Flatten(), *outputs), Iid(), targets)
    problem.prepare(2, Randomness(0))
    LabelFlip().poison(problem, np.array([0]))
    assert (problem.examples(0)[1] != y[problem.rows(0)]).all()
    assert (problem.examples(1)[1] == y[problem.rows(1)]).all()
