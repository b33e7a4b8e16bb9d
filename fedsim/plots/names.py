"""The names of methods as papers write them, such as SCAFFOLD-M for ``strategy=scaffold_m``."""

from __future__ import annotations

from collections.abc import Sequence

from fedsim.runs import Run
from fedsim.runs.choice_names import choice_of
from fedsim.runs.grouping.labels import own_mark, strategy_name

METHOD_NAMES = {
    "accsvrs": "AccSVRS", "afa_cd": "AFA-CD", "afa_cs": "AFA-CS", "async_diloco": "Asynchronous DiLoCo",
    "async_fedavg": "Asynchronous FedAvg", "average_all": "Average-all",
    "average_participating": "Average-participating", "centralized": "Centralized", "dadao": "DADAO",
    "dfedavg": "DFedAvg", "dfedavgm": "DFedAvgM", "dfedsam": "DFedSAM", "dfedsam_mgs": "DFedSAM-MGS",
    "diloco": "DiLoCo", "dpsgd": "D-PSGD", "dylu": "DyLU", "fedadagrad": "FedAdagrad", "fedadam": "FedAdam",
    "fedadmm": "FedADMM", "fedadmm_released": "FedADMM (released code)", "fedamd": "FedAMD", "fedasync": "FedAsync",
    "fedat": "FedAT", "fedau": "FedAU", "fedavg": "FedAvg", "fedavg_m": "FedAvg-M", "fedavg_m_vr": "FedAvg-M-VR",
    "fedavgm": "FedAvgM", "fedbuff": "FedBuff", "fedcompass": "FedCompass",
    "fedcompass_released": "FedCompass (released code)", "feddyn": "FedDyn",
    "fedex_lora": "FedEx-LoRA", "fedexp": "FedExP", "fedfix": "FedFix", "fedgamma": "FedGAMMA", "fedhyper": "FedHyper",
    "fedhyper_cl": "FedHyper-G+CL", "fedit": "FedIT", "fedlc": "FedLC", "fednova": "FedNova", "fedpe": "FEDPE",
    "fedpg": "FEDPG", "fedprox": "FedProx", "fedsam": "FedSAM", "fedspeed": "FedSpeed", "fedvarp": "FedVARP",
    "fedyogi": "FedYogi", "fedzo": "FedZO", "ffa_lora": "FFA-LoRA", "flora": "FLoRA", "flower": "Flower",
    "fzoos": "FZooS", "gc": "Gradient coding", "hidenseek": "HideNseek",
    "hierfavg": "HierFAVG", "hlora": "HLoRA", "hyperfl": "HyperFL",
    "known_probability": "Known probability", "local": "Local only", "m_sgc": "M-SGC", "masha1": "MASHA1",
    "masha2": "MASHA2", "mifa": "MIFA", "mofedsam": "MoFedSAM", "moon": "MOON", "one_byte": "Just One Byte",
    "onebit_adam": "1-bit Adam", "rerce": "RERCE-Fed", "rerce_clu": "RERCE-Fed-CLU", "sa_srrw": "SA-SRRW",
    "sapo": "SAPO", "scaffold": "SCAFFOLD", "scaffold_m": "SCAFFOLD-M", "scaffold_m_vr": "SCAFFOLD-M-VR",
    "single_merge": "Single global merging", "slim_kl": "SLIM-KL", "spiderboost": "Private SpiderBoost",
    "heterofl": "HeteroFL", "fedrolex": "FedRolex", "federated_dropout": "Federated dropout",
    "feddf": "FedDF", "fedproto": "FedProto", "sr_sgc": "SR-SGC", "svrs": "SVRS",
}  # fmt: skip
"""The name of each method, by its choice in the group ``strategy``."""

# Runs from Python have the name of their class, such as AfaCd, in lower case.
_CHOICES = {choice.replace("_", ""): choice for choice in METHOD_NAMES}


def method_name(strategy: str) -> str:
    """Return the name that papers use for a strategy of fedsim; other names are returned unchanged."""
    return METHOD_NAMES.get(_CHOICES.get(strategy, strategy), strategy)


def method_of(run: Run) -> str:
    """Return the choice of a run's strategy, which is the same for runs from Python and from the command line.

    A strategy that the user has only renamed counts as its class.
    """
    name = strategy_name(run)
    for each in (name, _class_name(run).lower()):
        if each in METHOD_NAMES or each in _CHOICES:
            return _CHOICES.get(each, each)
    is_class = name == _class_name(run).lower()  # such as ScaffoldMomentum, which is scaffold_m
    return (is_class and choice_of("strategy", str(run.setting("strategy._target_")))) or name


def shown_label(label: str, runs: Sequence[Run]) -> str:
    """Return the label of a group for a paper: ``fedbuff, buffer_size=5`` becomes ``FedBuff, buffer_size=5``."""
    name, comma, settings = label.partition(", ")
    mark = own_mark(runs[0])
    name = name.removesuffix(mark)
    if not name or name != strategy_name(runs[0]):
        return label
    # A user's strategy may have the name of one of fedsim's.
    is_own = not str(runs[0].setting("strategy._target_")).startswith("fedsim.")
    class_name = _class_name(runs[0])
    proper = name if is_own else method_name(method_of(runs[0]) if name == class_name.lower() else name)
    return (class_name if proper == name == class_name.lower() else proper) + mark + comma + settings


def _class_name(run: Run) -> str:
    return str(run.manifest.get("method") or run.setting("strategy._target_")).rpartition(".")[2]
