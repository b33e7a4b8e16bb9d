"""What the preparation of a problem depends on besides the problem's own settings."""

from __future__ import annotations

from typing import NamedTuple

from fedsim.data.preprocessing.encoding import Encoding
from fedsim.problems.examples import held_out
from fedsim.problems.supervised import Supervised


class RunNeeds(NamedTuple):
    """What the local rules of a run need from its problem. Runs with equal needs can share a prepared problem."""

    trains_below_adapters: bool = False
    """Whether the weights below the adapters of a model of peft are trained."""
    keeps_all_layers: bool = False
    """Whether clients keep their whole models."""
    trains_singly: bool = False
    """Whether all batches have one example."""


class Arithmetic(NamedTuple):
    """The choices of code that change a run's rounding. They depend on the device and the kernel."""

    winograd: bool = False
    """Whether the run offers its 3x3 convolutions to the kernel."""
    flushes_subnormals: bool = False
    """Whether the backward pass of LSTM layers treats subnormal numbers as zero."""


def take_needs(problem: Supervised, needs: RunNeeds) -> None:
    """Set up a problem for its next preparation. This never changes the examples of clients.

    Raises:
        ConfigError: if clients would have no examples on which their models are tested.
    """
    problem._trains_below_adapters, keeps_all = needs.trains_below_adapters, needs.keeps_all_layers
    if keeps_all != problem._keeps_all_layers and "validation" not in problem.client_parts and problem._derived_target:
        problem.target_metric = None if keeps_all else problem._derived_target  # validation needs a global model
    problem._keeps_all_layers = keeps_all
    held_out.choose_client_tests(problem)
    problem._trains_singly = needs.trains_singly


def evaluate_at_clients(problem: object, wanted: bool) -> None:
    """Say whether the next run of a problem has ``client_eval_every``."""
    if isinstance(problem, Supervised):
        problem._evaluates_clients = wanted
        held_out.choose_client_tests(problem)


def use_encoding_of_server(problem: Supervised, encoding: Encoding) -> None:
    """Let the problem of a node with its own data take what the server has fitted on the labels."""
    problem._server_encoding = encoding
