"""What the preparation of a problem depends on besides the problem's own settings."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from fedsim.data.preprocessing.encoding import Encoding
from fedsim.problems.given.options import GivenSplit
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import choose_client_tests, evaluation_of, options_of, set_options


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
    options, derived_target = options_of(problem), evaluation_of(problem).derived_target
    is_changed = needs.keeps_all_layers != options.keeps_all_layers
    if is_changed and derived_target and "validation" not in problem.client_parts:
        if needs.keeps_all_layers:
            problem.target_metric = None  # the server's validation needs a global model
        else:
            problem.target_metric = derived_target
    set_options(problem, replace(options, **needs._asdict()))
    choose_client_tests(problem)


def keep_split(problem: Supervised, split: GivenSplit | None) -> None:
    """Let the next preparation hold out the examples of another run; with None, those of its own seed."""
    set_options(problem, replace(options_of(problem), given_split=split))


def evaluate_at_clients(problem: object, wanted: bool) -> None:
    """Say whether the next run of a problem has ``client_eval_every``."""
    if isinstance(problem, Supervised):
        set_options(problem, replace(options_of(problem), evaluates_clients=wanted))
        choose_client_tests(problem)


def use_encoding_of_server(problem: Supervised, encoding: Encoding) -> None:
    """Let the problem of a node with its own data take what the server has fitted on the labels."""
    set_options(problem, replace(options_of(problem), server_encoding=encoding))
