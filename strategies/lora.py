"""LoRA: clients train low-rank changes of the model's matrices, which the server merges in one of five ways.

Symbols     p_i: weight of client i, n_i / sum_j n_j (``samples``) or 1 / |S| (``uniform``); S: clients whose updates
            have arrived in this round; W: the weights of a linear layer, ``[out, in]``; r_i: rank of client i, which is
            ``rank``, or one of ``ranks`` by its speed; r: the largest rank; s_i = alpha / r_i; s = alpha / r;
            B ``[out, r]`` and A ``[r, in]``: the server's adapters of this layer
Objective   min_{B, A} sum_i p_i F_i(W + s B A) over the adapters of the linear layers. A ``head`` is trained in full
            and averaged. Other parameters do not change.
Client i    K local steps on W + s_i B_i A_i, from B_i = B[:, :r_i] and A_i = A[:r_i] s / s_i, or for FLoRA from B_i = 0
            and a random A_i
Server      pads B_i and A_i s_i / s with zeros to the rank r. Then s M, with M = sum_i p_i B_i A_i, is the mean of the
            clients' changes; B' = sum_i p_i B_i;  A' = sum_i p_i A_i
            FedIT      ``naive``     B, A <- B', A'                                 the mean of factors, which is not M
            FFA-LoRA   ``frozen_a``  B <- B', A is never trained                    exact: B' A = M
            FLoRA      ``stacked``   W <- W + s M, and clients begin new adapters   exact
            FedEx-LoRA ``exact``     W <- W + s (M - B' A');  B, A <- B', A'        exact
            HLoRA      ``svd``       U diag(sigma) V^T = M;  B <- U[:, :r];  A <- (diag(sigma) V^T)[:r]   the nearest
                                                                                    matrix of rank r
State       none on clients; the model and the adapters on the server
Traffic     adapters down and up, for FLoRA and FedEx-LoRA also changes of W down; with n_i = r_i (out + in) numbers per
            linear layer: FedIT and HLoRA n_i down, n_i up; FFA-LoRA r out down, r out up; FLoRA sum_{j in S} n_j down,
            n_i up; FedEx-LoRA n_i - min_j n_j more down. These two send the changes of W as factors. A client that has
            missed rounds downloads all factors that it lacks, or W if this is smaller.
Defaults    r_i = 8, alpha = 16; for HLoRA the ranks 4, 8 and 16 in equal shares, and alpha = 4; sample weights
Departures  All clients have the initial model, which is not counted. The adapters are merged into the server's model
            after each round, and the gradients of B and A are computed from the gradient of W: the results are those of
            separate adapters. Except for FLoRA, the initial A is the same in all runs, so that clients of FFA-LoRA need
            not download it. A model of peft has adapters already: FedIT with one rank and FFA-LoRA train these, and its
            other trainable parameters. Otherwise new adapters with peft's layers, rank and alpha change the weights
            below them.

FedIT is arXiv 2305.05644, FFA-LoRA 2403.12313, FLoRA 2409.05976 and FedEx-LoRA 2410.09432. HLoRA is 2503.00813, as
NVFlare implements it. The clients' steps are in ``lora_steps.py``.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, MutableSequence, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.functional import pad
from typing_extensions import override

from fedsim import (
    ConfigError,
    Draw,
    Federation,
    LocalSGD,
    Reply,
    Round,
    Synchronous,
    Task,
    check_choice,
    check_int,
    check_number,
    reply_weights,
    share_by_speed,
    weighted_sum,
)
from fedsim.strategies.lora_steps import LowRankSteps


def _truncated_svd(b: Tensor, a: Tensor, rank: int) -> tuple[Tensor, Tensor]:
    """Return U and diag(sigma) V^T of the product ``b a`` for its largest singular values, without forming it."""
    (left, of_b), (right, of_a) = torch.linalg.qr(b.double()), torch.linalg.qr(a.double().T)
    u, sigma, vt = torch.linalg.svd(of_b @ of_a.T, full_matrices=False)
    # With sqrt(sigma) on both sides, a direction with sigma = 0 would never get a gradient again.
    u, rest = left @ u[:, :rank], sigma[:rank, None] * vt[:rank] @ right.T
    signs = u.gather(0, u.abs().argmax(0, keepdim=True)).sign()  # LAPACK may choose either
    lacking = rank - len(rest)  # a layer may be narrower than the rank
    return pad(u * signs, (0, lacking)).to(b), pad(signs.T * rest, (0, 0, 0, lacking)).to(a)


def _names(key: str, value: Any) -> list[str] | None:
    """Return a setting with one or several names of layers as a list. Layers of a sequence have numbers as names."""
    if value is None:
        return None
    names = list(value) if isinstance(value, (MutableSequence, tuple)) else [value]
    if not all(type(name) in (str, int) for name in names):
        raise ConfigError(f"{key}={value}: must be a list of names of layers, such as [query,value]")
    return [str(name) for name in names]


def _checked_ranks(ranks: Any, rank: int, merge: str) -> list[int] | None:
    """Return the setting ``ranks`` as a list in ascending order, if it fits the other two."""
    if ranks is None:
        return None
    ranks = list(ranks) if isinstance(ranks, (MutableSequence, tuple, range, np.ndarray)) else [ranks]
    if not ranks:
        raise ConfigError(f"ranks={ranks}: must be a list of ranks, such as [4,8,16]")
    checked = sorted(check_int("ranks", each, minimum=1, maximum=10_000) for each in ranks)
    if rank not in (LowRankSteps.rank, checked[-1]):
        raise ConfigError(f"rank={rank}: has no effect with ranks={checked}; for one rank, set strategy.ranks=[{rank}]")
    if merge == "frozen_a":
        raise ConfigError(f"ranks={checked}: all clients of FFA-LoRA have one frozen A; take flora, hlora or fedit")
    return checked


def _stable_rate(given: Mapping[str, Any]) -> float | None:
    """Return a stable ``local.lr`` for the settings that the user has given: steps grow with s_i = alpha / r_i."""
    try:
        ranks = given.get("strategy.ranks") or given.get("strategy.rank", LowRankSteps.rank)
        s = max(given.get("strategy.alpha", LowRankSteps.alpha) / (ranks if type(ranks) is int else min(ranks)), 1)
    except (TypeError, ZeroDivisionError):  # the constructor rejects these settings
        return None
    of_new_adapters = min(0.1, 0.4 / s**2)
    rates = {"svd": 0.1 / s**2, "stacked": of_new_adapters, "frozen_a": of_new_adapters}
    # In the other methods, steps on B and on the A that stays between rounds enlarge each other.
    return float(f"{rates.get(str(given.get('strategy.merge')), min(0.03, 0.06 / s)):.2g}")


class LoRA(Synchronous):
    """Synchronous rounds, in which clients train and send low-rank adapters of the model's linear layers.

    Args:
        merge: how the server merges adapters: naive, frozen_a, stacked, exact or svd.
        rank: r, the rank of a client's change of each matrix.
        alpha: changes are multiplied by s = alpha / rank.
        weighting: weights of updates: samples or uniform.
        layers: names of the linear layers or convolutions that get adapters, such as ``[query, value]`` or
            ``[h.5.*.c_attn]``; None for all linear layers that are not frozen, including those of attention.
        head: names of the layers that are trained in full and averaged; None for the head of a Hugging Face model for
            classification, and no layer of other models.
        ranks: heterogeneous ranks in place of ``rank``, such as ``[4, 8, 16]``. Equal shares of the clients get them,
            and faster clients get larger ones.
    """

    ranks: list[int] | None = None
    sends_model = False
    no_server_reason = "merges adapters instead of adding a step to its model"
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        merge: str = "naive",
        rank: int = 8,
        alpha: float = 16.0,
        weighting: str = "samples",
        round: Round | None = None,
        layers: list[str] | None = None,
        head: list[str] | None = None,
        ranks: list[int] | int | None = None,
    ) -> None:
        self.merge = check_choice("merge", merge, ("naive", "frozen_a", "stacked", "exact", "svd"))
        rank = check_int("rank", rank, minimum=1, maximum=10_000)
        alpha = check_number("alpha", alpha, above=0)
        chosen: dict[str, Any] = {"adapted_layers": _names("layers", layers), "head_layers": _names("head", head)}
        if chosen["adapted_layers"] == []:
            raise ConfigError("layers=[]: must name a layer, or be null for all linear layers")
        self.ranks = _checked_ranks(ranks, rank, merge)
        if self.ranks:
            rank, chosen["is_one_of_ranks"] = self.ranks[-1], True
        super().__init__(LowRankSteps.wrapping(local, merge=merge, rank=rank, alpha=alpha, **chosen), round)
        self.jobs |= {f"rank {r}": self.rule.replace(rank=r) for r in self.ranks or () if r < rank}
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        own: dict[str, Any] = {"local.lr": _stable_rate(given)}
        freezes = given.get("model.lora") is None and given.get("model.train", "layers") == "layers"
        if given.get("model") == "huggingface" and freezes:  # its other weights then need no gradients
            own["model.train"] = "layers"
            if given.get("strategy.layers"):
                own["model.layers"] = given["strategy.layers"]
        return own

    @property
    def rule(self) -> LowRankSteps:
        """The local rule of the largest rank, which also knows the layers."""
        return self.rule_of("train")

    def rule_of(self, job: str) -> LowRankSteps:
        """Return the local rule of a job. Each rank has one."""
        rule = self.jobs[job]
        assert isinstance(rule, LowRankSteps)
        return rule

    @override
    def check_federation(self, fed: Federation) -> None:
        super().check_federation(fed)
        rule = self.rule
        smallest = min(self.ranks or [rule.rank])
        rate = np.max(rule.lr) * (rule.alpha / smallest) ** 2  # of the steps on W, because B is orthonormal
        if self.merge == "svd" and rule.uses_sgd and rule.alpha > smallest and rate > 0.25:
            logging.getLogger("fedsim").warning(
                "strategy.alpha=%g: with merge=svd, clients of rank %d train as with the rate %.2g, and may diverge; "
                "lower alpha to this rank, or local.lr", rule.alpha, smallest, rate,
            )  # fmt: skip

    def start(self, fed: Federation) -> None:
        """Set B = 0 and a random A, and give each client its rank."""
        if self.ranks:
            self.client_ranks = share_by_speed(fed, self.rule, self.ranks)
        self.adapters = self.rule.first_adapters(Draw(0), fed.model)
        self.missed = np.zeros((fed.clients, len(self.rule.places)), dtype=np.int64)
        """How many numbers each client must download to know each W."""

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Share the ranks again if a client has joined."""
        if self.ranks and fed.samples[before == 0].any():
            self.client_ranks = share_by_speed(fed, self.rule, self.ranks)

    def dispatch(self, fed: Federation, clients: NDArray[np.int64]) -> list[int]:
        """Let each client start from the first r_i directions of the adapters."""
        if not self.ranks:
            return super().dispatch(fed, clients)
        rule, tasks = self.rule, []
        for r in sorted(set(self.client_ranks[clients].tolist())):
            self.job = f"rank {r}" if r < rule.rank else "train"
            if r < rule.rank and self.merge != "stacked":
                self.start_model = rule.add(fed.model, [(b[:, r:], a[r:]) for b, a in rule.factors(self.adapters)], -1)
            tasks += super().dispatch(fed, clients[self.client_ranks[clients] == r])
            self.job, self.start_model = "train", None
        return tasks

    def message(self, fed: Federation, task: Task) -> Mapping[str, Tensor]:
        """Send the adapters, and zeros in place of all factors that the client lacks.

        The run gives it the current model, so that only the size of these factors matters.
        """
        missed = int(self.missed[task.client].sum())
        if missed and self.merge == "stacked":  # other methods send the head with the adapters
            missed += sum(self.rule.head_sizes)
        self.missed[task.client] = 0
        own, message = self.rule_of(task.job), {}
        if self.merge != "stacked":
            message["adapters"] = self.rule.resized(self.adapters, own.rank)[: own.sent_numbers]
        return {**message, "missed": fed.model.new_zeros(missed)} if missed else message

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Merge the adapters, and return the model with W + s B A in place of each W."""
        rule, p = self.rule, reply_weights(replies, self.weighting)
        senders = [self.rule_of(reply.task.job) for reply in replies]
        adapters = [
            own.resized(own.with_frozen_a(reply["adapters"]), rule.rank)
            for own, reply in zip(senders, replies, strict=True)
        ]
        base = rule.add(fed.model, rule.factors(self.adapters), -1)
        mean = weighted_sum(adapters, p)
        if self.merge != "stacked":
            self.adapters = mean
        if self.merge in ("naive", "frozen_a"):
            return rule.merged(base, mean)
        by_layer = zip(*map(rule.factors, adapters), strict=True)
        # All B_i side by side, times all p_i A_i one below the other, are M.
        stacked = [
            (torch.cat([b for b, _ in pairs], dim=1), torch.cat([w * a for w, (_, a) in zip(p, pairs, strict=True)]))
            for pairs in by_layer
        ]
        if self.merge == "svd":
            self.adapters = rule.with_factors(mean, [_truncated_svd(b, a, rule.rank) for b, a in stacked])
            return rule.merged(base, self.adapters)
        # M - B' A' = sum_i p_i B_i (A_i - A') needs one pair of factors less, of the smallest rank.
        sizes = np.array([np.add(own.b_sizes, own.a_sizes) for own in senders])
        sent = sizes.sum(0) - (self.merge == "exact") * sizes.min(0)
        self.missed = np.minimum(self.missed + sent, [place.stop - place.start for place in rule.places])
        return rule.merged(base, mean, stacked)
