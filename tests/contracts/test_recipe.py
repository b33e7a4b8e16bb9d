"""The named methods equal plain loops with weight decay, clipping, a decaying rate and augmentation together."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import clip_grad_norm_, parameters_to_vector, vector_to_parameters

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data import Dataset, Iid
from fedsim.devices.compute import ConstantCompute
from fedsim.optimizers import ExponentialDecay
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedau import FedAU
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedavg_m import FedAvgMomentum, FedAvgMomentumVR
from fedsim.strategies.fedcompass import FedCompass
from fedsim.strategies.scaffold_m import ScaffoldMomentum, ScaffoldMomentumVR

CLIENTS, ROUNDS, STEPS = 4, 3, 3
LR, FACTOR, DECAY, CLIP, BETA, RHO = 0.3, 0.7, 0.2, 0.4, 0.6, 0.1
RECIPE: dict[str, Any] = {
    "lr": LR, "batch_size": 4, "weight_decay": DECAY, "clip": CLIP, "schedule": ExponentialDecay(FACTOR)
}  # fmt: skip
SGD, SAM = fedsim.LocalSGD(steps=STEPS, **RECIPE), fedsim.SAM(steps=STEPS, rho=RHO, **RECIPE)


def network() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 5), nn.Tanh(), nn.Linear(5, 3))


def problem_with(augment: tuple[str, ...] | None) -> fedsim.Classification:
    torch.manual_seed(0)
    x, y = torch.randn(32, 1, 4, 4), torch.arange(32) % 3
    return fedsim.Classification(Dataset(x, y, x, y, 3, augment=augment), network(), Iid(), validation=0)


class Loop:
    """Runs a strategy, and offers local training in plain PyTorch on the augmented batches of this run."""

    def __init__(self, strategy: fedsim.Strategy) -> None:
        problem, batch_of = problem_with(("crop", "flip")), fedsim.Classification._batch
        seen: dict[int, dict[int, Any]] = defaultdict(dict)

        def noted(self: Any, client: int, batch: Any, seed: int | None = None) -> Any:
            found = batch_of(self, client, batch, seed)
            if seed:  # both gradients of a SAM step must have the same images
                assert torch.equal(seen[client].setdefault(seed, found)[0], found[0])
                assert not torch.equal(found[0], batch_of(self, client, batch)[0])
            return found

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(fedsim.Classification, "_batch", noted)
            self.run = fedsim.simulate(
                strategy, problem, system=fedsim.System(compute=ConstantCompute()), stop=fedsim.Stop(rounds=ROUNDS),
                clients=CLIENTS, cohort=CLIENTS,
            )  # fmt: skip
        problem.prepare(CLIENTS, Randomness(0))
        self.start, self.module = problem.initial(), network()
        self.batches = {client: iter(each.values()) for client, each in seen.items()}

    def gradient(self, x: Tensor, batch: Any, rho: float = 0.0) -> Tensor:
        vector_to_parameters(x.detach(), self.module.parameters())
        loss = cross_entropy(self.module(batch[0]), batch[1])
        g = parameters_to_vector(torch.autograd.grad(loss, list(self.module.parameters())))
        return self.gradient(x + rho * g / g.norm(), batch) if rho else g

    def train(
        self, client: int, start: Tensor, round: int, direction: Callable[[Tensor, Any], Tensor] | None = None,
        decay: float = DECAY, prox: float = 0.0,
    ) -> Tensor:  # fmt: skip
        x = start.clone()
        optimizer = torch.optim.SGD([x], LR * FACTOR**round, weight_decay=decay)
        for _ in range(STEPS):
            x.grad = (direction or self.gradient)(x, next(self.batches[client]))
            clip_grad_norm_([x], CLIP)
            x.grad += prox * (x - start)
            optimizer.step()
        return x

    def assert_ends_at(self, x: Tensor) -> None:
        torch.testing.assert_close(parameters_to_vector(self.run.model.values()), x, rtol=0, atol=1e-5)


@pytest.mark.oracle
@pytest.mark.parametrize("method", [FedAvg, FedAU, AfaCd])
def test_methods_that_average(method: Any) -> None:
    loop = Loop(method(SGD, server_lr=0.8))
    x = loop.start
    for t in range(ROUNDS):
        change = torch.stack([loop.train(i, x, t) - x for i in range(CLIENTS)]).mean(0)
        x = x + 0.8 * change / (LR * STEPS if method is AfaCd else 1)  # its server has the schedule, too
    loop.assert_ends_at(x)


@pytest.mark.oracle
@pytest.mark.parametrize("rho", [0.0, RHO])
@pytest.mark.parametrize("method", [FedAvgMomentum, ScaffoldMomentum])
def test_methods_with_the_momentum_of_the_server(method: Any, rho: float) -> None:
    loop = Loop(method(SAM if rho else SGD, beta=BETA))
    x, g, controls = loop.start, torch.zeros_like(loop.start), torch.zeros(CLIENTS, len(loop.start))

    def direction(y: Tensor, batch: Any) -> Tensor:
        own = loop.gradient(y, batch, rho) + DECAY * y
        means[i] += own / STEPS
        return BETA * (own - controls[i] + controls.mean(0)) + (1 - BETA) * g

    for t in range(ROUNDS):
        means, change = torch.zeros_like(controls), torch.zeros_like(x)
        for i in range(CLIENTS):
            change += (loop.train(i, x, t, direction, decay=0) - x) / CLIENTS
        x, g = x + change, -change / (LR * FACTOR**t * STEPS)
        controls = means if method is ScaffoldMomentum else controls
    loop.assert_ends_at(x)


@pytest.mark.oracle
def test_fedadmm() -> None:
    loop = Loop(FedADMM(SGD, rho=RHO))
    theta, models = loop.start, loop.start.repeat(CLIENTS, 1)
    duals = torch.zeros_like(models)
    for t in range(ROUNDS):
        for i in range(CLIENTS):
            models[i] = loop.train(i, theta, t, lambda y, batch, i=i: loop.gradient(y, batch) + duals[i], prox=RHO)
            duals[i] += RHO * (models[i] - theta)
        theta = (models + duals / RHO).mean(0)
    loop.assert_ends_at(theta)


@pytest.mark.oracle
def test_dfedsam_mgs_on_a_ring() -> None:
    loop = Loop(DFedAvg(SAM, gossip=2))
    models = loop.start.repeat(CLIENTS, 1)
    for t in range(ROUNDS):
        for i in range(CLIENTS):
            models[i] = loop.train(i, models[i], t, lambda y, batch: loop.gradient(y, batch, RHO))
        for _ in range(2):
            models = (models.roll(1, 0) + models + models.roll(-1, 0)) / 3
    loop.assert_ends_at(models.mean(0))


@pytest.mark.oracle
def test_fedcompass() -> None:
    loop = Loop(FedCompass(fedsim.LocalSGD(**RECIPE), min_steps=STEPS, max_steps=STEPS))
    models, events = [loop.start], loop.run.events.query("outcome == 'applied'")
    for version, tasks in events.groupby("applied_version"):
        x = models[-1]
        for task in tasks.itertuples():
            start, t = models[task.version], int((events.arrived <= task.dispatched).sum()) // CLIENTS
            x = x + 0.9 * (1 + version - task.version) ** -0.5 / CLIENTS * (loop.train(task.client, start, t) - start)
        models.append(x)
    assert len(events) == ROUNDS * CLIENTS
    loop.assert_ends_at(models[-1])


class Penalised(fedsim.LocalSGD):
    def client_loss(self, module: nn.Module, batch: Any, client: Any) -> Tensor:
        return client.current.loss + DECAY / 2 * sum(each.square().sum() for each in module.parameters())


@pytest.mark.parametrize("method", [FedAvgMomentum, ScaffoldMomentum, FedAvgMomentumVR, ScaffoldMomentumVR])
def test_weight_decay_is_a_penalty_in_the_loss_also_with_unequal_steps(method: Any) -> None:
    steps, stop = [1, 5, 2, 3], fedsim.Stop(rounds=4)
    decayed, penalised = (
        fedsim.simulate(method(rule, beta=BETA), problem_with(None), stop=stop, clients=CLIENTS, cohort=3).model
        for rule in (fedsim.LocalSGD(steps=steps, weight_decay=DECAY), Penalised(steps=steps))
    )
    torch.testing.assert_close(decayed, penalised)
