"""Local rules that train a personal model or private layers for each client."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.client import Context, LocalSGD, PlannedTask, Work
from fedsim.core.checks import MOST_ITERATIONS, check_bool, check_int, check_number
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.tensors.device_copies import moved
from fedsim.optimizers import Optimizer
from fedsim.optimizers.base import Memory


@dataclass
class FedRep(LocalSGD):
    """FedRep: trains a client's private parameters first, and then the shared ones (Collins et al. 2021, 2102.07078).

    The problem must have private parameters, for example by ``problem.private=head``. In the paper, clients make ten
    passes over their data for the head and one for the rest of the model. This corresponds to ``local.epochs=11``.

    Each of the two phases has at least one step, and begins with an empty optimizer state. If a task has a single step,
    this step trains all parameters.

    Args:
        private_share: share of a task's steps that train the private parameters, in [0, 1]. With 0 they are never
            trained, and with 1 only they are.
    """

    private_share: float = 10 / 11

    def __post_init__(self) -> None:
        super().__post_init__()
        self.private_share = check_number("private_share", self.private_share, minimum=0, maximum=1)

    @override
    def check(self, clients: int) -> None:
        super().check(clients)
        if self.private_share == 1:
            warn_once("local.private_share=1: the shared layers are never trained; take a smaller share")

    @property
    @override
    def trains_alone(self) -> bool:
        # A user's optimizer may create its state in the first step. Such state cannot be emptied for some rows only.
        return super().trains_alone or type(self.optimizer).__module__ != Optimizer.__module__

    def _phases(self, steps: NDArray[np.int64]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Return the step before which the private phase ends, and with which the shared one begins, ``[n]`` each."""
        private = np.round(self.private_share * steps).astype(np.int64)
        if self.private_share in (0, 1):
            return private, private
        shared_from = np.minimum(np.maximum(private, 1), steps - 1)
        return np.maximum(shared_from, 1), shared_from

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        private_until, shared_from = self._phases(np.array([task.steps]))
        # A strategy that changes the steps may use the gradient of frozen parameters, as SCAFFOLD's variates do.
        if private_until > shared_from or self.redefines(FedRep, "one_step", "direction", "apply_gradient"):
            return super().planned_work(task)
        examples = self.examples(shared_from, np.array([task.samples])).item()
        head = task._replace(steps=shared_from.item(), examples=examples)
        body = task._replace(steps=task.steps - head.steps, examples=task.examples - head.examples)
        return [
            head.in_steps("private_gradient", task.gradients_per_step),
            body.in_steps("shared_gradient", task.gradients_per_step),
            *super().planned_work(task._replace(gradients_per_step=0)),
        ]

    def _trained(self, ctx: Context) -> Tensor:
        """Return ``[n, d]``: True for the parameters that this step trains."""
        assert ctx.private is not None  # a run without private parameters was rejected
        private_until, shared_from = (_column(each, ctx) for each in self._phases(ctx.steps))
        return torch.where(ctx.private, ctx.step < private_until, ctx.step >= shared_from)

    @override
    def apply_gradient(self, ctx: Context, x: Tensor, g: Tensor, memory: Memory) -> Tensor:
        begins_shared = self._phases(ctx.steps)[1] == ctx.step
        if begins_shared.all():
            memory.clear()
            memory.update(self.optimizer.start(x))
        elif begins_shared.any():
            empty, rows = self.optimizer.start(x), _column(begins_shared, ctx)
            memory.update({name: torch.where(rows, empty.get(name, 0.0), each) for name, each in memory.items()})
        trained = self._trained(ctx)
        return torch.where(trained, super().apply_gradient(ctx, x, torch.where(trained, g, 0.0), memory), x)

    @override
    def _optimizer_direction(self, ctx: Context, x: Tensor, g: Tensor, memory: Memory) -> Tensor:
        # Weight decay and the proximal term have been added for frozen parameters, too, and some optimizers use norms.
        return super()._optimizer_direction(ctx, x, torch.where(self._trained(ctx), g, 0.0), memory)


