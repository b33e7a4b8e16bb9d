"""FedLC: in training, clients lower the logits of their rare classes (Zhang et al. 2022, arXiv 2209.00189).

Symbols     N: clients that have examples; n_i, n: examples of client i, of all clients; n_ic: examples of client i in
            class c; f_c(x): logit of class c for an example of class y; x^t: the server's model after t rounds;
            eta_l: ``local.lr``; d: number of parameters
Objective   min_x sum_i p_i F_i(x), p_i = n_i / n (``samples``) or 1 / N (``uniform``), F_i the mean over the examples
            of client i of -log(e^{h_y} / sum_c e^{h_c}) with the calibrated logits h_c = f_c(x) - tau n_ic^(-1/4)
Client i    K_i steps x_{k+1} = x_k - eta_l g_i(x_k) from x_0 = x^t, g_i the gradient of F_i over a mini-batch;
            Delta_i = x_K - x^t
Server      as FedAvg: x^{t+1} = x^t + eta_g sum_{i in S} w_i Delta_i, S the clients whose updates have arrived
State       none on clients, d on the server
Traffic     1 d down, 1 d up per client and round; the n_ic are not sent
Defaults    tau = 1, and n_ic = 1e-8 for a class that the client lacks, as in FL-bench (github.com/KarhouTam/FL-bench).
            The logit of such a class is lowered by 100 tau, so the client's steps hardly train it.
Departures  The sum over c includes y, as in FL-bench. Its authors note that the paper leaves y out, and that their
            training then collapsed. The calibrated logits go into the problem's loss, so class weights and label
            smoothing apply. A single logit for two classes is f_1 - f_0.

Evaluations use the logits f. With tau = 0, or if each client has equally many examples of all classes, this is FedAvg.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn
from typing_extensions import override

from fedsim import Classification, ConfigError, LocalSGD, LossContext, check_number
from fedsim.strategies.fedavg import FedAvg


@dataclass
class CalibratedSteps(LocalSGD):
    """Local steps on the loss of calibrated logits. The arguments are those of :class:`FedLC`."""

    tau: float = 1.0
    replaced_methods = ("run", "client_loss")  # a user's rule must not override these

    def __post_init__(self) -> None:
        super().__post_init__()
        self.tau = check_number("tau", self.tau, minimum=0)

    @override
    def prepare(self, problem: Any) -> None:
        super().prepare(problem)
        if problem.trains and not (isinstance(problem, Classification) and problem.targets == "classes"):
            raise ConfigError("problem: FedLC needs one class for each example; take classification, targets=classes")

    def client_loss(self, module: nn.Module, batch: Any, client: LossContext) -> Tensor:
        """Return the loss of h_c = f_c - tau n_ic^(-1/4)."""
        logits = client.current.outputs
        margins = self.tau * client.class_counts.clamp_min(1e-8) ** -0.25
        has_one_logit = logits.numel() == len(batch)
        return client.loss_of(logits - (margins.diff() if has_one_logit else margins).to(logits.dtype))


class FedLC(FedAvg):
    """FedAvg whose clients calibrate their logits by their numbers of examples in each class.

    Args:
        tau: strength of the calibration.
    """

    works_on_any_device = True

    def __init__(self, local: LocalSGD | None = None, tau: float = CalibratedSteps.tau, **settings: Any) -> None:
        super().__init__(CalibratedSteps.wrapping(local, tau=tau), **settings)
