"""The attributes of the included methods that a subclass may misuse. They serve checks, and change no result.

The tables name classes, and do not import them. So a user's copy of a method's file gets no such checks.
"""

from __future__ import annotations

from typing import NamedTuple

from fedsim.core.settings.descriptions import dotted_name
from fedsim.strategy import Strategy


class Attributes(NamedTuple):
    """The attributes of one class. A path such as ``jobs.train.beta`` consists of attributes and keys."""

    acts_through: tuple[tuple[str, str], ...] = ()
    """The paths of settings, each with the path of the number that the method computes with."""
    scales_state: tuple[tuple[str, str], ...] = ()
    """The paths of numbers on which stored state depends, each with the consequence of a change during a run."""


_OF_COMPASS = ("min_steps", "max_steps", "latest_factor", "speed_momentum")

_STATE = {
    "fedsim.strategy.synchronous.Synchronous": "draws selection_probability",
    "fedsim.strategy.peers.Peers": "finished gossip_steps in_round mixing models replies",
    "fedsim.strategies.afa.AfaCd": "arrived gradient pausing sum_of_auto_rates tasks tasks_counted tasks_counted_at",
    "fedsim.strategies.afa.AfaCs": "G G_sum",
    "fedsim.strategies.async_fedavg.AsyncFedAvg": "w",
    "fedsim.strategies.ca2fl.CA2FL": "buffer h h_mean p",
    "fedsim.strategies.dadao.DADAO": "due ends events exchange_steps flow gradient_steps last nu rates ready state",
    "fedsim.strategies.dfedavg.DFedAvg": "gossip_done hub",
    "fedsim.strategies.dpsgd.DPSGD": "mixed",
    "fedsim.strategies.dylu.DyLU": "relative_speed",
    "fedsim.strategies.fadas.FADAS": "buffer m v v_max",
    "fedsim.strategies.fedadmm.FedADMM": "codes delta initial joined quantiser terms_of_theta theta",
    "fedsim.strategies.fedamd.FedAMD": "gradient later_sampling latest",
    "fedsim.strategies.fedasync.FedAsync": "staleness_weight",
    "fedsim.strategies.fedat.FedAT": "M",
    "fedsim.strategies.fedau.FedAU": "estimates",
    "fedsim.strategies.fedau.KnownProbability": "p",
    "fedsim.strategies.fedavg_m.FedAvgMomentum": "momentum",
    "fedsim.strategies.fedavg_m.FedAvgMomentumVR": "gamma",
    "fedsim.strategies.fedbuff.FedBuff": "K buffer staleness_weight w",
    "fedsim.strategies.fedcompass.FedCompass": "compass late on_time p staleness_weight",
    "fedsim.strategies.feddyn.FedDyn": "terms_of_total total",
    "fedsim.strategies.fedexp.FedExP": "previous server_rate",
    "fedsim.strategies.fedfix.FedFix": "Dt arrived timer_is_set w",
    "fedsim.strategies.fedhyper.FedHyper": "adapts_steps last_step local_rate server_rate",
    "fedsim.strategies.fedpca.FedPE": "joined terms_of_total total",
    "fedsim.strategies.fedproto.FedProto": "prototypes",
    "fedsim.strategies.fzoos.FZooS": "finished replies w",
    "fedsim.strategies.gradient_coding.GradientCoding": (
        "began history job models plan replies results rule running servers unpublished waiting"
    ),
    "fedsim.strategies.gradient_coding.MultiplexedCoding": "delay",
    "fedsim.strategies.gradient_coding.SelectiveRepeat": "delay",
    "fedsim.strategies.heterofl.HeteroFL": "rate_of",
    "fedsim.strategies.hidenseek.HideNseek": "has_mask kept mask mean sizes x",
    "fedsim.strategies.hierfavg.HierFAVG": "K buffer edges",
    "fedsim.strategies.local.Local": "x",
    "fedsim.strategies.lora.LoRA": "adapters client_ranks missed",
    "fedsim.strategies.masha.Masha1": "F codec error job replies steps to_send w z z_prime",
    "fedsim.strategies.mifa.FedVARP": "latest mean p",
    "fedsim.strategies.one_byte.OneByte": "on_the_way replies steps",
    "fedsim.strategies.onebit_adam.OneBitAdam": "compressed error m v",
    "fedsim.strategies.rerce.RERCE": "finished initial joined previous replies running waiting z",
    "fedsim.strategies.rerce.RERCECLU": "q",
    "fedsim.strategies.sa_srrw.SelfRepellentWalk": "client is_sent next steps visits",
    "fedsim.strategies.sapo.SAPO": "received",
    "fedsim.strategies.scaffold.Scaffold": "control terms_of_control",
    "fedsim.strategies.scaffold_m.ScaffoldMomentum": "momentum",
    "fedsim.strategies.scaffold_m.ScaffoldMomentumVR": "gamma",
    "fedsim.strategies.slim_kl.SlimKL": "dual zeta",
    "fedsim.strategies.spiderboost.SpiderBoost": "accountant previous privacy v",
    "fedsim.strategies.svrs.SVRS": "G change g job members missing replies steps theta w x",
    "fedsim.strategies.svrs.AccSVRS": "z",
}
"""The names in which a class keeps its state or derived values, so that a subclass must not put a number there."""

_BY_CLASS = {
    "fedsim.strategies.fedadmm.FedADMM": Attributes(
        acts_through=(("rho", "jobs.train.penalty"), ("jobs.train.penalty", "jobs.train.prox")),
    ),
    "fedsim.strategies.fedau.FedAU": Attributes(acts_through=(("cutoff", "estimates.cutoff"),)),
    "fedsim.strategies.fedbuff.FedBuff": Attributes(acts_through=(("buffer_size", "K"),)),
    "fedsim.strategies.fedcompass.FedCompass": Attributes(
        acts_through=tuple((name, f"compass.{name}") for name in _OF_COMPASS)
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
    "fedsim.strategies.scaffold_m.ScaffoldMomentum": Attributes(
        acts_through=(("beta", "jobs.train.beta"), ("jobs.train.beta", "beta"))
    ),
}


def state_names(strategy: Strategy) -> dict[str, type]:
    """Return the names in which the included base classes of a strategy keep their state, each with its class."""
    return {name: base for base in type(strategy).__mro__ for name in _STATE.get(dotted_name(base), "").split()}


def attributes_by_base(strategy: Strategy) -> dict[type, Attributes]:
    """Return the attributes of the strategy's class and of its base classes, for those in the table."""
    return {base: _BY_CLASS[dotted_name(base)] for base in type(strategy).__mro__ if dotted_name(base) in _BY_CLASS}
