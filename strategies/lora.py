"""LoRA: clients train low-rank changes of the model's matrices, which the server merges in one of four ways.

Symbols     p_i: weight of client i, n_i / sum_j n_j (``samples``) or 1 / |S| (``uniform``); S: clients whose updates
            have arrived in this round; W: the weights of a linear layer, ``[out, in]``; r: ``rank``; s = alpha / r;
            B ``[out, r]`` and A ``[r, in]``: the adapters of this layer
Objective   min_{B, A} sum_i p_i F_i(W + s B A) over the adapters of all linear layers. Other parameters do not change.
Client i    K local steps on B and A, from the server's adapters, or for FLoRA from B = 0 and a random A
Server      M = sum_i p_i B_i A_i is the mean of the clients' changes; B' = sum_i p_i B_i;  A' = sum_i p_i A_i
            FedIT      ``naive``     B, A <- B', A'                                 the mean of factors, which is not M
            FFA-LoRA   ``frozen_a``  B <- B', A is never trained                    exact: B' A = M
            FLoRA      ``stacked``   W <- W + s M, and clients begin new adapters   exact
            FedEx-LoRA ``exact``     W <- W + s (M - B' A');  B, A <- B', A'        exact
State       none on clients; the model and the adapters on the server
Traffic     adapters down and up, for FLoRA and FedEx-LoRA also changes of W down; with n = r (out + in) numbers per
            linear layer: FedIT n down, n up; FFA-LoRA r out down, r out up; FLoRA and FedEx-LoRA |S| n down, n up. They
            send the changes of W as factors. A client that has missed rounds downloads all factors that it lacks, or W
            if this is smaller.
Defaults    r = 8, alpha = 16, sample weights
Departures  All clients have the initial model, which is not counted. The adapters are merged into the server's model
            after each round, and the gradients of B and A are computed from the gradient of W: the results are those of
            separate adapters. Except for FLoRA, the initial A is the same in all runs, so that clients of FFA-LoRA need
            not download it. All clients have the same rank.

FedIT is arXiv 2305.05644, FFA-LoRA 2403.12313, FLoRA 2409.05976 and FedEx-LoRA 2410.09432.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from typing_extensions import override

from fedsim import (
    Classification,
    ConfigError,
    Context,
    Draw,
    Federation,
    Layout,
    LocalSGD,
    Regression,
    Reply,
    Round,
    Synchronous,
    Task,
    TensorSpec,
    check_choice,
    check_int,
    check_number,
    reply_weights,
    weighted_sum,
)

Factors = Sequence[tuple[Tensor, Tensor]]
"""The matrices B ``[..., out, r]`` and A ``[..., r, in]`` of each linear layer."""


@dataclass
class LowRankSteps(LocalSGD):
    """Trains the adapters of all linear layers, vectors with all B followed by all A.

    Args:
        merge: how the server merges adapters: naive, frozen_a, stacked or exact.
        rank: r.
        alpha: B A is multiplied by s = alpha / rank.
    """

    merge: str = "naive"
    rank: int = 8
    alpha: float = 16.0
    # In these methods, x are the adapters and not the model, so a user's rule must not override them.
    replaced_methods = ("run", "origin", "make_steps", "one_step", "finish", "payload_spec")
    sent_numbers = 0
    """How many numbers of the adapters clients send: those of B for ``frozen_a``, else all."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.require_zero("prox", because="clients train low-rank adapters, not the parameters that it would hold back")
        if self.optimizer.reads_layers:
            raise ConfigError(f"local.optimizer={type(self.optimizer).__name__}: cannot train low-rank adapters")
        if self.keep_optimizer and self.merge == "stacked":
            raise ConfigError("local.keep_optimizer=true: must be false, clients begin new adapters in each task")

    @override
    def prepare(self, problem: Any) -> None:
        """Find the linear layers of the model."""
        super().prepare(problem)
        weights = set()
        if isinstance(problem, (Classification, Regression)):
            module = problem.module_at(problem.initial())
            layers = [name for name, part in module.named_modules() if isinstance(part, nn.Linear)]
            weights = {f"{name}.weight".lstrip(".") for name in layers} & set(problem.layout.names)  # not frozen ones
        if not weights:
            raise ConfigError("strategy: LoRA needs a torch model with linear layers, such as model=transformer")
        end, shapes = 0, []
        self.places: list[slice] = []  # of each W in the model's vector
        for name, shape in zip(problem.layout.names, problem.layout.shapes, strict=True):
            end += prod(shape)
            if name in weights:
                shapes.append(shape)
                self.places.append(slice(end - prod(shape), end))
        self.b_sizes, self.a_sizes = ([self.rank * shape[side] for shape in shapes] for side in (0, 1))
        self.sent_numbers = sum(self.b_sizes) + (0 if self.merge == "frozen_a" else sum(self.a_sizes))

    def new_adapters(self, draw: Draw) -> Tensor:
        """Return adapters for each key of ``draw``: B is 0, and A uniform up to +- 1 / sqrt(in)."""
        limits = np.repeat([(self.rank / size) ** 0.5 for size in self.a_sizes], self.a_sizes)
        a = limits * (2 * draw.uniform(sum(self.a_sizes)) - 1)
        return torch.from_numpy(np.concatenate([np.zeros((*a.shape[:-1], sum(self.b_sizes))), a], axis=-1))

    def with_frozen_a(self, sent: Tensor) -> Tensor:
        """Return all adapters, given those that were sent: for ``frozen_a`` only B, which belongs to the initial A."""
        rest = self.new_adapters(Draw(0)).to(sent)[self.sent_numbers :]
        return torch.cat([sent, rest.expand(*sent.shape[:-1], -1)], dim=-1)

    def factors(self, adapters: Tensor) -> Factors:
        """Return B and A of each layer."""
        parts = torch.split(adapters, [*self.b_sizes, *self.a_sizes], dim=-1)
        all_b, all_a = parts[: len(self.places)], parts[len(self.places) :]
        n = adapters.shape[:-1]
        return [(b.view(*n, -1, self.rank), a.view(*n, self.rank, -1)) for b, a in zip(all_b, all_a, strict=True)]

    def add(self, x: Tensor, factors: Factors, sign: int = 1) -> Tensor:
        """Return the models ``x [..., d]`` with W + s B A in place of each W, or W - s B A for ``sign = -1``."""
        x = x.clone()
        for place, (b, a) in zip(self.places, factors, strict=True):
            x[..., place] += sign * self.alpha / self.rank * (b @ a).flatten(-2)
        return x

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {"adapters": TensorSpec((self.sent_numbers,), layout.dtype)}

    def origin(self, ctx: Context) -> Tensor:
        """Return the first adapters, and compute the W to which they belong."""
        if self.merge == "stacked":
            self.base = ctx.start
            return self.new_adapters(ctx.rng("adapters")).to(ctx.start)
        adapters = self.with_frozen_a(ctx.message["adapters"])
        self.base = self.add(ctx.start, self.factors(adapters), -1)
        return adapters

    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        """Return the gradients s G A^T and s B^T G of B and A, with G the gradient of W + s B A."""
        factors, s = self.factors(x), self.alpha / self.rank
        gradient = super().direction(ctx, self.add(self.base, factors), batch)
        of_b, of_a = [], []
        for place, (b, a) in zip(self.places, factors, strict=True):
            g = s * gradient[:, place].view(len(x), b.shape[1], a.shape[2])
            of_b.append((g @ a.mT).flatten(1))
            of_a.append((b.mT @ g).flatten(1))
        return torch.cat(of_b + of_a, dim=1)

    def apply_gradient(self, ctx: Context, x: Tensor, g: Tensor, memory: dict[str, Tensor]) -> Tensor:
        """Change the adapters, but not a frozen A."""
        # Without its gradient, A does not count in the norm for `clip`; without its values, weight decay leaves it out.
        sent = self.sent_numbers
        g, trained = (torch.cat([each[:, :sent], torch.zeros_like(each[:, sent:])], dim=-1) for each in (g, x))
        return torch.cat([super().apply_gradient(ctx, trained, g, memory)[:, :sent], x[:, sent:]], dim=-1)

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        """Return the adapters, without a frozen A."""
        if self.keep_model:  # the adapters are not a whole model
            ctx.state["own"] = self.add(self.base, self.factors(x))
        return {"adapters": x[:, : self.sent_numbers]}

    def untrained_payload(
        self, start: Tensor, message: Mapping[str, Tensor], state: Mapping[str, Tensor], rng: Callable[[str], Draw]
    ) -> dict[str, Tensor]:
        """Return the first adapters, so that privacy clips their change."""
        first = self.new_adapters(rng("adapters")).to(start) if self.merge == "stacked" else message["adapters"]
        return {"adapters": first}