def _column(values: NDArray[Any], ctx: Context) -> Tensor:
    """Return one value for each client as a tensor ``[n, 1]`` on the device of the training."""
    return moved(torch.from_numpy(values), ctx.lr.device).unsqueeze(1)


def _personal_sgd(rule: LocalSGD, prox: float) -> LocalSGD:
    """Return plain SGD with the settings of ``rule``, for the steps on a personal model.

    Its optimizer begins every task without memory: ``keep_optimizer`` is for the shared model.
    """
    settings = {each.name: getattr(rule, each.name) for each in fields(LocalSGD) if each.init}
    # `epochs` and `steps` have no effect here, because the context determines the number of steps.
    return LocalSGD(**{**settings, "prox": prox, "epochs": 1.0, "steps": None, "keep_optimizer": False})


def _personal_work(rule: LocalSGD, task: PlannedTask) -> list[Work]:
    """Return the work for a personal model: one plain gradient in each step, without a strategy's additions."""
    return LocalSGD.planned_work(rule, task._replace(gradients_per_step=1, extra_gradients=0, directions=1))


def saved_model(ctx: Context, name: str) -> Tensor:
    """Return a copy of the clients' state ``name``, ``[n, d]``. In a client's first task this is the start model."""
    x = ctx.start_copy()
    return x.copy_(ctx.state[name]) if name in ctx.state else x


