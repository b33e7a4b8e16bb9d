"""MASHA: saddle-point problems with compression in both directions (Beznosikov et al. 2021, arXiv 2110.03313).

Symbols     M: clients that have examples; F_m: operator of client m, such as its gradient; z: the server's model;
            w: anchor, an earlier z; gamma: step size; d: number of parameters;
            k: how many of them are sent, k = share * d
Objective   find z with F(z) = 0 for F = 1/M sum_m F_m; for min_x max_y f(x, y), z = (x, y), F = (grad_x f, -grad_y f).
            In the code, ``ctx.grad(z)`` is F_m(z), with this minus sign.
Client m    z' = tau z + (1 - tau) w - gamma F(w), which the server computes, too
            MASHA1   sends u_m = Q(F_m(z') - F_m(w))
            MASHA2   v = gamma (F_m(z') - F_m(w)) + e_m;  sends u_m = C(v);  e_m <- v - u_m (error feedback)
Server      MASHA1   z <- z' - gamma Q(1/M sum_m u_m)
            MASHA2   v = 1/M sum_m u_m + e;  z <- z' - C(v);  e <- v - C(v)
Compressed  Q(v) keeps k randomly chosen entries of v, multiplied by d / k. C(v) keeps the k largest entries.
Anchor      After each step, with probability 1 - tau, w <- z. Then the clients send their new F_m(w) without
            compression, and the server sends F(w) to all.
State       1 d on a client (F_m(w)), 3 d on the server (z, w, F(w)); MASHA2 also e_m and e, of d numbers each
Traffic     k = share * d numbers down and up per client and step, 1 d down and up for every new anchor
Defaults    k = d / 5, gamma = 0.1, and 1 - tau = k / d, so that new anchors cause on average as much traffic as steps.
            The theorems need a gamma of at most about sqrt(1 - tau) / (2 L sqrt(d / k)), L the Lipschitz constant of F.
            The default problem is ``bilinear``: this gamma is too large for a neural network.
Departures  Clients compute z themselves from what the server has sent in all earlier steps, so all of them must be
            available in every step. The exchange of F(w) for a new anchor takes time, but does not count as a round.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor
from typing_extensions import override

from fedsim import (
    Compression,
    Context,
    Draw,
    Federation,
    Layout,
    LocalSGD,
    PlannedTask,
    RandomK,
    Reply,
    SimulationError,
    Strategy,
    Task,
    TensorSpec,
    TopK,
    Work,
    check_number,
)


def compress(codec: Compression, x: Tensor, draw: Draw) -> dict[str, Tensor]:
    """Compress a vector ``x [d]``, and return the tensors of bytes that are sent."""
    return {f"part{i}": part.pack() for i, part in enumerate(codec.encode(x, draw))}


def decompress(codec: Compression, message: Mapping[str, Tensor], like: Tensor) -> Tensor:
    """Return the vector that the receiver of a message decodes; ``like [d]`` has its size and dtype."""
    template = codec.encode(torch.zeros_like(like), Draw(0))  # the parts of all messages have its sizes and dtypes
    return codec.decode([part.unpack(message[f"part{i}"]) for i, part in enumerate(template)], len(like))


@dataclass
class AnchorGradient(LocalSGD):
    """Computes F_m(w) at a new anchor and sends it uncompressed. The client keeps it as its state ``anchor``."""

    times_only_steps = True

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {"anchor": TensorSpec((layout.size,), layout.dtype)}

    @override
    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        return {"anchor": layout.zeros()}

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        return [task.over_all("gradient")]

    @override
    def run(self, ctx: Context) -> dict[str, Tensor]:
        ctx.state["anchor"] = ctx.grad(ctx.start)
        return {"anchor": ctx.state["anchor"]}


@dataclass
class Difference(LocalSGD):
    """Computes F_m(z') - F_m(w) and sends it compressed.

    Args:
        codec: the compression, Q or C.
        gamma: step size in MASHA2, whose clients keep the error e_m as their state ``error``; None in MASHA1.
    """

    codec: Compression = field(default_factory=Compression)
    gamma: float | None = None
    times_only_steps = True

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        parts = compress(self.codec, layout.zeros(), Draw(0))
        return {name: TensorSpec(tuple(part.shape), part.dtype) for name, part in parts.items()}

    @override
    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        return {} if self.gamma is None else {"error": layout.zeros()}

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        return [task.over_all("gradient")]

    @override
    def run(self, ctx: Context) -> dict[str, Tensor]:
        v = ctx.grad(ctx.start) - ctx.state["anchor"]  # F_m(z') - F_m(w), one row for each client in this call
        if self.gamma is not None:
            v = self.gamma * v + ctx.state["error"]
        keys = np.atleast_1d(ctx.rng("compression").key)  # a random key for each client
        messages = [compress(self.codec, row, Draw(int(key))) for row, key in zip(v.cpu(), keys, strict=True)]
        if self.gamma is not None:
            u = torch.stack([decompress(self.codec, message, v[0].cpu()) for message in messages])
            ctx.state["error"] = v - u.to(v)
        return {name: torch.stack([message[name] for message in messages]) for name in messages[0]}


class Masha1(Strategy):
    """Extragradient steps with unbiased random-k compression.

    Args:
        share: k / d, the share of the numbers that are sent.
        gamma: step size.
        tau: weight of z in the point z' at which a step begins, where the anchor has the weight 1 - tau. This is also
            the probability of a new anchor after a step. None for 1 - share.
    """

    all_clients_participate = clients_compute_model = True
    error_feedback = False
    """Whether clients and server add to each message what compression has removed from earlier messages."""

    def __init__(self, share: float = 0.2, gamma: float = 0.1, tau: float | None = None) -> None:
        super().__init__()
        self.share = check_number("share", share, above=0, maximum=1)
        self.gamma = check_number("gamma", gamma, above=0)
        self.tau = 1 - self.share if tau is None else check_number("tau", tau, minimum=0, below=1)
        self.codec = self.make_codec()
        self.jobs = {
            "train": Difference(steps=1, codec=self.codec, gamma=self.gamma if self.error_feedback else None),
            "anchor": AnchorGradient(steps=1),
        }
        self.replies: list[Reply] = []
        self.steps = 0
        """Number of steps so far; each is a round of the run."""
        self.job = "anchor"
        """What the clients compute now: ``anchor`` for F_m(w), or ``train`` for a step."""

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        return {"problem": "bilinear", "clients": 10}

    def make_codec(self) -> Compression:
        """Return the compression of the clients' and the server's messages."""
        return RandomK(self.share, unbiased=True, feedback="none")

    @override
    def unused_settings(self) -> dict[str, str]:
        return {**super().unused_settings(), "selection": "because all clients take part in every step"}

    @override
    def rounds(self, fed: Federation) -> int:
        return self.steps

    def start(self, fed: Federation) -> None:
        """Set w = z, so that the clients first compute F_m(w)."""
        self.z = self.w = fed.model
        self.error = torch.zeros_like(self.z)
        self.to_send: dict[str, Tensor] = {"z": self.z}
        """What the next tasks send to the clients: the first z, F(w) of a new anchor, or a compressed step."""

    def message(self, fed: Federation, task: Task) -> Mapping[str, Tensor]:
        """Send only the newest result, from which the clients compute z, w and z' as the server does."""
        return self.to_send

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Keep an update until those of all clients have arrived."""
        self.replies.append(reply)

    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        """End the run: without one of the clients, steps would lead to the solution of a different problem."""
        raise SimulationError(f"MASHA needs all clients in every step, but the task of client {task.client} was {why}")

    def schedule(self, fed: Federation) -> None:
        """When all clients have replied, compute F(w) or the next z from their updates, and give them the next task."""
        if fed.in_flight:
            return
        replies, self.replies = self.replies, []
        if replies and self.job == "anchor":
            self.complete_anchor(fed, replies)
        elif replies:
            self.step(fed, replies)
        # Clients compute w and z' themselves: `start` saves the simulation this work, and counts as no traffic.
        if self.job == "anchor":
            fed.dispatch(fed.idle(), start=self.w, steps=1, job="anchor", send_start=False)
        else:
            self.z_prime = self.tau * self.z + (1 - self.tau) * self.w - self.gamma * self.F
            fed.dispatch(fed.idle(), start=self.z_prime, steps=1, send_start=False)

    def complete_anchor(self, fed: Federation, replies: list[Reply]) -> None:
        """Compute F(w) from the clients' F_m(w). The next tasks are steps."""
        self.F = torch.stack([reply["anchor"] for reply in replies]).mean(dim=0)
        self.to_send, self.job = {"F": self.F}, "train"
        fed.publish(self.z, used=replies)  # z has not changed, but clients keep F_m(w) only if their updates are used

    def step(self, fed: Federation, replies: list[Reply]) -> None:
        """Compute the next z from the clients' u_m. With probability 1 - tau, it becomes the anchor."""
        u = torch.stack([decompress(self.codec, reply.payload, self.z) for reply in replies])
        v = u.mean(dim=0) + self.error  # the error is 0 in MASHA1
        self.to_send = compress(self.codec, v, fed.rng("compression", self.steps))
        received = decompress(self.codec, self.to_send, self.z)  # Q(v) or C(v), as the clients decode it
        if self.error_feedback:
            self.error = v - received
            self.z = self.z_prime - received  # the clients have multiplied by gamma
        else:
            self.z = self.z_prime - self.gamma * received
        self.steps += 1
        fed.publish(self.z, used=replies)
        if fed.rng("anchor", self.steps).uniform() < 1 - self.tau:
            self.w, self.job = self.z, "anchor"


class Masha2(Masha1):
    """Extragradient steps with top-k compression and error feedback on the clients and the server.

    Traffic     k = share * d numbers and their indices down and up per client and step, 1 d down and up for every
        new anchor
    """

    error_feedback = True

    @override
    def make_codec(self) -> Compression:
        return TopK(self.share, feedback="none")
