"""The matrix products of a stack of linear layers, which have one pair of matrices for each client."""

from __future__ import annotations

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.core.process.onednn import product, suits


class StackProducts:
    """Computes them by torch's default library, for ``k`` clients with ``size`` examples each."""

    def apply(self, weights: Tensor, columns: Tensor, out: Tensor) -> None:
        """Write ``weights [k, m, n] @ columns [k, n, size]`` into ``out``."""
        torch.bmm(weights, columns, out=out)

    def write_gradient(self, errors: Tensor, inputs: Tensor, out: Tensor) -> None:
        """Write ``errors [k, m, size] @ inputs [k, size, n]`` into ``out``."""
        torch.bmm(errors, inputs, out=out)

    def subtract_gradient(self, errors: Tensor, inputs: Tensor, weights: Tensor) -> None:
        """Subtract this product from ``weights``."""
        weights.baddbmm_(errors, inputs, alpha=-1)


class OneDnnStackProducts(StackProducts):
    """Computes large products by oneDNN, client by client, so that the size of a stack does not choose the library."""

    @override
    def apply(self, weights: Tensor, columns: Tensor, out: Tensor) -> None:
        if not suits(weights[0], columns[0]):
            super().apply(weights, columns, out)
            return
        for weight, own, result in zip(weights, columns, out, strict=True):
            # Transposed, because oneDNN would copy a transposed weight if it were the left factor.
            result.copy_(product(own.t().contiguous(), weight.t()).t())

    @override
    def write_gradient(self, errors: Tensor, inputs: Tensor, out: Tensor) -> None:
        if not suits(errors[0], inputs[0]):
            super().write_gradient(errors, inputs, out)
            return
        for error, own, result in zip(errors, inputs, out, strict=True):
            result.copy_(product(error, own))

    @override
    def subtract_gradient(self, errors: Tensor, inputs: Tensor, weights: Tensor) -> None:
        if not suits(errors[0], inputs[0]):
            super().subtract_gradient(errors, inputs, weights)
            return
        for error, own, weight in zip(errors, inputs, weights, strict=True):
            weight.sub_(product(error, own))
