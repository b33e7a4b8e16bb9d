"""The choices of the first release that have changed, and those that were added to the groups of a release."""

from __future__ import annotations

from typing import NamedTuple


class OldPreset(NamedTuple):
    """A strategy that had a class of its own, and is now another strategy with some settings."""

    old_class: str
    """The name of its class in :mod:`fedsim.strategies._retired`."""
    base: str
    """Today's class."""
    overrides: str
    """The settings that make ``base`` this strategy."""
    keys: dict[str, str]
    """Today's keys of its old settings, in addition to those of ``base``."""


_FEDAVG, _DFEDAVG = "strategies.fedavg.FedAvg", "strategies.dfedavg.DFedAvg"
_ADAGRAD = {"server_lr": "server.lr", "beta1": "server.beta1", "tau": "server.tau"}
_ADAM = {**_ADAGRAD, "beta2": "server.beta2"}

PRESETS = {
    "average_all": OldPreset("AverageAll", "strategies.fedau.FedAU", "strategy.cutoff=1", {}),
    "average_participating": OldPreset(
        "AverageParticipating", _FEDAVG, "strategy.weighting=uniform round.sampling=online", {}
    ),
    "dfedavgm": OldPreset("DFedAvgM", _DFEDAVG, "local.momentum=0.9", {"momentum": "local.momentum"}),
    "dfedsam": OldPreset("DFedSAM", _DFEDAVG, "local=sam local.rho=0.01", {"rho": "local.rho"}),
    "dfedsam_mgs": OldPreset(
        "DFedSAMMGS", _DFEDAVG, "local=sam strategy.gossip=4 local.rho=0.01", {"rho": "local.rho"}
    ),
    "fedadagrad": OldPreset("FedAdagrad", _FEDAVG, "server=adagrad", _ADAGRAD),
    "fedadam": OldPreset("FedAdam", _FEDAVG, "server=adam", _ADAM),
    "fedadmm_released": OldPreset(
        "FedADMMReleased",
        "strategies.fedadmm.FedADMM",
        "strategy.released=true strategy.server_lr=1.0 strategy.later_server_lr=0.5",
        {"later": "switch_round"},
    ),
    "fedavgm": OldPreset("FedAvgM", _FEDAVG, "server=momentum", {"momentum": "server.momentum"}),
    "fedprox": OldPreset("FedProx", _FEDAVG, "local.prox=0.01", {"mu": "local.prox", "partial": "round.partial_work"}),
    "fedyogi": OldPreset("FedYogi", _FEDAVG, "server=yogi", _ADAM),
}

PRESET_CHOICES = {
    "local=sam": "local_rules.SAM",
    "server=adagrad": "aggregation.Adagrad",
    "server=adam": "aggregation.Adam",
    "server=momentum": "aggregation.Momentum",
    "server=yogi": "aggregation.Yogi",
}
"""The classes of the choices that presets make."""

CHOICES = {
    "partition=continuous": "retired.partitions.Continuous",
    "partition=distribution": "retired.partitions.Distribution",
    "partition=exponential": "retired.partitions.Exponential",
    "partition=inner_dirichlet": "retired.partitions.InnerDirichlet",
    "partition=linear": "retired.partitions.Linear",
    "partition=square": "retired.partitions.Square",
}
"""Choices that have no file in ``conf`` any more, with their classes."""

