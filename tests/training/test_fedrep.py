"""FedRep trains the head and the body in every task, each as if the other were no parameter."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from support.local_steps import Sizes
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import fedsim
from fedsim.core.messages.repeats import shown_texts
from fedsim.local_rules import FedRep
from fedsim.optimizers import MFAC, MKOR, AdaBelief, AdamW, LocalAdagrad, Nesterov, Optimizer
from fedsim.optimizers.base import Memory
from fedsim.pool import InlinePool
from fedsim.problems.sharing import PRIVATE
from fedsim.strategies.fedavg import FedAvg

X, Y = torch.randn(60, 4, generator=torch.Generator().manual_seed(0)).double(), torch.arange(60) % 3


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3)).double()


def vector(module: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(module.parameters()).detach()


def trained(rule: FedRep, clients: int = 1, **more: Any) -> tuple[Tensor, Tensor, tuple[Tensor, Tensor]]:
    """The body and the first client's head after a round, and this client's examples."""
    data, heads = fedsim.Dataset(X, Y, X, Y, 3), {}
    problem = fedsim.Classification(
        data, network(), Sizes(*[60 // clients] * clients), validation=0, client_test=0.1, private="head"
    )
    run = fedsim.simulate(
        FedAvg(rule), problem, stop=fedsim.Stop(rounds=1), clients=clients, cohort=clients,
        observer=lambda sim: heads.update(sim.client_states(PRIVATE)), **more,
    )  # fmt: skip
    return problem.layout.join(run.model), heads[0], problem.examples(0)


@pytest.mark.parametrize(("steps", "share", "of_head"), [(2, 10 / 11, 1), (5, 10 / 11, 4), (3, 0.1, 1), (6, 0.5, 3)])
@pytest.mark.parametrize(
    ("settings", "kind", "arguments"),
    [
        ({"momentum": 0.9}, torch.optim.SGD, {"momentum": 0.9}),
        ({"optimizer": Nesterov()}, torch.optim.SGD, {"momentum": 0.9, "nesterov": True}),
        ({"optimizer": AdamW(weight_decay=0)}, torch.optim.Adam, {}),
        ({"optimizer": LocalAdagrad()}, torch.optim.Adagrad, {}),
    ],
)
def test_each_part_is_trained_as_by_a_new_optimizer_of_torch(
    steps: int, share: float, of_head: int, settings: dict[str, Any], kind: Any, arguments: dict[str, Any]
) -> None:
    body, head, (x, y) = trained(FedRep(0.01, None, steps=steps, private_share=share, weight_decay=0.1, **settings))
    module = network()
    for part, count in ((module[2], of_head), (module[0], steps - of_head)):
        optimizer = kind(part.parameters(), 0.01, weight_decay=0.1, **arguments)
        for _ in range(count):
            module.zero_grad()
            cross_entropy(module(x), y).backward()
            optimizer.step()
    torch.testing.assert_close((body, head), (vector(module[0]), vector(module[2])), rtol=0, atol=1e-12)


@pytest.mark.parametrize("optimizer", [LocalAdagrad(norm=True), MFAC(3, 0.1), AdaBelief()])
def test_frozen_parameters_do_not_enter_norms_and_products(optimizer: Optimizer) -> None:
    rule = FedRep(0.01, None, steps=6, private_share=0.5, weight_decay=0.1, prox=0.5, optimizer=optimizer)
    body, head, (x, y) = trained(rule)
    module = network()
    for part in (module[2], module[0]):
        start = vector(part)[None]
        memory = optimizer.start(start)
        for _ in range(3):
            gradients = torch.autograd.grad(cross_entropy(module(x), y), list(part.parameters()))
            w = vector(part)[None]
            g = nn.utils.parameters_to_vector(gradients) + 0.1 * w + 0.5 * (w - start)
            nn.utils.vector_to_parameters((w - 0.01 * optimizer.direction(g, w, memory))[0], part.parameters())
    torch.testing.assert_close((body, head), (vector(module[0]), vector(module[2])), rtol=0, atol=1e-12)


def test_a_single_step_trains_both_parts() -> None:
    body, head, (x, y) = trained(FedRep(batch_size=None))
    module = network()
    cross_entropy(module(x), y).backward()
    torch.optim.SGD(module.parameters(), 0.1).step()
    torch.testing.assert_close((body, head), (vector(module[0]), vector(module[2])), rtol=0, atol=1e-12)


class FirstGradient(Optimizer):
    """A user's optimizer that creates its state in the first step."""

    def direction(self, gradient: Tensor, x: Tensor, memory: Memory) -> Tensor:
        return gradient + memory.setdefault("first", gradient)


@pytest.mark.parametrize(
    "settings", [{"momentum": 0.9}, *({"optimizer": each} for each in (AdamW(), MKOR(), FirstGradient()))]
)
def test_clients_with_different_steps_get_the_same_bits_in_a_stack(settings: dict[str, Any]) -> None:
    rule = FedRep(0.01, 5, steps=[7, 1, 2, 4], private_share=0.5, weight_decay=0.1, **settings)
    alone, stacked = (trained(copy.deepcopy(rule), 4, pool=InlinePool(group=group))[:2] for group in (1, 4))
    torch.testing.assert_close(alone, stacked, rtol=0, atol=0)


def test_a_share_of_one_warns_that_nothing_is_shared(caplog: pytest.LogCaptureFixture) -> None:
    shown_texts().clear()
    body, _, _ = trained(FedRep(private_share=1))
    assert torch.equal(body, vector(network()[0]))
    assert "local.private_share=1: the shared layers are never trained" in caplog.text
