"""HeteroFL, FedRolex and federated dropout: the slower a client is, the narrower is the model that it trains.

Sources     Diao et al. 2021, arXiv 2010.01264; Alam et al. 2022, arXiv 2212.01548; Caldas et al. 2018, arXiv 1812.07210
Symbols     r_i: rate of client i, one of ``rates``; W: units or channels of a hidden layer; x^t: the server's model
            after t rounds; M_i: 1 for the numbers of x that client i holds in this round, else 0; eta_l: ``local.lr``;
            g_i: gradient of the loss of its narrow model over a mini-batch; d, d_i: numbers in x and in M_i
Objective   min_x sum_i p_i F_i(M_i x), F_i the mean loss of client i; the whole model x is evaluated
Submodel    k = ceil(r_i W) units of each hidden layer; inputs and outputs stay
            HeteroFL: 0 .. k - 1;  FedRolex: t .. t + k - 1 modulo W;  federated dropout: k random ones
Client i    K steps x_{k+1} = x_k - eta_l g_i(x_k) from x_0 = M_i x^t, with the output of each hidden layer divided by
            r_i (the scaler);  Delta_i = x_K - x_0
Server      x^{t+1} = x^t + eta_g sum_{i in S} w_i M_i Delta_i / sum_{i in S} w_i M_i, S the clients whose updates have
            arrived; a number that no client holds stays. w_i = n_i (``samples``) or 1 (``uniform``)
State       none on clients, d on the server
Traffic     d_i down, d_i up per client and round, the size of its submodel; the units are not sent
Defaults    r = 1, 1/2, 1/4, 1/8, 1/16 for a fifth of the clients each, equal weights, the scaler, and gradients clipped
            to the norm 1, as in Flower's baseline of HeteroFL. The other two methods have the same defaults.
Departures  The baseline masks the classes that a client lacks; here this is ``mask_classes``, which is off. It clips
            the gradients of all clients; here only those with r_i < 1, so that the others make FedAvg's steps. Its
            BatchNorm keeps no statistics in training; here each running statistic comes from the widest models that
            hold it in the round. If all r_i < 1 and the units move, evaluations and saved models get statistics that
            are measured with the whole model. GroupNorm with G groups gets gcd(G, k). A norm would undo the scaler, so
            none comes before it.

With all rates 1, this is FedAvg.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from typing_extensions import override

from fedsim import (
    Classification,
    ConfigError,
    Context,
    Federation,
    Layout,
    LocalSGD,
    LossContext,
    Reply,
    Strategy,
    Task,
    TensorSpec,
    check_bool,
    check_choice,
    check_number,
    check_optional_number,
    reply_weights,
    share_by_speed,
    weighted_sum,
    widened,
)
from fedsim.strategies.fedavg import FedAvg

Integers = NDArray[np.int64]


class HeteroFL(FedAvg):
    """FedAvg whose clients train the first k units of each hidden layer, the default of ``kept_units``.

    Args:
        rates: widths of the submodels, as shares of the hidden units, in (0, 1]; default [1, 0.5, 0.25, 0.125, 0.0625].
            Each entry goes to equally many clients; repeat one to give it to more.
        assign: which clients get the small submodels: speed for the slowest ones, or random.
        scaler: whether clients divide the output of each hidden layer by their submodel's entry in ``rates``.
        scaler_clip: largest norm of a gradient of a submodel with the scaler; without it, deep models diverge.
        mask_classes: whether clients leave out the outputs of classes of which they have no example.
    """

    calls_aggregator = False
    no_aggregator_reason = "averages each number over the clients that hold it, and has no whole updates"
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        rates: list[float] | float | None = None,
        assign: str = "speed",
        scaler: bool = True,
        scaler_clip: float | None = 1.0,
        mask_classes: bool = False,
        weighting: str = "uniform",
        **settings: Any,
    ) -> None:
        rates = [1.0, 0.5, 0.25, 0.125, 0.0625] if rates is None else rates
        given = list(rates) if isinstance(rates, (Sequence, np.ndarray)) and not isinstance(rates, str) else [rates]
        if not given:
            raise ConfigError("rates=[]: give at least one rate, such as [1,0.5]")
        self.rates = [check_number("rates", rate, above=0, maximum=1) for rate in given]
        self.assign = check_choice("assign", assign, ("speed", "random"))
        self.scaler, self.mask_classes = check_bool("scaler", scaler), check_bool("mask_classes", mask_classes)
        self.scaler_clip = check_optional_number("scaler_clip", scaler_clip, above=0)
        super().__init__(OwnClasses.wrapping(local) if mask_classes else local, weighting, **settings)
        rule, widest_first = self.jobs["train"], sorted(set(self.rates), reverse=True)
        self._job_of = {rate: f"narrow_{level}" if level else "train" for level, rate in enumerate(widest_first)}
        clips = [clip for clip in (rule.clip, self.scaler_clip if scaler else None) if clip is not None]
        clipped = rule.replace(clip=min(clips, default=None))
        self.jobs = {job: (clipped if r < 1 else rule).narrowed(r, scaler) for r, job in self._job_of.items()}

    @override
    def unused_settings(self) -> dict[str, str]:
        found = super().unused_settings()
        if len(self.jobs) == 1:
            found["strategy.assign"] = "with one rate"
        if not self.scaler:
            found["strategy.scaler_clip"] = "with strategy.scaler=false"
        if min(self.rates) == 1:
            found |= dict.fromkeys(("strategy.scaler", "strategy.scaler_clip"), "if all rates are 1")
        return found

    def start(self, fed: Federation) -> None:
        """Give each client its rate r_i."""
        self.rate_of = share_by_speed(fed, self.jobs["train"], self.rates)
        """r_i, ``[clients]``."""
        if self.assign == "random":
            clients = np.flatnonzero(fed.samples)
            self.rate_of[clients] = np.sort(self.rate_of[clients])[fed.rng("rates").permutation(len(clients))]
        self._output_layer = output_layer(fed) if self.mask_classes else ""
        if fed.layout.statistics and max(self.rates) < 1:
            # Units that are never trained would get the scale of the others from measured statistics, which harms.
            self.measures_statistics = self.redefines(Strategy, "kept_units")
            if not self.measures_statistics:
                logging.getLogger("fedsim").warning(
                    "strategy.rates=%s: no client trains the whole width, so the global model has untrained units and "
                    "the BatchNorm statistics of submodels; add the rate 1, or take strategy=fedrolex", self.rates,
                )  # fmt: skip

    @override
    def views(self, fed: Federation) -> Mapping[str, Tensor]:
        return {"global": fed.measured_model} if self.measures_statistics else super().views(fed)

    def dispatch(self, fed: Federation, clients: Integers) -> list[int]:
        """Give each client a task with the model of its rate, which is also the task's tag."""
        steps, tasks = self.steps_of_round(fed, clients), []
        for rate, job in self._job_of.items():
            chosen = self.rate_of[clients] == rate
            tasks += fed.dispatch(clients[chosen], steps=None if steps is None else steps[chosen], job=job, tag=rate)
        return tasks

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Return x^{t+1} = x^t + eta_g sum_i w_i M_i Delta_i / sum_i w_i M_i."""
        weights = reply_weights(replies, self.weighting)
        total, holders = widened(fed.layout.zeros()), widened(fed.layout.zeros())
        for reply, weight in zip(replies, weights, strict=True):
            mask = self.mask(fed, reply)
            total.add_(reply["delta"] * mask, alpha=weight)
            holders.add_(mask, alpha=weight)
        # The weights have the sum 1 but for rounding. Dividing by it gives numbers that all hold the bits of FedAvg.
        holders /= weighted_sum([holders.new_ones(1)] * len(weights), weights)
        step = torch.where(holders > 0, total / holders, 0).to(fed.layout.dtype)
        return fed.model.add_(self.server(self.server_lr * step))

    def mask(self, fed: Federation, reply: Reply) -> Tensor:
        """Return M_i, ``[d]``."""
        if not self.mask_classes:
            return reply["held"]
        mask = reply["held"].clone()
        for name, part in fed.layout.split(mask).items():
            if name.rpartition(".")[0] == self._output_layer:
                part.transpose(0, -1).logical_and_(reply["classes"])  # the first axis has the classes
        return mask


class FedRolex(HeteroFL):
    """HeteroFL whose units move on by one in each round, so that all are trained equally often."""

    works_on_any_device = True

    def kept_units(self, fed: Federation, task: Task, layer: int, width: int, count: int) -> Integers:
        """Return k units from t on, cyclically."""
        return (fed.round + np.arange(count)) % width


class FederatedDropout(HeteroFL):
    """HeteroFL whose clients get random units in each round."""

    works_on_any_device = True

    def kept_units(self, fed: Federation, task: Task, layer: int, width: int, count: int) -> Integers:
        """Return k random units."""
        return fed.rng("kept units", fed.round, task.client, layer).choice(width, count)


# ---- mask_classes --------------------------------------------------------------------------------------


@dataclass
class OwnClasses(LocalSGD):
    """Local steps in which the logits of absent classes are 0. Clients also send which classes they have."""

    replaced_methods = ("run", "client_loss")  # a user's rule must not override these
    has_class = torch.zeros(0, 0, dtype=torch.uint8)  # [clients, classes]

    @override
    def prepare(self, problem: Any) -> None:
        super().prepare(problem)
        if not (isinstance(problem, Classification) and problem.targets == "classes" and problem.loss != "binary"):
            raise ConfigError("strategy.mask_classes=true: needs classification with an output for each class")
        labels = (problem.train_y[problem.rows(client)] for client in range(problem.clients))
        self.has_class = torch.stack([each.bincount(minlength=problem.outputs) > 0 for each in labels]).byte()

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return super().payload_spec(layout) | {"classes": TensorSpec((self.has_class.shape[1],), torch.uint8)}

    @override
    def client_loss(self, module: nn.Module, batch: Any, client: LossContext) -> Tensor:
        return client.loss_of(client.current.outputs.masked_fill(client.class_counts == 0, 0))

    @override
    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        return super().finish(ctx, x) | {"classes": self.has_class[ctx.clients]}


def output_layer(fed: Federation) -> str:
    """Return the name of the last linear layer or convolution that the model calls."""
    network, example = fed.network(fed.model)
    called: list[nn.Module] = []
    names: dict[nn.Module, str] = {layer: name for name, layer in network.named_modules()}
    for layer in names:
        if isinstance(layer, (nn.Linear, nn.Conv1d, nn.Conv2d)):
            layer.register_forward_hook(lambda layer, *_: called.append(layer))
    network(example)
    return names[called[-1]]