class LoRA(Synchronous):
    """Synchronous rounds, in which clients train and send low-rank adapters of the model's linear layers.

    Args:
        merge: how the server merges adapters: naive, frozen_a, stacked or exact.
        rank: r, the rank of a client's change of each matrix.
        alpha: changes are multiplied by s = alpha / rank.
        weighting: weights of updates: samples or uniform.
    """

    sends_model = False
    no_server_reason = "merges adapters instead of adding a step to its model"

    def __init__(
        self,
        local: LocalSGD | None = None,
        merge: str = "naive",
        rank: int = 8,
        alpha: float = 16.0,
        weighting: str = "samples",
        round: Round | None = None,
    ) -> None:
        self.merge = check_choice("merge", merge, ("naive", "frozen_a", "stacked", "exact"))
        rank = check_int("rank", rank, minimum=1, maximum=10_000)
        alpha = check_number("alpha", alpha, above=0)
        super().__init__(LowRankSteps.wrapping(local, merge=merge, rank=rank, alpha=alpha), round)
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        # Steps on B and on the A that stays between rounds enlarge each other, and diverge with the usual rate.
        is_stable = given.get("strategy.merge") in ("frozen_a", "stacked")
        is_tuned = any(key.startswith(("local.", "schedule", "strategy.alpha", "strategy.rank")) for key in given)
        return {} if is_stable or is_tuned else {"local.lr": 0.03}

    @property
    def rule(self) -> LowRankSteps:
        """The local rule, which also knows the layers."""
        rule = self.jobs["train"]
        assert isinstance(rule, LowRankSteps)
        return rule

    def start(self, fed: Federation) -> None:
        """Set B = 0 and a random A."""
        self.adapters = self.rule.new_adapters(Draw(0)).to(fed.model)
        self.missed = np.zeros((fed.clients, len(self.rule.places)), dtype=np.int64)
        """How many numbers each client must download to know each W."""

    def message(self, fed: Federation, task: Task) -> Mapping[str, Tensor]:
        """Send the adapters, and zeros in place of all factors that the client lacks.

        The run gives it the current model, so that only the size of these factors matters.
        """
        missed = int(self.missed[task.client].sum())
        self.missed[task.client] = 0
        message = {} if self.merge == "stacked" else {"adapters": self.adapters[: self.rule.sent_numbers]}
        return {**message, "missed": fed.model.new_zeros(missed)} if missed else message

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Merge the adapters, and return the model with W + s B A in place of each W."""
        rule, p = self.rule, reply_weights(replies, self.weighting)
        adapters = [rule.with_frozen_a(reply["adapters"]) for reply in replies]
        base = rule.add(fed.model, rule.factors(self.adapters), -1)
        if self.merge != "stacked":
            self.adapters = weighted_sum(adapters, p)
        if self.merge in ("naive", "frozen_a"):
            return rule.add(base, rule.factors(self.adapters))
        by_layer = zip(*map(rule.factors, adapters), strict=True)
        # All B_i side by side, times all p_i A_i one below the other, are M.
        stacked = [
            (torch.cat([b for b, _ in pairs], dim=1), torch.cat([w * a for w, (_, a) in zip(p, pairs, strict=True)]))
            for pairs in by_layer
        ]
        # M - B' A' = sum_i p_i (B_i - B') (A_i - A') needs one pair of factors less.
        sent = (len(replies) - (self.merge == "exact")) * np.add(rule.b_sizes, rule.a_sizes)
        self.missed = np.minimum(self.missed + sent, [place.stop - place.start for place in rule.places])
        return rule.add(base, stacked)
