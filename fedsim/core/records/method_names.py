"""The included methods: their families, and their names as papers write them."""

from __future__ import annotations

MAIN_METHODS = ("fedavg", "fedau", "scaffold_m", "fedadmm", "dfedsam_mgs", "anarchic", "fedcompass")

FAMILIES = {
    "FedAvg and server optimizers": {
        "fedavg": "FedAvg", "fedavgm": "FedAvgM", "fedadam": "FedAdam", "fedadagrad": "FedAdagrad",
        "fedyogi": "FedYogi", "diloco": "DiLoCo", "fedexp": "FedExP", "fedhyper": "FedHyper",
        "fedhyper_cl": "FedHyper-G+CL",
    },
    "Non-IID data": {
        "fedprox": "FedProx", "fednova": "FedNova", "scaffold": "SCAFFOLD", "scaffold_m": "SCAFFOLD-M",
        "scaffold_m_vr": "SCAFFOLD-M-VR", "fedavg_m": "FedAvg-M", "fedavg_m_vr": "FedAvg-M-VR", "fedamd": "FedAMD",
        "feddyn": "FedDyn", "fedsam": "FedSAM", "mofedsam": "MoFedSAM", "fedgamma": "FedGAMMA", "fedspeed": "FedSpeed",
        "fedlc": "FedLC", "moon": "MOON",
    },
    "Stragglers: asynchronous and hierarchical methods": {
        "fedasync": "FedAsync", "fedbuff": "FedBuff", "ca2fl": "CA2FL", "fadas": "FADAS",
        "async_fedavg": "Asynchronous FedAvg", "fedfix": "FedFix",
        "fedcompass": "FedCompass", "fedcompass_released": "FedCompass (released code)", "fedat": "FedAT",
        "hierfavg": "HierFAVG", "anarchic": "Anarchic FL", "afa_cd": "AFA-CD", "afa_cs": "AFA-CS", "dylu": "DyLU",
        "async_diloco": "Asynchronous DiLoCo",
    },
    "Partial participation": {
        "fedau": "FedAU", "average_participating": "Average-participating", "average_all": "Average-all",
        "known_probability": "Known probability", "mifa": "MIFA", "fedvarp": "FedVARP",
    },
    "Low-rank adapters (LoRA)": {
        "fedit": "FedIT", "ffa_lora": "FFA-LoRA", "flora": "FLoRA", "fedex_lora": "FedEx-LoRA", "hlora": "HLoRA",
    },
    "Submodels and reduced communication": {
        "heterofl": "HeteroFL", "fedrolex": "FedRolex", "federated_dropout": "Federated dropout",
        "hidenseek": "HideNseek", "onebit_adam": "1-bit Adam",
    },
    "Knowledge distillation and prototypes": {
        "feddf": "FedDF", "fedproto": "FedProto",
    },
    "Decentralized learning": {
        "dpsgd": "D-PSGD", "dfedavg": "DFedAvg", "dfedavgm": "DFedAvgM", "dfedsam": "DFedSAM",
        "dfedsam_mgs": "DFedSAM-MGS", "single_merge": "Single global merging", "dadao": "DADAO", "sa_srrw": "SA-SRRW",
    },
    "ADMM": {
        "fedadmm": "FedADMM", "fedadmm_released": "FedADMM (released code)", "rerce": "RERCE-Fed",
        "rerce_clu": "RERCE-Fed-CLU",
    },
    "Gradient coding": {
        "gc": "Gradient coding", "sr_sgc": "SR-SGC", "m_sgc": "M-SGC",
    },
    "Zeroth-order methods": {
        "fedzo": "FedZO", "fzoos": "FZooS", "one_byte": "Just One Byte",
    },
    "Privacy": {
        "hyperfl": "HyperFL", "spiderboost": "Private SpiderBoost",
    },
    "Special problems": {
        "svrs": "SVRS", "accsvrs": "AccSVRS", "masha1": "MASHA1", "masha2": "MASHA2", "fedpe": "FEDPE",
        "fedpg": "FEDPG", "slim_kl": "SLIM-KL", "sapo": "SAPO",
    },
    "Baselines and Flower apps": {
        "centralized": "Centralized", "local": "Local only", "flower": "Flower",
    },
}  # fmt: skip
"""The part of ``METHOD_NAMES`` in each family, for ``fedsim list`` and the manual."""

METHOD_NAMES = {choice: name for family in FAMILIES.values() for choice, name in family.items()}
"""The name of each method, by its choice in the group ``strategy``."""
