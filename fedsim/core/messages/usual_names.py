"""What Flower and public programs call fedsim's settings and methods. These names get hints, and are not accepted."""

from __future__ import annotations

import re
from collections.abc import Collection

_SHARES_OF_CLIENTS = "fraction_fit fraction_train client_fraction fraction participation_rate join_ratio"

USUAL_KEYS = {
    "rounds": "server_rounds communication_rounds max_rounds",
    "clients": "num_partitions min_available_clients",
    "cohort": f"clients_per_round sampled_clients min_fit_clients min_train_nodes cohort_size {_SHARES_OF_CLIENTS}",
    "target": "target_accuracy",
    "patience": "early_stopping stopping_rounds",
    "eval_every": "test_every",
    "initial": "initial_parameters initial_arrays",
    "seed": "random_seed init_seed manual_seed",
    "out": "out_dir output_dir save_dir log_dir logdir results_dir",
    "strategy": "algorithm algo alg method federated_optimizer",
    "partition": "partitioner partition_method non_iid",
    "data": "dataset",
    "data.path": "data_root datadir",
    "partition.alpha": "dirichlet_alpha",
    "local.lr": "lr client_lr eta_l",
    "local.epochs": "epochs client_epochs local_ep",
    "local.steps": "local_iterations",
    "local.batch_size": "batch_size local_bs bs",
    "local.weight_decay": "wd",
    "local.clip": "grad_clip max_grad_norm",
    "local.prox": "proximal_mu prox_mu fedprox_mu mu",
    "optimizer": "client_optimizer local_optimizer",
    "schedule": "lr_scheduler lr_schedule",
    "schedule.factor": "lr_decay",
    "server": "server_optimizer",
    "server.lr": "eta",
    "strategy.server_lr": "server_lr",
    "strategy.weighting": "weighted_by_key",
    "round.deadline": "round_timeout timeout",
    "aggregator.attackers": "num_malicious_clients",
    "aggregator.selected": "num_clients_to_keep num_nodes_to_select",
    "privacy.clip": "clipping_norm initial_clipping_norm",
    "privacy.quantile": "target_clipped_quantile",
    "problem.client_test": "fraction_evaluate min_evaluate_clients",
    "pool.device": "gpu cuda",
}
"""Names by fedsim's key, compared by :func:`words_of`. Of two keys with one name, the first that a run has is meant."""

OTHER_VALUES = {
    "cohort": "the number of clients per round",
    "clients": "the number of all clients",
    "initial": "the model.safetensors of a run",
    "problem.client_test": "the share of its examples on which each client is evaluated",
    "aggregator.attackers": "the number that the rule tolerates",
    "pool.device": "cpu, cuda or cuda:N",
}
"""Remarks on the keys for which the value of a usual name may mean something else."""

_PRIVATE = "privacy=gaussian strategy.weighting=uniform"

USUAL_METHODS = {
    "fedmedian": ["aggregator=median"],
    "fedtrimmedavg": ["aggregator=trimmed_mean"],
    "fedopt": ["strategy=fedadam", "strategy=fedyogi", "strategy=fedadagrad"],
    "dpfedavg(fixed)?|differentialprivacy.*fixedclipping": [_PRIVATE],
    "dpfedavgadaptive|differentialprivacy.*adaptiveclipping": [f"{_PRIVATE} privacy.quantile=0.5"],
    "faulttolerantfedavg": ["strategy=fedavg"],
    "fedsgd": ["local.steps=1 local.batch_size=null"],
    "fedper": ["problem.private=head problem.client_test=0.2"],
    "fedbn": ["problem.private=norms problem.buffers=local problem.client_test=0.2"],
    "async(hronous)?": ["strategy=fedasync", "strategy=fedbuff"],
    "decentrali[sz]ed": ["strategy=dpsgd", "strategy=dfedavg", "strategy=dfedsam_mgs"],
    "personali[sz]ed": ["local=ditto", "local=apfl", "local=pfedme"],
    "qfedavg|perfedavg": [],
}
"""Overrides by a pattern of a method's letters. Empty if fedsim lacks the method, but has one with a similar name."""

USUAL_DATA = {
    "fmnist": ["data=fashion_mnist"],
    "tinyimagenet(200)?|cinic(10)?": ["data=image_folder data.path=FOLDER"],
    "celeba": ["data=leaf data.path=FOLDER data.images=IMAGES data.size=84 partition=natural"],
    "sent(iment)?140": [
        "data=leaf data.path=FOLDER data.item=4 data.length=140 partition=natural (with your own model)"
    ],
}
"""Overrides by a pattern of a data set's letters."""

USUAL_MODELS: dict[str, list[str]] = {r"(resnet(?!18|20)|vgg(?!11))\d+(bn|gn)?": []}
"""The other depths of our ResNets and VGG. Their names would pass for typing errors."""

USUAL_CHOICES = {"strategy": USUAL_METHODS, "data": USUAL_DATA, "model": USUAL_MODELS}

_FILLERS = {"n", "num", "number", "of", "the", "in", "total", "name", "type", "use", "using"}
_SYNONYMS = {
    **dict.fromkeys(("user", "node", "supernode", "partie"), "client"),
    **dict.fromkeys(("interval", "freq", "frequency"), "every"),
    **dict.fromkeys(("dir", "folder"), "path"),
    "frac": "fraction",
    "comm": "communication",
    "global": "server",
    "evaluate": "eval",
}


def words_of(name: str) -> frozenset[str]:
    """Return the words of a key in a form that is the same for ``num-local-epochs`` and ``local.epochs``."""
    text = re.sub("learning.?rate", "lr", re.sub("(?<=[a-z])(?=[A-Z])", "_", name).lower())
    words = (re.sub("(?<=...)s$", "", each) for each in re.findall(r"[a-z]+|\d+", text))
    return frozenset({_SYNONYMS.get(each, each) for each in words} - _FILLERS or {name})


def usual_keys(name: str) -> list[str]:
    """Return the keys of ``USUAL_KEYS`` for which a name stands."""
    words = words_of(name)
    return [key for key, names in USUAL_KEYS.items() if words in map(words_of, [key, *names.split()])]


def with_remarks(key: str, *remarks: str) -> str:
    """Return a key for a hint, followed by its entry in ``OTHER_VALUES`` and by further remarks."""
    if key in OTHER_VALUES:
        remarks = (OTHER_VALUES[key], *remarks)
    return f"{key} ({'; '.join(remarks)})" if remarks else key


def python_hint(name: str, parameters: Collection[str]) -> str:
    """Return what to write for a keyword that is none of the ``parameters`` of a call; empty if it is no usual name."""
    for key in usual_keys(name):
        group, _, last = key.rpartition(".")
        remark = with_remarks(key).removeprefix(key)
        if last in parameters and last != name:
            return f"did you mean {last}{remark}?"
        if not {"strategy", "local"} & set(parameters):  # the `fraction` of a codec is not that of the clients
            continue
        if key in ("clients", "cohort", "initial"):
            return f"pass {key}{remark} to fedsim.simulate"
        if key == "rounds":
            return "pass stop=fedsim.Stop(rounds=...) to fedsim.simulate"
        if group == "local":
            return f"set it in the strategy's local rule, as in local=fedsim.LocalSGD({last}=...)"
    return ""
