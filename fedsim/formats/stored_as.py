"""Finds the arguments of fedsim's classes among the attributes that runs from Python have stored up to 0.5.0."""

from __future__ import annotations

import contextlib
from typing import Any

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

_ADDED_TO_PROX = {"FedADMM": "rho", "FedDyn": "alpha", "RERCE": "rho", "RERCECLU": "rho"}
"""Settings that strategies add to ``local.prox``."""


def restore_arguments(section: dict[str, Any]) -> None:
    """Give the arguments of one of fedsim's classes their own names, in place."""
    module, _, kind = str(section.get("_target_")).rpartition(".")
    if not module.startswith("fedsim."):
        return
    for argument, path in (each.split("=") for each in _STORED_AS.get(kind, "").split()):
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