ADVICE = {
    "retired.functions.idle_with_data": "fed.idle()",
    "retired.functions.number": "fedsim.check_number, with minimum= and maximum=",
    "retired.functions.optional_number": "fedsim.check_optional_number",
    "retired.functions.optional_seconds": "fedsim.check_optional_seconds",
    "retired.functions.optional_whole": "fedsim.check_optional_int",
    "retired.functions.seconds": "fedsim.core.checks.check_seconds",
    "retired.functions.whole": "fedsim.check_int, with minimum= and maximum=",
    "retired.partitions.Continuous": "partition=natural",
    "retired.partitions.Distribution": "partition=pathological",
    "retired.partitions.Exponential": "partition=size",
    "retired.partitions.InnerDirichlet": "partition=equal_dirichlet",
    "retired.partitions.Linear": "partition=size",
    "retired.partitions.Square": "partition=size",
    "retired.records.Question": "fedsim.report.comparison.Target",
    "retired.records.RunRecord": "fedsim.Run",
    "retired.records.ask": "fedsim.report.comparison.choose_target",
    "retired.records.best_row": "Run.summary['best']",
    "retired.records.first_reaching": "fedsim.report.comparison.first_reaching",
    "retired.rules.ControlVariateSGD": "fedsim.strategies.scaffold.ScaffoldSteps",
    "strategies._retired.Anarchic": "fedsim.strategies.afa.AfaCd",
    **{
        f"strategies._retired.{each.old_class}": f"fedsim.{each.base} with {each.overrides}"
        for each in PRESETS.values()
    },
}
"""What to use instead of the classes and functions in :mod:`fedsim.retired`."""

ADDED_AFTER: dict[str, dict[str, str]] = {
    "1f05eae": {
        "compute": "bursty",
        "data": "cifar100 emnist flights image_folder leaf movielens schools shuttle table temperatures",
        "experiment": "codecs coding defences graphs heterogeneity lm merging rerce",
        "local": "adversarial apfl curriculum ditto fedrep growing pfedme",
        "model": "hypernetwork transformer",
        "problem": "bilinear gaussian_process pca questions regression",
        "server": "adagrad adam nesterov yogi",
        "strategy": "accsvrs async_diloco dadao diloco dylu fedamd fedat feddyn fedex_lora fedexp fedgamma fedhyper "
        "fedhyper_cl fedit fednova fedpe fedpg fedsam fedspeed fedvarp fedzo ffa_lora flora fzoos gc hidenseek hyperfl "
        "m_sgc masha1 masha2 mifa mofedsam one_byte onebit_adam sa_srrw sapo single_merge slim_kl spiderboost sr_sgc "
        "svrs",
        "topology": "pull rising_pull",
    },
    "0.1.0": {
        "experiment": "finetune",
        "model": "huggingface",
        "strategy": "centralized fedlc local moon",
        "tracker": "mlflow wandb",
    },
    "0.2.0": {
        "compute": "devices",
        "experiment": "instructions",
        "privacy": "examples",
        "strategy": "federated_dropout fedrolex heterofl hierfavg hlora",
        "topology": "file line star",
    },
    "0.3.0": {"model": "architectures", "strategy": "feddf fedproto"},
    "0.4.0": {"strategy": "fedcompass_released"},
    "0.5.0": {
        "partition": "equal_dirichlet file",
    },
    "0.6.0": {},
    "0.7.0": {},
    "0.8.0": {"availability": "trace_bernoulli"},
    "0.9.0": {"problem": "step", "topology": "barabasi_albert erdos_renyi random_regular torus watts_strogatz"},
    "0.10.0": {"model": "resnet18 resnet20 vgg11", "optimizer": "torch"},
    "0.11.0": {"strategy": "anarchic"},
    "0.12.0": {},
}
"""Names by group, by the last release that lacked them. Until then, a user's file could have such a name. A test
derives them from ``tests/releases/*/choices.txt``."""

LAST_WITHOUT = {
    (group, name): release
    for release, groups in ADDED_AFTER.items()
    for group, names in groups.items()
    for name in names.split()
}
"""The same releases, by group and name."""

LATER_CHOICES = set(LAST_WITHOUT)
"""Group and name of each choice whose place a user's file may take."""

LATER_STUDIES = {"anarchic", "cifar10_lenet", "cifar10_tuned", "fedadmm"}
"""The included studies whose name, as a ``base``, meant a user's file in an earlier release."""
