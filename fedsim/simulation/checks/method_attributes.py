"""The attributes of the included methods that a subclass may misuse. They serve checks, and change no result.

The table names classes, and does not import them. So a user's copy of a method's file gets no such checks.
"""

from __future__ import annotations

from typing import NamedTuple

from fedsim.core.settings.descriptions import dotted_name
from fedsim.strategy import Strategy


class Attributes(NamedTuple):
    """The attributes of one class. A path such as ``jobs.train.beta`` consists of attributes and keys."""

    state: tuple[str, ...] = ()
    """Names in which the class keeps its state, so that a subclass must not put a hyperparameter there."""
    acts_through: tuple[tuple[str, str], ...] = ()
    """The paths of settings, each with the path of the number that the method computes with."""
    scales_state: tuple[tuple[str, str], ...] = ()
    """The paths of numbers on which stored state depends, each with the consequence of a change during a run."""


_OF_COMPASS = ("min_steps", "max_steps", "latest_factor", "speed_momentum")

_BY_CLASS = {
    "fedsim.strategy.synchronous.Synchronous": Attributes(state=("draws",)),
    "fedsim.strategy.peers.Peers": Attributes(
        state=("models", "replies", "in_round", "mixing", "gossip_steps", "finished")
    ),
    "fedsim.strategies.afa.AfaCd": Attributes(state=("tasks", "arrived", "gradient")),
    "fedsim.strategies.afa.AfaCs": Attributes(state=("G",)),
    "fedsim.strategies.ca2fl.CA2FL": Attributes(state=("p", "h")),
    "fedsim.strategies.dfedavg.DFedAvg": Attributes(state=("hub", "gossip_done")),
    "fedsim.strategies.fadas.FADAS": Attributes(state=("m", "v")),
    "fedsim.strategies.fedadmm.FedADMM": Attributes(
        state=("theta", "initial", "joined", "delta"),
        acts_through=(("rho", "jobs.train.penalty"), ("jobs.train.penalty", "jobs.train.prox")),
    ),
    "fedsim.strategies.fedau.FedAU": Attributes(state=("estimates",), acts_through=(("cutoff", "estimates.cutoff"),)),
    "fedsim.strategies.fedavg_m.FedAvgMomentum": Attributes(state=("momentum",)),
    "fedsim.strategies.fedavg_m.FedAvgMomentumVR": Attributes(state=("gamma",)),
    "fedsim.strategies.fedbuff.FedBuff": Attributes(acts_through=(("buffer_size", "K"),)),
    "fedsim.strategies.fedcompass.FedCompass": Attributes(
        state=("p", "late"),
        acts_through=(("server_lr", "alpha"), *((name, f"compass.{name}") for name in _OF_COMPASS)),
    ),
    "fedsim.strategies.feddyn.FedDyn": Attributes(
        acts_through=(("jobs.train.alpha", "jobs.train.prox"),),
        scales_state=(
            ("jobs.train.alpha", "the clients' corrections alpha h_i change by the same factor, unlike in the paper"),
        ),
    ),
    "fedsim.strategies.fedpca.FedPE": Attributes(
        scales_state=(("jobs.train.penalty", "the server's mean keeps terms with the old value, and stays biased"),)
    ),
    "fedsim.strategies.scaffold.Scaffold": Attributes(state=("control",)),
    "fedsim.strategies.scaffold_m.ScaffoldMomentum": Attributes(
        state=("momentum",), acts_through=(("beta", "jobs.train.beta"), ("jobs.train.beta", "beta"))
    ),
    "fedsim.strategies.scaffold_m.ScaffoldMomentumVR": Attributes(state=("gamma",)),
}


def attributes_by_base(strategy: Strategy) -> dict[type, Attributes]:
    """Return the attributes of the strategy's class and of its base classes, for those in the table."""
    return {base: _BY_CLASS[dotted_name(base)] for base in type(strategy).__mro__ if dotted_name(base) in _BY_CLASS}
