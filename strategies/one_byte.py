"""Just One Byte (per Gradient): slopes along random directions are all that is sent (Zelikman et al. 2023, arXiv
2306.10015).

Symbols     N: machines that have examples, which are clients without a server; F_i: mean loss of machine i;
            l_i(x): its loss over a mini-batch; x: the model, of which every machine has a copy; S: ``directions``;
            r: ``radius``; d: number of parameters
Objective   min_x 1/N sum_i F_i(x)
Machine i   for s = 1 .. S: z_is ~ N(0, I) from a seed that all machines know, a new mini-batch, and the slope
            g_is = (l_i(x + r z_is) - l_i(x - r z_is)) / (2 r);  sends each slope as a byte q_is to all other machines
Byte        one bit for the sign of g, seven for p = round(16 ln |g|) from -63 to 63. It stands for
            q = sign(g) exp(p / 16), which is at most 3.2 % off if |g| is from 0.02 to 51.
All         when all bytes have arrived, draw all z_is again and set x <- x - lr 1/(N S) sum_i sum_s q_is z_is
State       d on every machine (x)
Traffic     S bytes from every machine to every other one per round; nothing to or from a server
Defaults    S = 30, r = 0.001 and mini-batches of 64 examples, as in the authors' code. Its learning rate is for another
            scale of z. The variance of a step grows with d / (N S), and the largest stable rate falls with it.
Departures  The authors' code uses 8 bits beside the sign, and sends the slopes unquantised. Its version for PyTorch
            divides by sqrt(N S), which is a larger rate. All copies of x are equal to the bit, because every machine
            adds the same numbers in the same order, so the simulation computes only one. No machine may miss a round.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import (
    ConfigError,
    Context,
    Federation,
    Layout,
    LocalSGD,
    PlannedTask,
    Reply,
    Strategy,
    Task,
    TensorSpec,
    Work,
    check_int,
    check_number,
    widened,
)


def to_bytes(slopes: Tensor) -> Tensor:
    """Return one byte for each number g: p + 64, and 128 more if g is negative; 0 stands for g = 0."""
    p = (16 * slopes.abs().log()).round().clamp(-63, 63)
    return torch.where(slopes == 0, 0, p + 64 + 128 * (slopes < 0)).to(torch.uint8)


def from_bytes(sent: Tensor) -> Tensor:
    """Return the numbers that the bytes stand for, in float64."""
    size = ((sent % 128).double() - 64).div(16).exp()
    return torch.where(sent == 0, 0, torch.where(sent < 128, size, -size))


def directions(seed: int, x: Tensor) -> Iterator[Tensor]:
    """Yield z_i1, z_i2, ..., each with the size and dtype of the model ``x [d]``, from the seed of machine i."""
    generator = torch.Generator().manual_seed(seed)  # always on the CPU: GPUs would draw other numbers
    while True:
        yield torch.randn(len(x), dtype=x.dtype, generator=generator).to(x.device)


@dataclass
class Slopes(LocalSGD):
    """Measures the slope of the loss along a random direction in each step, and sends the slopes as bytes.

    Args:
        radius: r.
    """

    steps: int = 30
    batch_size: int | None = 64
    radius: float = 1e-3

    @override
    def prepare(self, problem: Any) -> None:
        reason = problem.unused_settings().get("local.batch_size")
        if reason and self.batch_size not in (None, Slopes.batch_size):
            raise ConfigError(f"strategy.batch_size={self.batch_size}: has no effect {reason}; leave it out")
        problem.require_example_losses()

    @property
    @override
    def gradients_per_step(self) -> int:
        return 0  # instead, extra_gradients() has the time of the two losses of a step

    @override
    def extra_gradients(self, samples: NDArray[np.int64]) -> NDArray[np.int64]:
        return np.full_like(samples, math.ceil(2 * self.steps / 3))

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        return [task.in_steps("loss", 2)]

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {"bytes": TensorSpec((self.steps,), torch.uint8)}

    @override
    def run(self, ctx: Context) -> dict[str, Tensor]:
        x, slopes = ctx.start, []
        streams = [directions(int(seed), x[0]) for seed in ctx.message["seed"]]
        for batch in ctx.batches():
            step = self.radius * torch.stack([next(each) for each in streams])
            slopes.append((ctx.loss(x + step, batch) - ctx.loss(x - step, batch)) / (2 * self.radius))
        return {"bytes": to_bytes(torch.cat(slopes, dim=1))}


class OneByte(Strategy):
    """Machines that train copies of a model without gradients, and send one byte for each direction that they try.

    Args:
        lr: learning rate.
        directions: S, the number of random directions that a machine tries in a round.
        radius: r, how far a machine moves the model in both directions.
        batch_size: number of examples for each direction; None takes all examples of the machine.
    """

    all_clients_participate = clients_compute_model = True
    has_server = False
    no_server_reason = "has no server"
    works_on_any_device = True

    def __init__(
        self, lr: float = 0.01, directions: int = 30, radius: float = 1e-3, batch_size: int | None = 64
    ) -> None:
        self.directions = check_int("directions", directions, minimum=1, maximum=10**6)
        self.radius = check_number("radius", radius, above=0)
        super().__init__(Slopes(steps=self.directions, batch_size=batch_size, radius=self.radius))
        self.lr = check_number("lr", lr, above=0)
        self.steps = 0
        """Number of steps of the model so far; each is a round of the run."""
        self.replies: list[Reply] = []
        """The results of this round."""
        self.on_the_way = 0
        """Number of messages that have not arrived."""

    @override
    def unused_settings(self) -> dict[str, str]:
        reason = "because all machines take part in every round"
        return {**super().unused_settings(), "selection": reason}

    @override
    def rounds(self, fed: Federation) -> int:
        return self.steps

    def seed(self, fed: Federation, client: int) -> int:
        """Return the seed of a machine's directions in this round, which all machines know."""
        return fed.rng("directions", client, self.steps).torch_seed()

    def message(self, fed: Federation, task: Task) -> Mapping[str, Tensor]:
        """Pass the seed to the machine's own task, which causes no traffic."""
        return {"seed": torch.tensor(self.seed(fed, task.client))}

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Send the machine's bytes to all others."""
        self.replies.append(reply)
        for other in range(fed.clients):
            if other != reply.client:
                fed.send(reply.client, other, bytes=reply["bytes"])
                self.on_the_way += 1

    def on_message(self, fed: Federation, src: int, dst: int, payload: Mapping[str, Tensor], tag: Any) -> None:
        """Count the messages that have arrived."""
        self.on_the_way -= 1

    def schedule(self, fed: Federation) -> None:
        """When all machines have all bytes, change the model, and begin the next round."""
        if fed.in_flight or self.on_the_way:
            return
        if self.replies:
            sent = {reply.client: reply["bytes"] for reply in self.replies}
            fed.publish(fed.model - self.lr * self.gradient(fed, sent), used=self.replies)
            self.replies = []
            self.steps += 1
        fed.dispatch(fed.idle(), transfer=False)

    def gradient(self, fed: Federation, sent: Mapping[int, Tensor]) -> Tensor:
        """Return 1/(N S) sum_i sum_s q_is z_is, as every machine computes it from the bytes ``sent`` by all."""
        x = fed.model
        total = widened(torch.zeros_like(x))
        for client in sorted(sent):  # in any other order, the copies of the model would differ by rounding errors
            slopes = from_bytes(sent[client]).tolist()
            for slope, z in zip(slopes, directions(self.seed(fed, client), x), strict=False):
                total.add_(z, alpha=slope)
        return (total / (len(sent) * self.directions)).to(x.dtype)
