"""LoRA: its gradients against adapters in a torch module, its merges against plain sums, and what travels."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from support import hashes, interrupted
from support.every_strategy import run
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data import Iid
from fedsim.optimizers import AdamW
from fedsim.problems.models import Transformer
from fedsim.strategies.lora import LoRA

MERGES = {"fedit": "naive", "ffa_lora": "frozen_a", "flora": "stacked", "fedex_lora": "exact"}
EXACT = ("frozen_a", "stacked", "exact")


def net() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 4, bias=False), nn.Tanh(), nn.Linear(4, 3)).double()


def problem(clients: int = 1) -> fedsim.Problem:
    generator = torch.Generator().manual_seed(1)
    x, y = torch.randn(24, 6, generator=generator, dtype=torch.float64), torch.arange(24) % 3
    made = fedsim.Classification(fedsim.Dataset(x, y, x, y, 3), net(), Iid(), validation=0)
    made.prepare(clients, Randomness(0))
    return made


def prepared(merge: str, rank: int = 2, **more: Any) -> tuple[LoRA, Any]:
    """A strategy after its start, and what it needs of a federation."""
    strategy, made = LoRA(merge=merge, rank=rank, alpha=3.0, **more), problem()
    strategy.rule.prepare(made)
    fed = SimpleNamespace(model=made.initial(), clients=9, layout=made.layout)
    strategy.start(fed)
    return strategy, fed


def weights(layout: fedsim.Layout, model: Tensor) -> list[np.ndarray]:
    return [each.numpy() for each in layout.split(model).values() if each.ndim == 2]


def sent(strategy: LoRA, updates: Sequence[Tensor], samples: Sequence[int]) -> list[fedsim.Reply]:
    size = strategy.rule.sent_numbers
    return [
        fedsim.Reply(fedsim.Task(i, i, "train", None, 0, 1, 0.0), 1.0, n, {"adapters": each[:size]})
        for i, (each, n) in enumerate(zip(updates, samples, strict=True))
    ]


@pytest.mark.parametrize("merge", MERGES.values())
def test_merges_are_the_sums_that_the_papers_write(merge: str) -> None:
    strategy, fed = prepared(merge)
    frozen = weights(fed.layout, fed.model)
    samples, s, generator = [1, 2, 5], 1.5, torch.Generator().manual_seed(0)
    for _ in range(3):
        updates = [torch.randn(len(strategy.adapters), dtype=torch.float64, generator=generator) for _ in samples]
        if merge == "frozen_a":
            updates = [strategy.rule.with_frozen_a(each[: strategy.rule.sent_numbers]) for each in updates]
        factors = [[(b.numpy(), a.numpy()) for b, a in strategy.rule.factors(each)] for each in updates]
        fed.model = strategy.aggregate(fed, sent(strategy, updates, samples))
        for layer, found in enumerate(weights(fed.layout, fed.model)):
            p = np.array(samples) / 8
            ideal = sum(w * each[layer][0] @ each[layer][1] for w, each in zip(p, factors, strict=True))
            b, a = (sum(w * each[layer][side] for w, each in zip(p, factors, strict=True)) for side in (0, 1))
            wanted = frozen[layer] + s * (b @ a if merge == "naive" else ideal)
            assert np.abs(found - wanted).max() < 1e-12
            if merge == "stacked":
                frozen[layer] = frozen[layer] + s * ideal
            elif merge == "exact":
                frozen[layer] = frozen[layer] + s * (ideal - b @ a)


def test_all_merges_of_one_client_are_equal() -> None:
    strategy, _ = prepared("frozen_a")
    update = strategy.adapters.clone()
    update[: strategy.rule.sent_numbers].normal_()
    models = []
    for merge in MERGES.values():
        strategy, fed = prepared(merge)
        models.append(strategy.aggregate(fed, sent(strategy, [update], [4])))
        assert (models[-1] - fed.model).abs().max() > 0.1
        assert (models[-1] - models[0]).abs().max() < 1e-14


class Adapted(nn.Module):
    """A linear layer W + s B A, as papers write it."""

    def __init__(self, layer: nn.Linear, b: Tensor, a: Tensor, s: float, trains_a: bool) -> None:
        super().__init__()
        self.layer, self.s = layer.requires_grad_(False), s
        self.b, self.a = nn.Parameter(b.clone()), nn.Parameter(a.clone(), requires_grad=trains_a)

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x) + self.s * x @ self.a.T @ self.b.T


@pytest.mark.parametrize("merge", ["naive", "frozen_a", "exact"])
def test_local_steps_are_those_of_adapters_in_a_module(merge: str) -> None:
    local = fedsim.LocalSGD(lr=0.01, batch_size=None, steps=4, clip=0.5, optimizer=AdamW(weight_decay=0.1))
    strategy, _ = prepared(merge, local=local)
    module, made = net(), problem()
    layers = [at for at, each in enumerate(module) if isinstance(each, nn.Linear)]
    for at, (b, a) in zip(layers, strategy.rule.factors(strategy.adapters), strict=True):
        module[at] = Adapted(module[at], b, a, 1.5, merge != "frozen_a")
    trained = [each for each in module.parameters() if each.requires_grad]
    for _ in range(3):  # rounds, in each of which Adam begins anew
        optimizer = torch.optim.AdamW(trained, lr=0.01, weight_decay=0.1)
        for _ in range(4):
            optimizer.zero_grad()
            functional.cross_entropy(module(made.train_x), made.train_y).backward()
            nn.utils.clip_grad_norm_(trained, 0.5)
            optimizer.step()
    done = fedsim.simulate(LoRA(local, merge, 2, 3.0), problem(), stop=fedsim.Stop(rounds=3), clients=1, cohort=1)
    for at in layers:
        wanted = module[at].layer.weight + 1.5 * module[at].b @ module[at].a
        assert (done.model[f"{at}.weight"] - wanted).abs().max() < 1e-8  # clip_grad_norm_ adds 1e-6 to the norm
        assert (done.model[f"{at}.weight"] - module[at].layer.weight).abs().max() > 1e-3


@pytest.mark.parametrize("name", MERGES)
def test_adapters_travel_as_the_table_says(name: str) -> None:
    clients, s, r = 6, 3, 2
    model = Transformer(8, layers=1, heads=2)
    x, y = torch.randint(5, (60, 4)), torch.arange(60) % 5
    made = fedsim.Classification(fedsim.Dataset(x, y, x, y, 5), model, Iid(), validation=0)
    local = fedsim.LocalSGD(steps=1)
    done = fedsim.simulate(LoRA(local, MERGES[name], r), made, stop=fedsim.Stop(rounds=6), clients=clients, cohort=s)
    layers = np.array([(24, 8), (8, 8), (32, 8), (8, 32)])  # out, in
    n = r * layers.sum(1)
    assert n.sum() == 16 * r * 8
    up = r * layers[:, 0].sum() if name == "ffa_lora" else n.sum()
    down = 0 if name == "flora" else up
    factors = {"flora": s, "fedex_lora": s - 1}.get(name, 0)
    knows: dict[int, int] = {}
    for task in done.events[done.events.outcome == "applied"].itertuples():
        missed = task.version - knows.get(task.client, 0)
        knows[task.client] = task.version
        assert task.up_bytes == 4 * up
        assert task.down_bytes == 4 * (down + np.minimum(missed * factors * n, layers.prod(1)).sum())


@pytest.mark.parametrize("name", ["fedex_lora", "fedit", "ffa_lora", "flora"])
def test_adapters_learn_with_other_rules_and_resume_to_the_same_bits(name: str, tmp_path: Any) -> None:
    small = ["model.hidden=16", "clients=8", "cohort=4", "rounds=12", "eval_every=12", "local.steps=10", "local=sam"]
    more = ["optimizer=adamw", "local.lr=0.01", "local.keep_model=true", "round.partial_work=0.2"]

    def once(out: Any, **settings: Any) -> fedsim.Run:
        return run(name, *small, *more, out=out, **settings)

    done = once(tmp_path / "whole")
    assert done.metrics.accuracy.iloc[-1] > 0.4
    assert hashes(interrupted(once, tmp_path / "parts", lambda sim: sim.round == 6)) == hashes(done)


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        (["problem=quadratic"], "strategy: LoRA needs a torch model with linear layers, such as model=transformer"),
        (["local=prox"], "local.prox=0.01: must be 0, clients train low-rank adapters"),
        (["optimizer=mkor"], "local.optimizer=MKOR: cannot train low-rank adapters"),
        (
            ["optimizer=adam", "local.keep_optimizer=true"],
            "local.keep_optimizer=true: must be false, clients begin new",
        ),
        (["server=adam"], "server=adam: "),
        (["strategy.rank=1000000000000"], "strategy.rank=1000000000000: must be a whole number from 1 to 10000"),
        (["compression=topk"], "compression: must be none, clients of LoRA encode their updates themselves"),
        (["local=ditto", "problem.client_test=0.2"], "local"),
        (["model.batch_norm=true"], "problem: LowRankSteps sends no vector like the model's"),
        (["model.batch_norm=true", "problem.buffers=local", "problem.client_test=0.2"], "problem: LowRankSteps sends"),
    ],
)
def test_what_does_not_fit_adapters_is_rejected(settings: list[str], line: str, tmp_path: Any) -> None:
    with pytest.raises(fedsim.ConfigError) as error:
        run("flora", *settings, "clients=4", "cohort=2", "rounds=1", out=tmp_path / "run")
    assert str(error.value).startswith(line), error.value
    assert not (tmp_path / "run").exists()
