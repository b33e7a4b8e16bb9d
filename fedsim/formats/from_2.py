"""Converts the runs of format 2 (releases 0.2.0 to 0.13.0) to format 3.

Format 2 grew without a new number, so the functions test for the entries that a run lacks. They accept any content,
because files may be damaged, and also their own results, because a resume replaces ``config.yaml`` before the identity.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from fedsim.core.checks import plain_name, two_spellings
from fedsim.core.records.release_keys import BEGUN_BY, DRAWN_NUMBERS, EXACT_SUMS, SCRIPTS, UNSOUND
from fedsim.core.settings.config_hash import EXECUTION_KEYS, NEXT_CONFIG, config_sha256
from fedsim.formats.attributes_of_2 import has_attributes, record_from_attributes, section_in
from fedsim.formats.hash_of_2 import hashes_of_2
from fedsim.formats.old_defaults import OldDefault, add_old_defaults, sections_in
from fedsim.formats.renamed import with_todays_names

Values = dict[str, Any]

OLD_DEFAULTS: list[OldDefault] = [
    ("", "rounds", 100),
    ("", "eval_every", 1),
    ("", "patience", None),
    ("", "joules", None),
    ("", "eval_seconds", None),
    ("", "costs", {"_target_": "fedsim.devices.costs.Costs"}),
    ("", "edges", {"_target_": "fedsim.devices.edge_servers.Edges", "count": None, "by": "random", "bandwidth": 100.0,
                   "latency": 0.05}),
    *((f"fedsim.devices.traces.Trace{kind}", "match", False)
      for kind in ("Compute", "Network", "Availability", "Bernoulli")),
    ("fedsim.data.files.TableFile", "scaling", "images"),
    ("fedsim.problems.classification.Regression", "scale_targets", False),
    ("fedsim.client.LocalSGD", "lr", 0.1),
    *((f"fedsim.strategies.afa.{name}", "server_lr", 0.3) for name in ("AfaCd", "AfaCs")),
    *((f"fedsim.strategies.{name}", "schedule_server_lr", False)
      for name in ("afa.AfaCd", "afa.AfaCs", "onebit_adam.OneBitAdam")),
    ("fedsim.strategies.onebit_adam.OneBitAdam", "eps", 1e-8),
    ("fedsim.strategies.fedavg.FedAvg", "weighting", "samples"),
]  # fmt: skip
"""The values that runs get for the settings that they lack. Any other missing setting has today's default."""

REPEATED_NOISE = "it has repeated the noise of its initial model's run, which epsilon does not allow for"

_SECOND_DESCRIPTION = ("attributes", "arguments", "arguments_at_default", "computed", "implied", "earlier_hashes")
"""The entries of a manifest that described the run's objects besides its record."""

_READ_FILES = ("partition", "topology", "compute", "network", "availability")
"""The groups whose files have their hash under the name of the class."""


def from_2(config: Mapping[str, Any], manifest: Mapping[str, Any]) -> tuple[Values, Values]:
    """Return a configuration with the keys of the command line, and a manifest with a record of the settings."""
    settings, entries = with_todays_names(config), with_todays_names(manifest)
    if has_attributes(settings):
        settings = _from_python(settings, entries)
    elif "settings" not in entries:
        entries["settings"] = {key: each for key, each in settings.items() if key not in EXECUTION_KEYS}
        entries["about_settings"] = {"is_partial": True}
    if _has_parts(settings):  # otherwise it is a program's own configuration
        settings = settings_from_2(settings)
    if isinstance(entries.get("settings"), Mapping):
        entries["settings"] = settings_from_2(entries["settings"])
        for section in sections_in(section_in(entries, "about_settings").get("called")):
            add_old_defaults(section, OLD_DEFAULTS)
    _add_entries(settings, entries)
    valid = {*hashes_of_2(config), config_sha256(config), config_sha256(settings)}
    if any(str(manifest.get(key)) in valid for key in ("config_sha256", NEXT_CONFIG)):
        entries["config_sha256"] = config_sha256(settings)
    return settings, {key: each for key, each in entries.items() if key not in _SECOND_DESCRIPTION}


def settings_from_2(config: Mapping[str, Any]) -> Values:
    """Return settings under the keys of the command line with today's names of classes, and with ``OLD_DEFAULTS``."""
    settings: Values = with_todays_names(config)
    for section in [settings, *sections_in(settings)]:
        add_old_defaults(section, OLD_DEFAULTS)
    return settings


def release_of(version: Any) -> tuple[int, ...]:
    """Return a version in a form that can be compared; empty if it is none."""
    return tuple(map(int, re.findall(r"\d{1,9}", str(version))[:3]))


