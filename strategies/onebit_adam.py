"""1-bit Adam: Adam whose momentum travels as signs after a warm-up (Tang et al. 2021, arXiv 2102.02888).

Symbols     n: number of clients; F_i: mean loss of client i; x: the server's model; b1, b2: ``beta1``, ``beta2``;
            T: ``warm_up``; eta: ``lr``; d: number of parameters
Objective   min_x 1/n sum_i F_i(x)
Warm-up     In rounds t <= T this is Adam without bias correction. Client i sends its mean gradient g_i;
            g = 1/n sum_i g_i;  m <- b1 m + (1 - b1) g;  v <- b2 v + (1 - b2) g^2;  x <- x - eta m / (sqrt(v) + eps)
Client i    after the warm-up: u_i = b1 m + (1 - b1) g_i + e_i;  sends C(u_i);  e_i <- u_i - C(u_i)
Server      after the warm-up: u = 1/n sum_i C(u_i) + e;  m <- C(u);  e <- u - m;  x <- x - eta m / (sqrt(v) + eps),
            with v as it was at the end of the warm-up
            C(u) = ||u||_2 / sqrt(d) sign(u) is sent as one number and d bits; sign(0) = 1
            A schedule of ``local.lr`` does not scale g_i, so it scales eta, unless ``schedule_server_lr`` is false.
State       d on a client (e_i), 4 d on the server (x, m, v, e)
Traffic     1 d down, 1 d up per client and round, after the warm-up d / 32 each way (one bit per number). In the
            first round after the warm-up, clients download m and v, 2 d, from which they compute x.
Defaults    b1 = 0.9, b2 = 0.999, T = 20, a fifth of a run of 100 rounds; one local step, so that g_i is the gradient of
            a mini-batch. eps = 1e-3 instead of Adam's 1e-8: after the warm-up all entries of m are equally large, so
            that parameters with a tiny v would make huge steps.
Departures  With ``local.steps`` above 1, g_i is the mean gradient of a client's local steps. C has one scale for the
            whole vector instead of one per layer. Parameters whose gradients were all 0 during the warm-up are not
            changed later: their v is 0, so the smallest error would move them far. Clients compute x themselves after
            the warm-up, so all of them must be available in every round.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor
from typing_extensions import override

from fedsim import (
    Context,
    Federation,
    Layout,
    LocalSGD,
    Reply,
    Synchronous,
    Task,
    TensorSpec,
    check_bool,
    check_int,
    check_number,
    row_norms,
    widened,
)


def pack_signs(u: Tensor) -> Tensor:
    """Return the signs of vectors ``[..., d]`` as bits, 8 in a byte: 1 for negative numbers, else 0."""
    return torch.from_numpy(np.packbits((u < 0).cpu().numpy(), axis=-1))


def unpack_signs(signs: Tensor, scale: Tensor, size: int) -> Tensor:
    """Return ``scale`` with the signs that :func:`pack_signs` has packed, as vectors ``[..., size]``."""
    negative = torch.from_numpy(np.unpackbits(signs.cpu().numpy(), axis=-1, count=size)).bool()
    return torch.where(negative.to(scale.device), -scale, scale)


def compress(u: Tensor) -> dict[str, Tensor]:
    """Return C(u) of vectors ``[..., d]``: the signs as bits, and a scale for each vector."""
    return {"signs": pack_signs(u), "scale": row_norms(u) / max(u.shape[-1], 1) ** 0.5}


def decompress(message: Mapping[str, Tensor], size: int) -> Tensor:
    """Return the vectors ``[..., size]`` that a message of :func:`compress` stands for."""
    return unpack_signs(message["signs"], message["scale"], size)


@dataclass
class MomentumSigns(LocalSGD):
    """Updates the momentum with the client's gradient and sends the signs of the result, C(u_i).

    The client keeps the error e_i of the compression as its state ``error``.

    Args:
        beta1: weight b1 of the old momentum.
    """

    beta1: float = 0.9
    replaced_methods = ("run", "finish", "payload_spec")  # a user's rule must not override these

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {"signs": TensorSpec((-(-layout.size // 8),), torch.uint8), "scale": TensorSpec((1,), layout.dtype)}

    @override
    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        return {**super().initial_state(layout), "error": layout.zeros()}

    @override
    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        g = super().finish(ctx, x)["gradient"]  # OneBitAdam sets uploads="gradient"
        # The first message after the warm-up has m itself, later ones have C(u), which is the new m.
        m = ctx.message["m"] if "m" in ctx.message else decompress(ctx.message, x.shape[-1])
        u = self.beta1 * m + (1 - self.beta1) * g + ctx.state["error"]
        message = compress(u)
        ctx.state["error"] = u - decompress(message, x.shape[-1])
        return message


class OneBitAdam(Synchronous):
    """Adam on the clients' mean gradient. After a warm-up, clients and server send only signs of the momentum.

    Args:
        lr: learning rate eta of the server.
        warm_up: number T of rounds with uncompressed gradients, in which v is estimated.
        beta1: weight b1 of the old momentum m.
        beta2: weight b2 of the old mean square v.
        eps: constant added to the root of v.
        schedule_server_lr: True to apply the schedule of the local learning rate to the server's rate, too.
    """

    default_sampling = "online"
    all_clients_participate = clients_compute_model = True
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        lr: float = 0.001,
        warm_up: int = 20,
        beta1: float = 0.9,
        beta2: float = 0.999,
        eps: float = 1e-3,
        schedule_server_lr: bool = True,
    ) -> None:
        local = local if local is not None else LocalSGD()
        local = local.replace(uploads="gradient", steps=1 if local.steps is None else local.steps)
        super().__init__(local)
        self.lr = check_number("lr", lr, above=0)
        self.warm_up = check_int("warm_up", warm_up, minimum=1)
        self.beta1 = check_number("beta1", beta1, minimum=0, below=1)
        self.beta2 = check_number("beta2", beta2, minimum=0, below=1)
        self.eps = check_number("eps", eps, above=0)
        self.schedule_server_lr = check_bool("schedule_server_lr", schedule_server_lr)
        self.jobs["signs"] = MomentumSigns.wrapping(local, beta1=self.beta1)

    def start(self, fed: Federation) -> None:
        """Set m = v = e = 0."""
        self.m = self.v = self.error = widened(fed.layout.zeros())
        self.compressed: dict[str, Tensor] = {}
        """C(u) of the last round; empty in the warm-up."""

    def message(self, fed: Federation, task: Task) -> Mapping[str, Tensor]:
        """Return what is sent beside the model: nothing in the warm-up, then once m and v, then the server's C(u)."""
        if self.job == "train":
            return {}
        return self.compressed or {"m": self.m.to(fed.layout.dtype), "v": self.v.to(fed.layout.dtype)}

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Update m, and v in the warm-up or e after it; return x - eta m / (sqrt(v) + eps)."""
        if self.job == "train":  # in the warm-up
            g = widened(torch.stack([reply["gradient"] for reply in replies])).mean(dim=0)
            self.m = self.beta1 * self.m + (1 - self.beta1) * g
            self.v = self.beta2 * self.v + (1 - self.beta2) * g**2
        else:
            u = torch.stack([decompress(reply.payload, len(self.m)) for reply in replies]).mean(dim=0) + self.error
            self.compressed = compress(u.to(fed.layout.dtype))
            self.m = widened(decompress(self.compressed, len(u)))
            self.error = u - self.m
        if fed.round >= self.warm_up:  # this was round T: from now on, clients send signs and compute x themselves
            self.job, self.sends_model = "signs", False
        step = self.lr * torch.where(self.v > 0, self.m / (self.v.sqrt() + self.eps), 0)
        if self.schedule_server_lr:
            step = step * self.jobs["train"].schedule(fed.round - 1)
        return (fed.model - step).to(fed.layout.dtype)
