"""FedProto: clients share the mean features of their classes, and no weights (Tan et al. 2022, arXiv 2105.00243).

Symbols     l(x): the problem's loss of an example x with the class y; h(x): its F features, the input of the head
            before its dropout; C: number of classes; C_i: those of client i, with n_ic examples of class c; P_c: the
            global prototype of class c; S: the clients whose updates have arrived in this round
Objective   min sum_i mean_x [ l(x) + lambda mean_F (h(x) - P_y)^2 ] over the clients' own models
Client i    makes its local steps on this loss, from its own model; a class without a prototype has no second term.
            Then P_ic = the mean of h(x) over its examples of class c; sends P_ic and n_ic for its classes
Server      P_c = sum_{i in S} w_ic P_ic / sum_{i in S} w_ic, w_ic = n_ic (``samples``) or 1 if n_ic > 0 (``uniform``);
            P_c stays if no client in S has the class
State       its model on every client, C F on the server
Traffic     C F down (nothing in the first round), C_i F + C_i up per client and round
Defaults    lambda = 1 as in the authors' code (github.com/yuetan031/FedProto), and sample weights as in the paper; the
            code weights clients equally
Departures  A client predicts by its head, and not by the nearest prototype. The authors' code averages the features
            that its last epoch has computed; here they come from a further forward pass of the final model.

There is no global model, so all metrics are those of each client's model on its own held-out examples. With lambda = 0
each client trains alone.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.functional import mse_loss, one_hot
from typing_extensions import override

from fedsim import (
    ConfigError,
    Context,
    Federation,
    Layout,
    LocalSGD,
    LossContext,
    PlannedTask,
    Reply,
    Round,
    Synchronous,
    Task,
    TensorSpec,
    Work,
    check_choice,
    check_features,
    check_number,
)


@dataclass
class PrototypeSteps(LocalSGD):
    """The client half. The arguments are those of :class:`FedProto`."""

    proto_weight: float = 1.0
    layer: str | None = None
    keeps_all_layers = True
    sent_by_class = ("prototypes", "counts")
    replaced_methods = ("run", "finish")

    @override
    def prepare(self, problem: Any) -> None:
        super().prepare(problem)
        self.prototype_shape = problem.outputs, check_features(problem, self.layer, "strategy.layer")  # C, F

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        shape = self.prototype_shape
        return {"prototypes": TensorSpec(shape, torch.float32), "counts": TensorSpec(shape[:1], torch.float32)}

    @override
    def extra_gradients(self, samples: NDArray[np.int64]) -> NDArray[np.int64]:
        return super().extra_gradients(samples) + self._feature_gradients(samples)

    def _feature_gradients(self, samples: NDArray[np.int64]) -> NDArray[np.int64]:
        return -(-self.batches_per_epoch(samples) // 3)  # a forward pass takes a third of a gradient; rounded up

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        others = task.extra_gradients - self._feature_gradients(np.array([task.samples])).item()
        return [*super().planned_work(task._replace(extra_gradients=others)), task.over_all("loss")]

    def client_loss(self, module: nn.Module, batch: Any, client: LossContext) -> Tensor:
        """Return l(x) + lambda mean_F (h(x) - P_y)^2."""
        if "prototypes" not in client.message:
            return super().client_loss(module, batch, client)
        h = client.current.features(self.layer, before_dropout=self.layer is None).flatten(1).float()
        p_y = client.message["prototypes"][batch.targets]
        distance = mse_loss(h, torch.where(p_y.isnan(), h.detach(), p_y))
        return super().client_loss(module, batch, client) + self.proto_weight * distance

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        """Return P_ic and n_ic."""
        ((h, y),) = ctx.features(x, self.layer)  # a rule with its own loss trains one client at a time
        is_of_class = one_hot(y, self.prototype_shape[0]).float().T
        counts = is_of_class.sum(dim=1)
        prototypes = is_of_class @ h.float() / counts.clamp_min(1)[:, None]
        return {"prototypes": prototypes[None], "counts": counts[None]}


class FedProto(Synchronous):
    """Synchronous rounds in which the server averages the clients' prototypes of each class.

    Args:
        proto_weight: lambda, the factor of the distance from the prototypes in the loss.
        layer: name of the submodule whose output the features are; None takes the head's input before its dropout.
        weighting: weights of the clients' prototypes: samples or uniform.
    """

    no_server_reason = no_aggregator_reason = "has no global model"
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        proto_weight: float = PrototypeSteps.proto_weight,
        layer: str | None = None,
        weighting: str = "samples",
        round: Round | None = None,
    ) -> None:
        self.proto_weight = check_number("proto_weight", proto_weight, minimum=0)
        self.layer = None if layer is None else str(layer)  # the layers of a sequence are named by numbers
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))
        super().__init__(PrototypeSteps.wrapping(local, proto_weight=self.proto_weight, layer=self.layer), round)

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        return {"problem.client_test": 0.2, "problem.client_validation": 0.1}

    @override
    def check_federation(self, fed: Federation) -> None:
        super().check_federation(fed)
        sizes = [rule.payload_spec(fed.layout)["prototypes"].shape[1] for rule in self.jobs.values()]
        if len(set(sizes)) > 1:
            raise ConfigError(
                f"model.models: have {sizes} features, and FedProto needs the same number in all; give them last "
                "hidden layers of one size"
            )

    def start(self, fed: Federation) -> None:
        """Begin without prototypes, which is NaN."""
        shape = self.jobs["train"].payload_spec(fed.layout)["prototypes"].shape
        self.prototypes = torch.full(shape, torch.nan, device=fed.layout.device)

    def message(self, fed: Federation, task: Task) -> Mapping[str, Tensor]:
        """Send P."""
        return {"prototypes": self.prototypes} if fed.version else {}

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Set P_c, and return the global model, which is empty."""
        counts = torch.stack([reply["counts"] for reply in replies])[:, :, None]
        weights = counts if self.weighting == "samples" else counts.sign()
        means = (weights * torch.stack([reply["prototypes"] for reply in replies])).sum(dim=0) / weights.sum(dim=0)
        self.prototypes = torch.where(means.isnan(), self.prototypes, means)
        return fed.model
