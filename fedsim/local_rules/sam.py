"""Sharpness-aware minimisation as a local rule."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.client import Context, Correction, LocalSGD
from fedsim.core.checks import check_number
from fedsim.core.vectors import aligned_stack, row_norms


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
        rho: length of the ascent step.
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
        norm = row_norms(gradient).clamp_min(1e-12)
        uphill = torch.div(gradient, norm, out=aligned_stack(len(x), x)).mul_(self.rho).add_(x)
        return super().direction(ctx, uphill, batch)

    @override
    def as_correction(self, ctx: Context) -> Correction | None:
        return Correction(uphill=self.rho)
