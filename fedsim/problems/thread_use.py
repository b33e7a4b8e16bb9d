"""What a problem tells the pool about training in several threads."""

from __future__ import annotations

from dataclasses import dataclass, replace

from fedsim.core.randomness import needs_seeding
from fedsim.problems.evaluating.evaluator import ForwardCost, has_only_known_layers
from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.gradients.kept_features import TrainingFeatures
from fedsim.problems.gradients.thread_copies import constant_bytes
from fedsim.problems.torch_modules.side_effects import side_effect_of


@dataclass(frozen=True)
class ThreadUse:
    """Whether copies of a problem can train at the same time, and what they need for it.

    Attributes:
        obstacle: why they cannot; empty if they can.
        doubt: why they can only if the user states that the code is safe for threads; empty if nothing is in doubt.
        cost: the cost of an example; None if there is an obstacle.
        draws: whether steps may draw from the global generators.
        reads: whether steps read lazy examples.
        constant_bytes: the memory of a copy besides its vectors and batches.
        features: the kept features of a frozen backbone, which the copies share.
    """

    obstacle: str = ""
    doubt: str = ""
    cost: ForwardCost | None = None
    draws: bool = True
    reads: bool = False
    constant_bytes: int = 0
    features: TrainingFeatures | None = None

    def multiplications(self, client: int) -> int:
        """Return those of a forward pass for one example of a client. Kept features save the frozen backbone."""
        assert self.cost is not None
        is_kept = self.features is not None and self.features.has(client)
        return self.cost.trained_multiplications if is_kept else self.cost.multiplications


def doubt_about(*objects: object) -> str:
    """Return :attr:`ThreadUse.doubt` for the first object with a user's code; empty if there is none."""
    for each in objects:
        if needs_seeding(each):
            return f"{type(each).__name__} is a class of your own"
    return ""


def with_manual_layers(use: ThreadUse, gradients: Gradients) -> ThreadUse:
    """Return what a problem needs if its steps need no autograd, given whether its module draws random numbers."""
    calls_module = gradients.flat.layout.statistics > 0  # for a batch of one
    return replace(use, draws=bool(use.doubt) or (calls_module and use.draws))


def with_autograd(use: ThreadUse, gradients: Gradients) -> ThreadUse:
    """Return what a problem needs if its steps call the module and the loss, given what it needs otherwise."""
    module, loss, features = gradients.flat.module, gradients.flat.loss.function, gradients.features
    doubt = use.doubt or side_effect_of(module) or side_effect_of(loss)
    # Code of users and of Hugging Face may draw on a branch that the trial of the module has not taken.
    draws = use.draws or bool(doubt) or needs_seeding(loss) or not has_only_known_layers(module)
    size = constant_bytes(module) + (0 if features is None else features.client_bytes)
    return replace(use, doubt=doubt, draws=draws, constant_bytes=size, features=features)
