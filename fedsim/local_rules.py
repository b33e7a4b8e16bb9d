"""Local rules that differ from plain SGD.

A *local rule* is what a client computes in one task. Each rule here derives from :class:`~fedsim.client.LocalSGD` and
replaces a part of its loop: ``make_steps`` makes all local steps of a task, ``one_step`` makes one of them, and
``direction`` computes the gradient that a step follows. Rules compute with stacks: row ``i`` of a tensor ``[n, ...]``
belongs to the ``i``-th client.

:class:`Ditto`, :class:`PFedMe` and :class:`APFL` train a **personal model** for each client in addition to the shared
one. The personal model is the client's state ``"own"``. It is never sent. Evaluations test it on the held-out examples
of its client, and report the metrics as columns ``own_...``. :class:`FedRep` is for models with private layers
(``problem.private``), which are never sent either.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.client import Context, LocalSGD
from fedsim.core.checks import (
    ConfigError,
    check_bool,
    check_choice,
    check_int,
    check_number,
    check_optional_number,
    warn_once,
)
from fedsim.core.vectors import Layout
from fedsim.optimizers import Memory, Optimizer

InputGradient = Callable[[Tensor, Tensor], Tensor]
"""A function that returns the gradient of the loss with respect to examples ``[n, ...]``, given these examples and
their targets."""


@dataclass
class SAM(LocalSGD):
    """Sharpness-aware minimisation: follows the gradient at a nearby point with a higher loss.

    One step uphill from ``x`` leads to this point, ``x + s``. The step of :class:`LocalSGD` then starts at ``x`` and
    follows the gradient ``g`` at ``x + s``, over the same mini-batch::

        s = rho * grad(x) / ||grad(x)||                (one norm over all parameters)
        g = grad(x + s)

    A step computes two gradients, so it takes twice as long in virtual time. With ``rho = 0`` the rule is plain SGD.

    Source: Foret et al. 2021 (arXiv 2010.01412), whose ``rho`` is the default. FedAvg with this rule is FedSAM
    (arXiv 2206.02618).

    Args:
        rho: length of the step uphill.
    """

    rho: float = 0.05

    def __post_init__(self) -> None:
        super().__post_init__()
        self.rho = check_number("rho", self.rho, minimum=0)

    @property
    @override
    def gradients_per_step(self) -> int:
        return (2 if self.rho else 1) * super().gradients_per_step

    @override
    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        gradient = super().direction(ctx, x, batch)
        if not self.rho:
            return gradient
        # The norm of a tiny gradient is 0, because its squares are. Dividing by less than 1e-12 could make a huge step.
        norm = gradient.norm(dim=-1, keepdim=True).clamp_min(1e-12)
        return super().direction(ctx, x + self.rho * (gradient / norm), batch)


class Ascent:
    """Projected gradient ascent: changes examples so that the loss rises (Madry et al. 2018, arXiv 1706.06083).

    A step is ``x' <- x' + step_size * sign(gradient of the loss with respect to x')``. After it, every value (pixel) is
    clipped to within ``radius`` of its original, and to the range of all values in ``x``.

    Args:
        radius: largest change of a value.
        step_size: change of a value in one step.
        steps: number of steps.
    """

    def __init__(self, radius: float, step_size: float, steps: int) -> None:
        self.radius, self.step_size, self.steps = radius, step_size, steps

    def __call__(self, x: Tensor, input_gradient: Callable[[Tensor], Tensor], start: Tensor) -> Tensor:
        """Return the changed examples ``[n, ...]``.

        Args:
            x: the examples, ``[n, ...]``.
            input_gradient: returns the gradient of the loss with respect to examples with the shape of ``x``.
            start: where to start, relative to ``x`` and to the radius: numbers in [-1, 1] with the shape of ``x``.
        """
        low, high = torch.maximum(x - self.radius, x.min()), torch.minimum(x + self.radius, x.max())
        changed = (x + self.radius * start).clamp(low, high)
        for _ in range(self.steps):
            changed = (changed + self.step_size * input_gradient(changed).sign()).clamp(low, high)
        return changed


@dataclass
class Adversarial(LocalSGD):
    """Adversarial training: trains on examples that are changed to raise the loss, so that such changes harm less.

    In every local step, :class:`Ascent` changes the examples of the mini-batch, given the client's current model. It
    starts at random points near the examples. Evaluations get the column ``robust_accuracy``, the accuracy on test
    examples that were changed in the same way. For them, the ascent starts at the examples themselves.

    Source: federated adversarial learning, Li, Song and Yang 2022 (arXiv 2208.03635).

    Args:
        radius: largest change of a value, in the units of the model's inputs.
        step_size: change of a value in one step of the ascent; None takes a quarter of the radius.
        ascent_steps: number of steps of an ascent in training. Each takes as long in virtual time as a local step of
            SGD, because it computes a gradient, too.
        test_steps: number of steps of an ascent in evaluations.
    """

    radius: float = 0.3
    step_size: float | None = None
    ascent_steps: int = 7
    test_steps: int = 20
    changes_examples = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self.radius = check_number("radius", self.radius, minimum=0)
        self.step_size = check_optional_number("step_size", self.step_size, above=0)
        self.ascent_steps = check_int("ascent_steps", self.ascent_steps, minimum=1)
        self.test_steps = check_int("test_steps", self.test_steps, minimum=1)

    def _ascent(self, steps: int) -> Ascent:
        return Ascent(self.radius, self.radius / 4 if self.step_size is None else self.step_size, steps)

    @property
    @override
    def gradients_per_step(self) -> int:
        return (1 + self.ascent_steps) * super().gradients_per_step

    @override
    def prepare(self, problem: Any) -> None:
        super().prepare(problem)
        ascent = self._ascent(self.test_steps)

        def robust_accuracy(
            predict: Callable[[Tensor], Tensor], input_gradient: InputGradient, x: Tensor, y: Tensor
        ) -> float:  # of a model, given as two functions, on the test examples x with the classes y
            changed = ascent(x, lambda examples: input_gradient(examples, y), torch.zeros_like(x))
            return float(problem.to_predictions.are_right(predict(changed), y).double().mean())

        problem.add_metric("robust_accuracy", robust_accuracy)

    @override
    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        draw = ctx.rng(f"ascent {ctx.step}")

        def change(examples: Tensor, input_gradient: Callable[[Tensor], Tensor]) -> Tensor:
            (uniform,) = draw.uniform(tuple(examples.shape))  # one row, because this rule trains clients one by one
            start = torch.from_numpy(2 * uniform - 1).to(examples)
            return self._ascent(self.ascent_steps)(examples, input_gradient, start)

        return ctx.grad_at(x, batch, change)


@dataclass
class GrowingBatches(LocalSGD):
    """Averages the gradients of several mini-batches in a step, of more if they disagree: the norm test of AdAdaGrad.

    A *step* is one change of the parameters. It follows the mean gradient ``g`` over ``b`` mini-batches, at first two.
    ``V`` is the variance of the gradients of these mini-batches, summed over all parameters. The next step uses::

        b <- max(b, ceil(V / (noise^2 ||g||^2)))       at most all mini-batches of the client

    So ``b`` never shrinks, and the client keeps ``b`` for its next task. In virtual time, a step takes as long as ``b``
    steps of plain SGD. With ``epochs``, a task processes as many examples as with plain SGD, in fewer steps if ``b`` is
    larger. With ``steps``, a task has this number of steps, and takes longer if ``b`` is larger.

    Other rules make a step for each mini-batch. Therefore ``ctx.step``, ``ctx.steps``, :meth:`local_steps` and the
    column ``steps`` of a run's records count mini-batches here.

    Source: Lau et al. 2024 (arXiv 2402.11215). The authors compare the gradients of single examples, which corresponds
    to ``batch_size=1``. AdAdaGrad is this rule with ``optimizer=adagrad``.

    Args:
        noise: largest standard error of the mean gradient, divided by its norm (eta in the paper).
    """

    noise: float = 0.5

    def __post_init__(self) -> None:
        super().__post_init__()
        self.noise = check_number("noise", self.noise, above=0)
        if self.batch_size is None:
            raise ConfigError("local.batch_size=null: must be a number, batches of all examples cannot grow")
        if self.optimizer.reads_layers:
            name = type(self.optimizer).__name__
            raise ConfigError(f"local.optimizer={name}: needs one mini-batch for each step, this rule takes several")

    @property
    @override
    def trains_at_dispatch(self) -> bool:
        return self.steps is not None  # only the training shows how many mini-batches these steps need

    @property
    @override
    def trains_alone(self) -> bool:
        return True  # clients differ in the number of mini-batches for a step

    @override
    def require_sgd(self, because: str) -> None:
        raise ConfigError(f"local._target_={type(self).__name__}: makes steps over several mini-batches, but {because}")

    @override
    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        return {**super().initial_state(layout), "batches": torch.full((1,), 2.0)}

    @override
    def local_steps(self, clients: NDArray[np.int64], samples: NDArray[np.int64]) -> NDArray[np.int64]:
        batches = super().local_steps(clients, samples)
        # With `steps`, the task may need up to all mini-batches in every step. It ends earlier if it needs fewer.
        return batches if self.steps is None else batches * self.batches_per_epoch(samples)

    @override
    def make_steps(self, ctx: Context, x: Tensor) -> Tensor:
        # These attributes do not reach other tasks, because the trainer copies the rule for each task.
        self.max_batches = max(int(self.batches_per_epoch(ctx.samples)[0]), 1)
        self.batches_per_step = min(int(ctx.state["batches"].item()), self.max_batches)
        self.gradients: list[Tensor] = []
        self.steps_left = math.inf if self.steps is None else super().local_steps(ctx.clients, ctx.samples).item()
        x = super().make_steps(ctx, x)
        ctx.state["batches"] = torch.full_like(ctx.state["batches"], self.batches_per_step)
        return x

    @override
    def one_step(self, ctx: Context, x: Tensor, batch: Any, memory: Memory) -> Tensor:
        self.gradients.append(self.direction(ctx, x, batch))
        if len(self.gradients) < self.batches_per_step and ctx.step + 1 < ctx.steps[0]:
            return x  # no step yet: it needs more mini-batches, and the task has some left
        gradients, self.gradients = torch.cat(self.gradients), []
        needed = max(self.batches_per_step, batches_needed(gradients, self.noise))
        self.batches_per_step = min(needed, self.max_batches)
        self.steps_left -= 1
        if not self.steps_left:
            ctx.steps[0] = ctx.step + 1  # ends the task
        return self.apply_gradient(ctx, x, gradients.mean(0, keepdim=True), memory)


def batches_needed(gradients: Tensor, noise: float) -> int:
    """Return how many mini-batches a step needs so that the standard error of its gradient is ``noise`` times its norm.

    The result is 0 if this number cannot be estimated, for example from a single gradient.

    Args:
        gradients: the gradients of ``b`` mini-batches, ``[b, d]``.
        noise: the largest relative standard error, above 0.
    """
    squared_norm = float(gradients.mean(0).square().sum())
    variance = float(gradients.var(0).sum()) if len(gradients) > 1 else 0.0
    needed = variance / (noise**2 * squared_norm) if squared_norm else 0.0
    return math.ceil(min(needed, 1e9)) if math.isfinite(needed) else 0  # more than 1e9 batches are never available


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
    return torch.from_numpy(values).to(ctx.lr.device).unsqueeze(1)


# ---- curricula -----------------------------------------------------------------------------------------

PACING_CURVES: dict[str, Callable[[float], float]] = {
    "linear": lambda t: t,
    "quad": lambda t: t**2,
    "root": math.sqrt,
    "step": math.floor,
    "exp": lambda t: math.expm1(10 * t) / math.expm1(10),
    "log": lambda t: 1 + math.log(t + math.exp(-10)) / 10,
}
"""Functions that rise from 0 at ``t = 0`` to 1 at ``t = 1``."""


@dataclass(frozen=True)
class Pacing:
    """Pacing function of a curriculum: how many of ``n`` sorted items may be used, first a few and later all.

    After a share ``s`` of the training, these are the first ``n (b + (1 - b) curve(s / a))`` items, rounded down, but
    at least one. With ``b = 1`` these are always all items.

    Source: Vahidian et al. 2022 (arXiv 2212.12712), whose main setting is the default.

    Args:
        pacing: ``linear``, ``quad``, ``root``, ``step``, ``exp`` or ``log``, the curve.
        full_after: a, the share of the training after which all items may be used; above 1, the training ends earlier.
        first_share: b, the share of the items that may be used at the beginning.
    """

    pacing: str = "linear"
    full_after: float = 0.8
    first_share: float = 0.2

    def __post_init__(self) -> None:
        check_choice("pacing", self.pacing, PACING_CURVES)
        check_number("full_after", self.full_after, above=0)
        check_number("first_share", self.first_share, minimum=0, maximum=1)

    def __call__(self, items: int, progress: float) -> int:
        """Return how many of ``items`` may be used after the share ``progress`` of the training."""
        curve = PACING_CURVES[self.pacing]
        share = self.first_share + (1 - self.first_share) * curve(min(progress / self.full_after, 1))
        return min(max(int(items * share + 1e-9), 1), items)  # 0.29 * 100 is 28.999999999999996


ORDERS = ("easy", "hard", "random")
TEACHERS = ("global", "own", "both")


@dataclass
class Curriculum(LocalSGD):
    """Trains on easy examples first, and then on more and more of the others.

    At the beginning of a task, the client sorts its examples by their loss. It draws mini-batches from the first
    examples only, whose number rises as :class:`Pacing` says. This number changes after each pass over them. It is at
    least the size of a mini-batch. A task has as many steps as with plain SGD, and with ``first_share = 1`` they are
    the same steps.

    In virtual time, a pass that computes losses takes a third of the time of a pass that computes gradients.

    Source: Vahidian et al. 2022 (arXiv 2212.12712). The authors' code admits at least 32 examples instead of a
    mini-batch, and completes the last pass of a task.

    Args:
        order: ``easy`` examples first, ``hard`` ones first, or in ``random`` order, to see the effect of pacing alone.
        teacher: the model whose loss counts. ``global`` is the model that the client has downloaded, ``own`` the one
            that the client trained last, and ``both`` takes the sum of their losses. A client's first task uses the
            downloaded model. Anything else is the file ``model.safetensors`` of another run, such as one with
            ``clients=1``. Clients need no time to download this model.
        pacing: name of the pacing function.
        full_after: share of the steps after which all examples are used.
        first_share: share of the examples that is used at the beginning.
    """

    order: str = "easy"
    teacher: str = "global"
    pacing: str = Pacing.pacing
    full_after: float = Pacing.full_after
    first_share: float = Pacing.first_share
    write_only_state = ()  # the next task may read the client's last model

    def __post_init__(self) -> None:
        super().__post_init__()
        self.order = check_choice("order", self.order, ORDERS)
        self.teacher_model: Tensor | None = None
        """The model in the file ``teacher``, with its running statistics."""
        self.sha256: str | None = None
        """Hash of this file, which belongs to the run's identity."""
        if self.teacher not in TEACHERS:
            if not isinstance(self.teacher, str) or not Path(self.teacher).is_file():
                raise ConfigError(f"local.teacher={self.teacher}: must be {', '.join(TEACHERS)} or a file")
            self.sha256 = hashlib.sha256(Path(self.teacher).read_bytes()).hexdigest()
        Pacing(self.pacing, self.full_after, self.first_share)

    @override
    def prepare(self, problem: Any) -> None:
        super().prepare(problem)
        if not self._sorts:
            return
        problem.require_example_losses()
        if self.teacher not in TEACHERS:
            self.teacher_model = problem.read_model(self.teacher, "local.teacher")
        elif self.teacher != "global" and problem.sharing is not None:
            raise ConfigError(
                f"local.teacher={self.teacher}: needs a model without private parameters and running statistics; "
                "take global"
            )

    @override
    def unused_settings(self) -> dict[str, str]:
        unused = {"local.teacher": "with local.order=random"} if self.order == "random" else {}
        if self.first_share == 1:
            settings = ("order", "teacher", "pacing", "full_after")
            unused = dict.fromkeys([f"local.{each}" for each in settings], "with local.first_share=1")
        return {**super().unused_settings(), **unused}

    @property
    def _sorts(self) -> bool:
        """Whether clients compute losses. If they use all examples from the beginning, the order has no effect."""
        return self.order != "random" and self.first_share < 1

    @override
    def extra_gradients(self, samples: NDArray[np.int64]) -> NDArray[np.int64]:
        passes = self._sorts * (2 if self.teacher == "both" else 1)
        return super().extra_gradients(samples) - (-passes * self.batches_per_epoch(samples) // 3)  # rounded up

    def _admitted(self, samples: int, step: int, steps: int) -> int:
        """Return how many examples of a client are used in the pass that begins with a step."""
        admitted = Pacing(self.pacing, self.full_after, self.first_share)(samples, step / steps)
        return min(max(admitted, self.batch_size or 1), samples)

    @override
    def examples(self, steps: NDArray[np.int64], samples: NDArray[np.int64]) -> NDArray[np.int64]:
        return np.array([self._processed(*each) for each in zip(steps.tolist(), samples.tolist(), strict=True)])

    def _processed(self, steps: int, samples: int) -> int:
        """Return how many examples a client with ``samples`` examples processes in a task."""
        processed = step = 0
        while step < steps and samples:
            admitted = self._admitted(samples, step, steps)
            size = self.batch_size or admitted
            in_pass = min(-(-admitted // size), steps - step)
            processed += min(in_pass * size, admitted)
            step += in_pass
        return processed

    @override
    def make_steps(self, ctx: Context, x: Tensor) -> Tensor:
        orders = self._orders(ctx)

        def choose(row: int, step: int) -> NDArray[np.int64]:
            return np.sort(orders[row][: self._admitted(len(orders[row]), step, int(ctx.steps[row]))])

        ctx.choose_examples(choose)
        x = super().make_steps(ctx, x)
        if self.teacher in ("own", "both"):
            ctx.state["own"] = x
        return x

    def _orders(self, ctx: Context) -> list[NDArray[np.int64]]:
        """Return the positions of each client's examples in the order in which they are admitted."""
        if not self._sorts:
            ends = np.cumsum(ctx.samples)[:-1]
            return np.split(ctx.rng("curriculum").permutations(ctx.samples), ends)
        if self.teacher_model is not None:
            losses = ctx.example_losses(self.teacher_model.to(ctx.lr.device).expand(len(ctx.clients), -1))
        else:
            models = [ctx.start_copy()] if self.teacher != "own" else []
            models += [_saved_model(ctx, "own")] if self.teacher != "global" else []
            losses = [sum(each) for each in zip(*map(ctx.example_losses, models), strict=True)]
        return [np.argsort(-each if self.order == "hard" else each, kind="stable") for each in losses]


# ---- personal models -----------------------------------------------------------------------------------


def _personal_sgd(rule: LocalSGD, prox: float) -> LocalSGD:
    """Return plain SGD with the settings of ``rule``, for the steps on a personal model.

    Its optimizer begins every task without memory: ``keep_optimizer`` is for the shared model.
    """
    settings = {each.name: getattr(rule, each.name) for each in fields(LocalSGD) if each.init}
    # `epochs` and `steps` have no effect here, because the context determines the number of steps.
    return LocalSGD(**{**settings, "prox": prox, "epochs": 1.0, "steps": None, "keep_optimizer": False})


def _saved_model(ctx: Context, name: str) -> Tensor:
    """Return a copy of the clients' state ``name``, ``[n, d]``. In a client's first task this is the start model."""
    x = ctx.start_copy()
    return x.copy_(ctx.state[name]) if name in ctx.state else x


@dataclass
class PersonalModel(LocalSGD):
    """Base class of the rules that train a personal model, which is the client's state ``"own"``."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.keep_model:
            raise ConfigError("local.keep_model=true: has no effect, this rule keeps a personal model; leave it out")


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
    def make_steps(self, ctx: Context, x: Tensor) -> Tensor:
        ctx.state["own"] = _personal_sgd(self, prox=self.pull).make_steps(ctx, _saved_model(ctx, "own"))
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
        self.inner_steps = check_int("inner_steps", self.inner_steps, minimum=1, maximum=10**6)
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

    def __post_init__(self) -> None:
        super().__post_init__()
        self.share = check_number("share", self.share, minimum=0, maximum=1)
        self.adapt = check_bool("adapt", self.adapt)

    @property
    @override
    def gradients_per_step(self) -> int:
        return 1 + super().gradients_per_step

    @override
    def make_steps(self, ctx: Context, x: Tensor) -> Tensor:
        self.personal_sgd = _personal_sgd(self, prox=0.0)
        self.v = _saved_model(ctx, "local")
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