@dataclass
class PersonalModel(LocalSGD):
    """Base class of the rules that train a personal model, which is the client's state ``"own"``."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.keep_model:
            raise ConfigError(
                "local.keep_model=true: has no effect, this rule keeps a personalized model; leave it out"
            )


@dataclass
class Ditto(PersonalModel):
    """Ditto: a personal model that stays near the shared one (Li et al. 2021, arXiv 2012.04221).

    The client trains the shared model as :class:`LocalSGD` does. It also trains its personal model ``v``, with as many
    steps over the same mini-batches. A step depends on ``w``, the model that the client has downloaded for this task.
    In the client's first task, ``v`` starts at ``w``::

        v <- v - lr (grad f(v) + pull (v - w))

    With ``pull = 0`` each client trains its personal model alone. Clipping, weight decay, momentum and the optimizer
    apply to both models. A step computes two gradients, so it takes twice as long in virtual time.

    Args:
        pull: lambda, the factor of the penalty ``pull / 2 * ||v - w||^2``.
    """

    pull: float = 1.0
    write_only_state = ()  # in contrast to other rules, the next task starts from the personal model

    def __post_init__(self) -> None:
        super().__post_init__()
        self.pull = check_number("pull", self.pull, minimum=0)

    @property
    @override
    def gradients_per_step(self) -> int:
        return 1 + super().gradients_per_step

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        shared = task._replace(gradients_per_step=task.gradients_per_step - 1)
        return [*_personal_work(self, task), *super().planned_work(shared)]

    @override
    def make_steps(self, ctx: Context, x: Tensor) -> Tensor:
        ctx.state["own"] = _personal_sgd(self, prox=self.pull).make_steps(ctx, saved_model(ctx, "own"))
        return super().make_steps(ctx, x)


@dataclass
class PFedMe(PersonalModel):
    """pFedMe: the shared model follows the clients' personal ones (Dinh et al. 2020, arXiv 2006.08848).

    In each step, the client first trains its personal model ``theta`` over one mini-batch, by ``inner_steps`` steps of
    SGD that start at the shared model ``x``. Then ``x`` moves towards ``theta``::

        theta ~ argmin f(theta) + pull / 2 ||theta - x||^2
        g = pull (x - theta);  x <- x - lr g

    ``strategy.server_lr`` is the paper's beta. With ``pull = 0`` the shared model never changes. A step computes
    ``inner_steps`` gradients, so it takes that many times as long in virtual time.

    Args:
        pull: factor of the penalty (lambda in the paper); ``lr * pull`` should be less than 1.
        inner_steps: number of gradient steps towards ``theta`` in each local step.
        inner_lr: learning rate of the inner steps, below ``1 / pull``.
    """

    lr: float = 0.05
    pull: float = 15.0
    inner_steps: int = 5
    inner_lr: float = 0.05

    def __post_init__(self) -> None:
        super().__post_init__()
        self.pull = check_number("pull", self.pull, minimum=0)
        self.inner_steps = check_int("inner_steps", self.inner_steps, minimum=1, maximum=MOST_ITERATIONS)
        self.inner_lr = check_number("inner_lr", self.inner_lr, above=0)

    @property
    @override
    def gradients_per_step(self) -> int:
        return self.inner_steps * super().gradients_per_step

    @override
    def make_steps(self, ctx: Context, x: Tensor) -> Tensor:
        ctx.state["own"] = ctx.start_copy()  # for clients without examples, which make no steps
        return super().make_steps(ctx, x)

    @override
    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        theta = x
        for _ in range(self.inner_steps):
            theta = theta - self.inner_lr * (super().direction(ctx, theta, batch) + self.pull * (theta - x))
        # Clients that have made all their steps keep their theta.
        ctx.state["own"] = ctx.freeze(theta, ctx.state["own"])
        return self.pull * (x - theta)


@dataclass
class APFL(PersonalModel):
    """APFL: the personal model is a mixture of a local and the shared model (Deng et al. 2020, arXiv 2003.13461).

    The client trains the shared model ``w`` as :class:`LocalSGD` does. Before each of these steps, over the same
    mini-batch, it trains its local model ``v`` as a part of the mixture ``u``; in its first task ``v = w``::

        u = share v + (1 - share) w
        v <- v - lr share grad f(u)
        share <- share - lr <v - w, grad f(u)>

    The last line applies only with ``adapt``. Its ``v`` is the one before the step, and the share stays in [0, 1].

    The personal model is ``u`` after the last step. With ``share = 0`` this is the shared model as the client has
    trained it, with ``share = 1`` the local model. Clipping, weight decay, momentum and the optimizer apply to both
    models. A step computes two gradients, so it takes twice as long in virtual time.

    Args:
        share: alpha, the weight of the local model in the mixture, in [0, 1].
        adapt: whether each client adapts its share while it trains.
    """

    share: float = 0.5
    adapt: bool = False

    unmirrored_state = ("local", "share")

    def __post_init__(self) -> None:
        super().__post_init__()
        self.share = check_number("share", self.share, minimum=0, maximum=1)
        self.adapt = check_bool("adapt", self.adapt)

    @property
    @override
    def gradients_per_step(self) -> int:
        return 1 + super().gradients_per_step

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        shared = task._replace(gradients_per_step=task.gradients_per_step - 1)
        return [*_personal_work(self, task), *super().planned_work(shared)]

    @override
    def make_steps(self, ctx: Context, x: Tensor) -> Tensor:
        self.personal_sgd = _personal_sgd(self, prox=0.0)
        self.v = saved_model(ctx, "local")
        self.client_shares = ctx.state.get("share", torch.full_like(self.v[:, :1], self.share))  # [n, 1]
        self.v_memory = self.optimizer.start(self.v)
        x = super().make_steps(ctx, x)
        ctx.state["own"], ctx.state["local"] = self._mixture(x), self.v
        if self.adapt:
            ctx.state["share"] = self.client_shares
        return x

    @override
    def one_step(self, ctx: Context, x: Tensor, batch: Any, memory: Memory) -> Tensor:
        gradient = ctx.grad(self._mixture(x), batch)
        difference = self.v - x
        self.v = self.personal_sgd.apply_gradient(ctx, self.v, self.client_shares * gradient, self.v_memory)
        if self.adapt:
            share_gradient = (difference * gradient).sum(dim=-1, keepdim=True)
            new_shares = (self.client_shares - ctx.lr * share_gradient).clamp(0, 1)
            # Clients that have made all their steps keep their share.
            self.client_shares = ctx.freeze(new_shares, self.client_shares)
        return super().one_step(ctx, x, batch, memory)

    def _mixture(self, x: Tensor) -> Tensor:
        """Return the mixture ``u [n, d]`` of the local models and the shared models ``x [n, d]``."""
        return self.client_shares * self.v + (1 - self.client_shares) * x
