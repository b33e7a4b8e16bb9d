"""The prepared models of a problem with several architectures; :mod:`fedsim.problems.architectures` uses them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.vectors import Layout

if TYPE_CHECKING:
    from fedsim.problems.evaluating.problem_evaluation import ProblemEvaluation
    from fedsim.problems.gradients.prepared_model import PreparedModel


class ModelAlone(NamedTuple):
    """What depends on the model, in a problem that was prepared with this model alone."""

    attributes: Mapping[str, Any]
    """Public attributes of the problem, such as ``layout``."""
    model: PreparedModel
    evaluation: ProblemEvaluation


@dataclass(frozen=True, eq=False)
class Architecture:
    """One of several models. For its tasks, it has the attributes of a narrow model without hidden layers to choose.

    Attributes:
        alone: the state of a problem that has this model alone.
        shared: the places of its shared numbers in the server's vector.
        whole: the places of all its numbers in the vector that also has the private ones.
        work: the FLOPs of a step as a share of the largest architecture's.
    """

    alone: ModelAlone
    shared: Tensor
    whole: Tensor
    work: float = 1.0
    widths = counts = ()

    @property
    def layout(self) -> Layout:
        """The tensors that its clients receive and send."""
        layout: Layout = self.alone.attributes["layout"]
        return layout

    def positions(self, units: Sequence[Tensor]) -> Tensor:
        """Return :attr:`shared`."""
        return self.shared

    def _hashed(self) -> dict[str, Any]:
        """The attributes that :func:`~fedsim.content_sha256` takes with other values; see ``hashed_names.py``."""
        public, model, evaluation = self.alone
        private = {
            "_module_gradients": model.gradients,
            "_initial": model.initial,
            "_interface": model.interface,
            "_loss": evaluation.loss,
            "_limit": evaluation.limit,
            "_cost": evaluation.cost,
        }
        return {"alone": None, "attributes": {**public, **private}}


class ArchitectureTable(NamedTuple):
    """The architectures of a problem, and which client has which. It is empty for a single model."""

    architectures: tuple[Architecture, ...] = ()
    of_clients: NDArray[np.int64] | None = None
    """The number of each client's architecture, ``[clients]``; None until the run has assigned them."""
