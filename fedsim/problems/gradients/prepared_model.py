"""The module of a prepared supervised problem, with its gradients and its initial values.

Call the module through its ``ModuleCall``, ``gradients.flat.call``, which hands it copies of the inputs.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor, nn

from fedsim.problems.gradients.gradients import Gradients
from fedsim.problems.scoring.model_interface import ModelInterface
from fedsim.problems.torch_modules.modules import global_hooks


@dataclass(frozen=True, eq=False)
class PreparedModel:
    """What a problem trains. A copy of the problem for a thread, a GPU or a narrow model replaces this object.

    Attributes:
        gradients: has the module, and computes its gradients in the fastest way that it allows.
        initial: the initial values of the module's flat vector, including those that clients do not send.
        interface: what is needed to predict with the trained module; None until the end of the preparation.
    """

    gradients: Gradients
    initial: Tensor
    interface: ModelInterface | None = None

    def computing_objects(self) -> list[object]:
        """Return the parts of the module and the hooks that a forward pass calls."""
        parts: list[nn.Module] = []
        if self.gradients.trace is None:  # a trace has only torch's layers
            parts = list(self.gradients.flat.module.modules())
        hooks = [hook for part in parts for hook in (*part._forward_hooks.values(), *part._forward_pre_hooks.values())]
        return [*parts, *hooks, *global_hooks()]