def _has_parts(config: Values) -> bool:
    return all("_target_" in section_in(config, name) for name in ("strategy", "local", "selection"))


def _from_python(config: Values, manifest: Values) -> Values:
    """Return the record in place of the attributes of a run's objects. A manifest without a record gets one."""
    if not isinstance(manifest.get("settings"), Mapping):
        manifest |= record_from_attributes(config, manifest)
    settings = {key: each for key, each in manifest["settings"].items() if key not in EXECUTION_KEYS}
    if model := section_in(section_in(config, "problem"), "model"):  # the signature in encoding.json covers it
        settings["model"] = model
    return settings | {key: config[key] for key in ("out",) if key in config}


def _add_entries(config: Values, manifest: Values) -> None:
    """Add the entries that later releases of format 2 have stored, and those that format 3 has gained."""
    if first := re.search(r"'fedsim (\S+) -> ", str(manifest.get("changed_on_resume"))):
        manifest[BEGUN_BY] = first[1]
    began = release_of(manifest.get(BEGUN_BY, manifest.get("fedsim")))
    manifest[DRAWN_NUMBERS] = True
    _list_classes(config, manifest)
    if reason := _why_unsound(config, began):
        manifest[UNSOUND] = reason
    if _has_exact_sums(config, manifest):
        manifest[EXACT_SUMS] = True
    if inherited := section_in(manifest, "initial_privacy"):
        manifest["initial_privacy"] = {"noise_key": 0, **inherited}
        seeds = inherited.get("seeds")
        if isinstance(seeds, list) and config.get("seed") in seeds and manifest.get("clock") != "wall":
            manifest[UNSOUND] = REPEATED_NOISE
    manifest.pop("own_texts", None)  # it had one hash for all strings of a module, which names none of them
    if not manifest.get("choices") and isinstance(manifest.get("own_code"), Mapping):
        manifest[SCRIPTS] = list(manifest["own_code"])
    if "files" not in manifest:
        manifest["files"] = _read_files(config, manifest)
    if began < (0, 13) and not manifest.get("own_code"):  # included methods have read the limit without need
        manifest["read_round_limit"] = False


def _list_classes(config: Values, manifest: Values) -> None:
    """Add ``data.classes`` if two classes differ only in case, which needed no setting."""
    names = manifest.get("label_names")
    if isinstance(names, list) and two_spellings(map(str, names), plain_name):
        for section in sections_in([config, manifest.get("settings"), manifest.get("about_settings")]):
            if section["_target_"] in [f"fedsim.data.files.{each}" for each in ("TableFile", "ImageFolder", "NpzFile")]:
                section.setdefault("classes", list(names))


def _why_unsound(config: Values, began: tuple[int, ...]) -> str:
    """Return why today's code cannot continue a run although its data have the same hash; empty if it can."""
    if began < (0, 3) and _class_name(config, "model") == "HuggingFace":
        return "releases before 0.3.0 built pretrained models in another way"
    if began < (0, 4) and _class_name(config, "privacy") == "ExampleNoise":
        return "its DP-SGD has followed the plan of a release before 0.4.0"
    if began < (0, 4) and section_in(config, "data").get("group"):
        return "releases before 0.4.0 held out other groups"
    if began < (0, 5) and _class_name(config, "partition") == "Natural":
        return "releases before 0.5.0 may have numbered its clients in another order"
    return ""


def _has_exact_sums(config: Values, manifest: Values) -> bool:
    """Return whether a run had error feedback, and cannot have rejected an update, which left its rest there."""
    is_included = str(section_in(config, "strategy").get("_target_")).startswith("fedsim.")
    may_reject = not is_included or section_in(config, "round").get("stragglers") == "late"
    has_feedback = section_in(config, "compression").get("feedback") == "error"
    return has_feedback and not may_reject and manifest.get("clock") != "wall"


def _class_name(config: Values, group: str) -> str:
    return str(section_in(config, group).get("_target_")).rpartition(".")[2]


def _read_files(config: Values, manifest: Values) -> dict[str, str]:
    """Return the paths of the files that a run has hashed, by the keys of these hashes."""
    paths = {_class_name(config, group): section_in(config, group).get("path") for group in _READ_FILES}
    paths["problem.server_examples"] = section_in(config, "problem").get("server_examples")
    hashed = {key: path for key, path in paths.items() if key in section_in(manifest, "traces")}
    hashed["initial"] = config.get("initial")
    return {key: path for key, path in hashed.items() if isinstance(path, str)}
