"""Checks that the settings of a run can be deployed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.choices import default_settings
from fedsim.core.errors import ConfigError, warn_once
from fedsim.data.batching.items import Items
from fedsim.devices import Energy
from fedsim.flower.messages import DeploymentSettings, MessageError, check_dtype
from fedsim.runs.choice_names import has_other_class
from fedsim.runs.preparation.problem import is_private
from fedsim.runs.preparation.unused import CHANNEL_PARTS
from fedsim.simulation.checks.combination import Combination
from fedsim.simulation.checks.compatibility import check

CONSTANTS = {
    "scaling": "set data.scaling=none (for images data.mean and data.std)",
    "categories": "write the categories as numbers",
    "fill values": "set data.fill=zero",
    "class weights": "give problem.class_weights as numbers",
    "target scaling": "set problem.scale_targets=false",
    "intervals": "give problem.intervals as a list",
}
"""How a run avoids each of the ``pooled_statistics``."""


def is_pool_of_nodes(settings: Mapping[str, Any]) -> bool:
    """Return whether the settings of the group ``pool`` differ from the defaults only in those that nodes use."""
    used = dict.fromkeys(("device", "fused_attention", "deterministic", "graphs"))
    defaults = default_settings("pool")
    return {**defaults, **settings, **used} == {**defaults, **used}


def check_deployable(assembly: Assembly) -> None:
    """Check that a configuration can run on nodes. Its problem must be prepared.

    Raises:
        ConfigError: if a setting needs a simulation; the message names the setting.
    """
    parts = {name: getattr(assembly, name) for name in ("strategy", "problem", "selection", *CHANNEL_PARTS)}
    saves = assembly.checkpoint.own_models
    choices = dict(assembly.choices)
    if has_other_class("strategy", choices, type(assembly.strategy).__name__):
        del choices["strategy"]  # an override has replaced its _target_
    check(Combination(**parts, saves_personal_models=saves, choices=choices), "deployments")
    if assembly.checkpoint.client_gigabytes is not None:
        warn_once("checkpoint.client_gigabytes has no effect in a deployment, where each node keeps its client's state")
    if isinstance(assembly.system.costs, Energy):
        raise ConfigError(f"costs={assembly.choices.get('costs')}: a deployment measures no energy; set costs=none")
    if assembly.stop.joules is not None:
        raise ConfigError(f"joules={assembly.stop.joules:g}: a deployment measures no energy; set another limit")
    if assembly.checkpoint.keep_final:
        raise ConfigError("checkpoint.keep_final=true: must be false; start the next deployment with initial=FILE")
    try:
        check_dtype(assembly.problem.layout.dtype)
    except MessageError as error:
        raise ConfigError(f"model: {error}") from None


def check_public_fit(assembly: Assembly) -> None:
    """Reject a private run that has fitted its preprocessing on the examples on which its nodes will train."""
    if is_private(assembly.strategy, assembly.privacy) and (names := assembly.problem.pooled_statistics):
        constants = {each: CONSTANTS.get(each, f"use public {each}") for each in names}
        raise ConfigError(
            f"privacy={assembly.choices.get('privacy')}: the {', '.join(constants)} of this deployment would "
            "be computed from protected examples, and published without noise; give it public ones: a test file, a "
            "site in data.hold_out, or the server's data beside deployment.node_data; or else "
            + ", ".join(constants.values())
        )


def check_min_sites(settings: DeploymentSettings, clients: int) -> None:
    """Reject more required sites than clients, with a ``ConfigError``."""
    if settings.min_sites > clients:
        raise ConfigError(f"deployment.min_sites={settings.min_sites}: must be at most clients={clients}")


def check_settings(assembly: Assembly, settings: DeploymentSettings) -> None:
    """Reject settings of a deployment that do not fit its run, with a ``ConfigError``."""
    check_min_sites(settings, assembly.clients)
    if settings.node_data and isinstance(getattr(getattr(assembly.problem, "data", None), "train_x", None), Items):
        raise ConfigError(
            f"deployment.node_data={settings.node_data}: a file gives inputs and labels, but problem.step takes items; "
            "name a function that returns each node's Dataset.from_items: --loader FILE:FUNCTION"
        )
    if not settings.evaluate_only:
        return
    needs = {
        "a model; give the folder of a run, or initial=FILE": assembly.initial is not None,
        "evaluations; set eval_every=1": assembly.eval_every,
        "test examples at the sites; add problem.client_test=0.2": assembly.client_eval_every
        or assembly.problem.client_parts,
    }
    if missing := [what for what, is_there in needs.items() if not is_there]:
        raise ConfigError(f"deployment.evaluate_only=true: needs {missing[0]}")
