"""Makes the record of a run from Python that began before 0.6.0, from the attributes of its objects.

Its ``config.yaml`` has each object within its owner: ``local.train.lr``, ``strategy.server.lr``, ``stop.rounds``.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import json
from collections.abc import Mapping
from typing import Any

Values = dict[str, Any]

_OWNERS = {
    "data": "problem", "partition": "problem", "model": "problem", "optimizer": "local", "schedule": "local",
    "round": "strategy", "server": "strategy", "aggregator": "strategy", "topology": "strategy",
}  # fmt: skip

_RULE_KEYS = (
    "_target_", "lr", "batch_size", "epochs", "steps", "momentum", "weight_decay", "prox", "clip", "keep_model",
    "keep_optimizer", "optimizer", "schedule", "drop_last",
)  # fmt: skip
"""The settings of ``LocalSGD``. Other fields of a rule that a strategy has made belong to the strategy."""

_STALENESS = "staleness=staleness_weight.law staleness_a=staleness_weight.a staleness_b=staleness_weight.b"
_GRID = "grid=quantiser.step bits=quantiser.bits"
_QUERIES = "radius=local.radius noise=local.noise"
_RERCE = "rho=local.penalty uplink_noise=local.uplink_noise downlink_noise=local.downlink_noise"

_STORED_AS = {
    "FedADMM": f"rho=local.penalty warm_start=local.warm_start {_GRID}",
    "FedAsync": f"rho=local.prox {_STALENESS}",
    "FedAT": "tiers=M prox=local.prox",
    "FedAvgMomentum": "beta=local.beta",
    "FedAvgMomentumVR": "beta=local.beta",
    "FedBuff": _STALENESS,
    "FedCompass": f"server_lr=alpha min_steps=compass.min_steps max_steps=compass.max_steps {_STALENESS} "
    "latest_factor=compass.latest_factor speed_momentum=compass.speed_momentum join_factor=compass.join_factor",
    "FedDyn": "alpha=local.alpha",
    "FedHyper": "step_bound=local.step_bound",
    "FedLC": "tau=local.tau",
    "FedPE": "rho=local.penalty",
    "FedPG": "rho=local.penalty",
    "FedZO": f"directions=local.directions {_QUERIES}",
    "FZooS": "features=local.features length=local.length queries=local.queries history=local.history "
    f"fit_queries=jobs.fit.queries {_QUERIES}",
    "LoRA": "rank=local.rank alpha=local.alpha layers=local.adapted_layers head=local.head_layers",
    "Moon": "mu=local.mu temperature=local.temperature layer=local.layer",
    "OneByte": "batch_size=local.batch_size",
    "RERCE": _RERCE,
    "RERCECLU": _RERCE,
    "SAPO": "own=local.own",
    "Scaffold": "option=local.option",
    "ScheduleOnly": "samples=samples_each",
    "SlimKL": f"steps=local.steps {_GRID}",
    "SpiderBoost": "delta=privacy.delta neighbours=privacy.neighbours",
}
"""Arguments of fedsim's classes, each with the attribute that has its value."""

_ARGUMENTS_WITHIN = {"down_mbps", "up_mbps", *_OWNERS}
"""Attributes that runs list as computed, although they are or contain arguments."""

_ADDED_TO_PROX = {"FedADMM": "rho", "FedDyn": "alpha", "RERCE": "rho", "RERCECLU": "rho"}
"""Settings that strategies add to ``local.prox``."""


def has_attributes(config: Mapping[str, Any]) -> bool:
    """Return whether a configuration has the attributes of objects, and not the settings of the command line."""
    return "_target_" in section_in(config, "stop")


def section_in(owner: Mapping[str, Any], name: str) -> Values:
    """Return a mapping within another one; an empty one if it is missing, or is something else."""
    found = owner.get(name)
    return found if isinstance(found, dict) else {}


