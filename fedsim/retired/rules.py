"""Local rules of the first release."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.client import Context, LocalSGD, TensorSpec
from fedsim.core.vectors import Layout


@dataclass
class ControlVariateSGD(LocalSGD):
    """Base class of rules whose clients keep a control variate: the mean gradient of their last accepted task.

    Subclasses compute gradients by :meth:`counted_gradient`. The variate is the state ``control``, and its change is
    uploaded as ``control_change``.
    """

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {**super().payload_spec(layout), "control_change": TensorSpec((layout.size,), layout.dtype)}

    @override
    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        return {**super().initial_state(layout), "control": layout.zeros()}

    @override
    def begin(self, ctx: Context) -> None:
        super().begin(ctx)
        self.gradients = torch.zeros_like(ctx.start)

    def counted_gradient(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        """Return the gradient ``[n, d]`` at ``x [n, d]`` over a batch, and add it to the sum for the next variate."""
        gradient = super().direction(ctx, x, batch)
        self.gradients += gradient
        return gradient

    def new_control(self, ctx: Context) -> Tensor:
        """Return the next control variates ``[n, d]``, after the last step."""
        return self.gradients / torch.from_numpy(ctx.steps).to(self.gradients).clamp_min(1).unsqueeze(1)

    @override
    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        control = self.new_control(ctx)
        change, ctx.state["control"] = control - ctx.state["control"], control
        return {**super().finish(ctx, x), "control_change": change}
