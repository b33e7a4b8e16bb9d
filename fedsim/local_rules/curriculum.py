"""A local rule that trains on a growing share of the examples, ordered by their losses."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.client import Context, LocalSGD, PlannedTask, Work
from fedsim.core.checks import check_choice
from fedsim.core.errors import ConfigError
from fedsim.local_rules.pacing import Pacing
from fedsim.local_rules.personal import saved_model

ORDERS = ("easy", "hard", "random")

TEACHERS = ("global", "own", "both")


@dataclass
class Curriculum(LocalSGD):
    """Trains on easy examples first, and then on more and more of the others.

    At the beginning of a task, the client sorts its examples by their loss. It draws mini-batches from the first
    examples only, whose number rises as :class:`Pacing` says. This number changes after each pass over them. It is at
    least the size of a mini-batch. A task has as many steps as with plain SGD, and with ``first_share = 1`` they are
    the same steps.

    Unless time follows from FLOPs, a pass that computes losses takes a third of the time of one with gradients.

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
        return super().extra_gradients(samples) + self._sorting_gradients(samples)

    @property
    def _sorting_passes(self) -> int:
        return self._sorts * (2 if self.teacher == "both" else 1)

    def _sorting_gradients(self, samples: NDArray[np.int64]) -> NDArray[np.int64]:
        return -(-self._sorting_passes * self.batches_per_epoch(samples) // 3)  # rounded up

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        others = task.extra_gradients - self._sorting_gradients(np.array([task.samples])).item()
        sorting = task.over_all("loss", self._sorting_passes)
        return [sorting, *super().planned_work(task._replace(extra_gradients=others))]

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
            in_pass = min(int(self.batches_per_epoch(np.array([admitted]))[0]), steps - step)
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
            models += [saved_model(ctx, "own")] if self.teacher != "global" else []
            losses = [sum(each) for each in zip(*map(ctx.example_losses, models), strict=True)]
        return [np.argsort(-each if self.order == "hard" else each, kind="stable") for each in losses]