def record_from_attributes(config: Values, manifest: Values) -> Values:
    """Return the entries ``settings`` and ``about_settings`` of a manifest.

    All attributes are settings in effect, since the program may have assigned them. Those that the objects have
    computed are no arguments.
    """
    arguments = copy.deepcopy(config)
    for key, names in section_in(manifest, "computed").items():
        section = arguments
        for name in str(key).split("."):
            section = section_in(section, name)
        for name in section.keys() - _ARGUMENTS_WITHIN:
            if isinstance(names, list) and name in names:
                del section[name]
    settings, called = (_with_keys_of_commands(each) for each in (config, arguments))
    for part, section in called.items():  # also those that were found in computed attributes
        for name in _stored_as(section).keys() & section_in(settings, part).keys():
            section[name] = settings[part][name]
    evidence = {}
    for key, value in section_in(manifest, "arguments").items():  # 0.5.0 has stored those that are no attributes
        part, _, name = str(key).partition(".")
        if isinstance(value, dict):
            evidence[key] = value
        elif name:
            section_in(settings, part).setdefault(name, value)
            section_in(called, part).setdefault(name, value)
    called = {key: each for key, each in called.items() if each != settings.get(key)}
    return {"settings": settings, "about_settings": {"called": called, "evidence": evidence, "is_partial": True}}


def _with_keys_of_commands(config: Values) -> Values:
    """Return a copy with a section for each part. Further local rules are in ``strategy.jobs``."""
    view = copy.deepcopy(config)
    view |= view.pop("stop")
    del view["_target_"]
    view.pop("out", None)
    jobs, strategy = section_in(view, "local"), section_in(view, "strategy")
    rule = section_in(jobs, "train")
    strategy |= {"jobs": jobs, "local": rule}
    for section in (strategy, section_in(view, "problem")):
        _restore_arguments(section)
    del strategy["jobs"], strategy["local"]
    jobs.pop("train", None)
    own = {name: rule.pop(name) for name in ("uploads",) if name in rule}
    if str(rule.get("_target_")).startswith(("fedsim.strategies.", "fedsim.strategy.")):
        own |= {name: rule.pop(name) for name in list(rule) if name not in _RULE_KEYS}
        own["_target_"], rule["_target_"] = rule["_target_"], "fedsim.client.LocalSGD"
    if own and own != {"uploads": "delta"}:
        jobs["train"] = own
    if jobs:
        strategy["jobs"] = jobs
    view["local"] = rule
    network = section_in(view, "network")
    network |= {name: network.pop(f"{name}_mbps") for name in ("down", "up") if f"{name}_mbps" in network}
    for name, owner in _OWNERS.items():
        if "_target_" in section_in(section_in(view, owner), name):
            view[name] = view[owner].pop(name)
    if "privacy" in view and section_in(view, "aggregator").get("privacy") == view["privacy"]:
        view["aggregator"] = {"_target_": "fedsim.aggregation.Mean"}  # which the run has replaced by a noisy one
    if weights := section_in(view, "model").get("weights"):
        view["model"]["weights"] = "#" + hashlib.sha256(json.dumps(weights, default=str).encode()).hexdigest()[:12]
    return view


def _stored_as(section: Any) -> dict[str, str]:
    """Return the row of ``_STORED_AS`` for the class of a section."""
    module, _, kind = str(section.get("_target_") if isinstance(section, dict) else "").rpartition(".")
    if not module.startswith("fedsim."):
        return {}
    return dict(each.split("=") for each in _STORED_AS.get(kind, "").split())


def _restore_arguments(section: Values) -> None:
    """Give the arguments of one of fedsim's classes their own names, in place."""
    if not (stored_as := _stored_as(section)):
        return
    kind = section["_target_"].rpartition(".")[2]
    for argument, path in stored_as.items():
        owner, _, name = path.rpartition(".")
        holder: Any = section
        for step in filter(None, owner.split(".")):
            holder = holder.get(step) if isinstance(holder, dict) else None
        if isinstance(holder, dict) and name in holder:
            section[argument] = holder.pop(name)
    with contextlib.suppress(LookupError, TypeError, ArithmeticError):  # a stored run may contain anything
        if kind in _ADDED_TO_PROX:
            section["local"]["prox"] = round(section["local"]["prox"] - section[_ADDED_TO_PROX[kind]], 12)
        if kind == "FedHyper":
            section.setdefault("step_bound", 1.0)
            for argument, rate in (("server_bound", section["server_rate"]), ("round_bound", section["local_rate"])):
                section[argument] = round(rate["highest"] / rate["first"], 12)
