"""Turns the outputs of a model into predictions, for metrics, attacks and local rules.

What outputs mean depends on the loss. With fedsim's losses they are *logits*: a score for each class along the last
axis, or one score for each label or for two classes, which is positive for "yes". A user's loss may take probabilities,
or the classes along another axis. :func:`predictions_for` finds this out by trying the loss.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from torch import Tensor

if TYPE_CHECKING:  # imported on use: every Problem has Predictions, and the simulator must not load the code for labels
    from fedsim.problems.scoring.predictors import Choices, Predictor


@dataclass(frozen=True)
class Predictions:
    """Returns the predictions for outputs of a model. The defaults are for fedsim's losses.

    Args:
        single_output: what the output is, if there is one for each target: a ``logit``; the ``probability`` of yes; or
            a ``number`` that is close to the class. The outputs of a softmax are ``probability``, too.
        classes: number of classes, for ``number``; 2 for labels.
        classes_first: whether outputs for sequences are ``[n, classes, positions]``, as torch's losses take them.
        kind: the kind of the targets; None takes floats for numbers, truth values for labels, and all else for classes.
    """

    single_output: str = "logit"
    classes: int = 2
    classes_first: bool = False
    kind: Predictor | None = field(default=None, compare=False, repr=False)

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the most likely classes or labels, or the predicted numbers, in the shape of ``targets``."""
        return _predictor(self.kind, targets).predict(self.logits(outputs, targets), targets)

    def are_right(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return for each example whether its class or all its labels are right; for a sequence the share of these."""
        return self.choices(targets).are_right(self(outputs, targets), targets)

    def choices(self, targets: Tensor) -> Choices:
        """Return the kind of these classes or labels."""
        from fedsim.problems.scoring.predictors import choices_of

        return choices_of(self.kind, targets)

    def logits(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return outputs as fedsim's losses take them: in the shape of ``targets``, perhaps followed by the classes.

        Raises:
            ValueError: if the shapes do not fit. Otherwise torch could broadcast them to a wrong result.
        """
        from fedsim.problems.scoring.predictors import OutputForm

        form = OutputForm(self.single_output, self.classes, self.classes_first)
        return _predictor(self.kind, targets).as_logits(outputs, targets, form)


def predictions_for(
    loss: Callable[[Tensor, Tensor], Any], outputs: Tensor, targets: Tensor, classes: int, kind: Predictor | None = None
) -> Predictions:
    """Return the predictions for a user's loss, by comparing its values for several forms of right outputs.

    Args:
        loss: the loss, a function of outputs and targets.
        outputs: outputs of the initial model for some examples.
        targets: the targets of these examples.
        classes: number of classes; ignored for labels and numbers.
        kind: see :class:`Predictions`.
    """
    return Predictions(*_predictor(kind, targets).form_for(loss, outputs, targets, classes), kind)


def _predictor(kind: Predictor | None, targets: Tensor) -> Predictor:
    from fedsim.problems.scoring.predictors import predictor_of

    return predictor_of(kind, targets)
