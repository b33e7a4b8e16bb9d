"""``fedsim deploy RUN``: the configuration of a stored run, or of a study's method, with the command's overrides."""

from __future__ import annotations

import argparse
import hashlib
import json
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedsim.configuration.choices import AUTO, EXECUTION, GROUPS, choice_file, class_settings, is_ours, leaves_rate_open
from fedsim.configuration.command_line import compose_command
from fedsim.configuration.default_rate import configured_rate
from fedsim.configuration.default_rounds import spends_without_limit
from fedsim.configuration.default_weighting import configured_weighting
from fedsim.configuration.overrides import parse, read_words
from fedsim.configuration.resolving import out_path
from fedsim.configuration.stored import completed, reject_foreign_code
from fedsim.configuration.yaml_files import read_settings
from fedsim.core.checks import suggest
from fedsim.core.disk.files import read_yaml
from fedsim.core.errors import ConfigError, FedsimError, warn_once
from fedsim.flower.launch.app_files import named_files
from fedsim.flower.messages import NODE_DATA
from fedsim.runs import Run, find_setting, load, preset_values
from fedsim.runs.grouping.stored_study import StoredStudy
from fedsim.runs.limits import DEFAULT_ROUNDS
from fedsim.runs.parts import sections
from fedsim.runs.provenance.code.given_code import is_given
from fedsim.runs.site_records import site_records
from fedsim.runs.trust import has_signed_settings, is_trusted

ONE_RUN = "and a deployment is one run"

_OF_THE_COMMAND = (*EXECUTION, "costs")
"""The groups that a deployment does not take from the run."""

_REFERRED_TO = ("rounds", "cohort")
"""The settings that files of choices refer to, as in ``rounds: ${rounds}``."""


def trusted_run(path: Path, method: str | None, trust: bool) -> Run:
    """Return the run in a folder, or the first final run of a study's method. Nothing is imported.

    Raises:
        ConfigError: if there is no such run, or if it names code that the user has not trusted.
    """
    path = path.parent if path.name == "config.yaml" else path
    try:
        path = _run_folder(path, method)
        run = load(path)
    except FedsimError as error:
        raise ConfigError(str(error)) from None
    if not (isinstance(choices := run.manifest.get("choices"), dict) and choices):
        raise ConfigError(f"{path}: was built from Python objects; give its settings as key=value, as for fedsim run")
    signed = read_yaml(path / "config.yaml")  # as stored, whereas `run.config` is in today's form
    if not (trust or is_trusted(path) or has_signed_settings(signed, run.manifest)):
        reject_foreign_code(path, run.config)
    return run


def keep_node_data(run: Run, options: argparse.Namespace) -> None:
    """Add a stored deployment's app, and its ``deployment.node_data`` or loader, unless the command names others."""
    record = run.manifest.get(NODE_DATA, {})
    source = record.get("source", {})
    is_trusted_source = options.trust or has_signed_settings(source, record)
    if options.app is None and source.get("app") and is_trusted_source:
        options.app = Path(source["app"])
    if options.loader is not None or any(each.startswith("deployment.node_data=") for each in options.overrides):
        return
    if source.get("loader"):
        if not is_trusted_source:
            raise ConfigError(f"{run.path}: has the loader {source['loader']}; if you trust its code, add --trust")
        options.loader = source["loader"]
    elif source.get("path"):
        options.overrides.append(f"deployment.node_data={json.dumps(source['path'], ensure_ascii=False)}")
    elif not source and any(each.own_data for each in site_records(run.summary)):
        raise ConfigError(f"{run.path}: does not say where its sites' data are; add deployment.node_data or --loader")


def _run_folder(path: Path, method: str | None) -> Path:
    study = StoredStudy(path)
    groups = {label: runs for label, runs in study.groups.items() if runs and study.finished}
    if not groups:
        if not (path / "config.yaml").is_file():
            raise ConfigError(f"{path}: must be key=value, or the folder of one run or of a complete study")
        if method is not None:
            raise ConfigError(f"--method={method}: is for a study, and {path} is one run; leave it out")
        return path
    if method is None and len(groups) > 1:
        raise ConfigError(f"{path}: has several methods; add --method with one of {', '.join(map(repr, groups))}")
    if method is not None and method not in groups:
        raise ConfigError(f"--method={method}: {path} has no such method, {suggest(method, groups)}")
    return groups[method or next(iter(groups))][0]


def with_classes_of_files(run: Run, words: Sequence[str], command: Sequence[str]) -> tuple[Run, list[str]]:
    """Return a run in which the files that overrides choose replace a notebook's classes, and the other overrides.

    Such a part keeps its settings, and so its tuned values. ``command`` has all words after ``fedsim deploy``.

    Raises:
        ConfigError: if the command does not replace one of these classes.
    """
    config, choices, others = dict(run.config), dict(run.manifest["choices"]), list(words)
    without_file = [each for each in GROUPS if is_given(find_setting(config, f"{each}._target_"))]
    for group in sorted(without_file, key=lambda each: each != "strategy"):
        given = next((each for each in words if each.startswith(f"{group}=")), None)
        if given is None:
            raise ConfigError(_how_to_move(group, config[group]["_target_"].rpartition(".")[2], command))
        name = given.partition("=")[2].removesuffix(".yaml")
        if is_ours(group, name):  # another part, which has its own settings
            del config[group]
            continue
        composed, _ = compose_command([given], ONE_RUN)
        config[group] = {**composed[group], **config[group], "_target_": composed[group]["_target_"]}
        choices[group] = name
        others.remove(given)
    return replace(run, config=config, manifest={**run.manifest, "choices": choices}), others


def _how_to_move(group: str, name: str, words: Sequence[str]) -> str:
    module = f"my_{name.lower()}" if is_ours(group, name.lower()) or name.lower() == group else name.lower()
    command = shlex.join(["fedsim", "deploy", *words, f"{group}={module}"])
    return (
        f"{group}={name}: was defined in a notebook or script; put it into {module}.py, write `_target_: "
        f"{module}.{name}` into conf/{group}/{module}.yaml, and run `{command}`, which takes the code from that file, "
        "and keeps the settings and tuned values"
    )


def settings_of(run: Run, words: Sequence[str]) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the configuration and the choices of a trusted run, changed by overrides.

    A choice, such as ``privacy=examples``, replaces all settings of its group.

    Raises:
        ConfigError: naming the wrong override.
    """
    config = completed({key: value for key, value in run.config.items() if key not in (*_OF_THE_COMMAND, "group")})
    config |= {"out": None, "overwrite": False}
    choices, overrides = dict(run.manifest["choices"]), parse(read_words(words))
    groups = [*_OF_THE_COMMAND, *(each.key_or_group for each in overrides if each.key_or_group in GROUPS)]
    of_groups, values = [], {}
    for each in overrides:
        key, text = each.key_or_group, str(each.input_line)
        if each.is_sweep_override():
            raise ConfigError(f"{text}: several values are a sweep, {ONE_RUN}")
        if key in ("strategy", "experiment") or (key in GROUPS and key in preset_values(choices)):
            raise ConfigError(f"{text}: would replace the method of {run.path}; leave out one of them")
        if key.partition(".")[0] in groups:
            of_groups.append(text)
        elif each.is_delete() or "${" in text:
            raise ConfigError(f"{text}: must set a plain value, because the settings come from {run.path}")
        else:
            values[key] = each.value()
    for key, value in (_following(run, values) | values).items():
        _set(config, key, value)
    referred = [f"{key}={json.dumps(config[key])}" for key in _REFERRED_TO if isinstance(config.get(key), int | None)]
    composed, names = compose_command([*referred, *of_groups], ONE_RUN)
    if "time_limit" not in values:
        _warn_of_real_seconds(config.get("time_limit"))
    config |= {group: composed[group] for group in groups} | {"out": out_path(config["out"])}
    if "rounds" not in values:
        _limit_private_rounds(config)
    choices |= {group: names[group] for group in groups}
    _renew_defaults(config, choices, run, {each.key_or_group for each in overrides})
    return config, choices


def _warn_of_real_seconds(limit: float | None) -> None:
    if limit is not None:
        warn_once(f"time_limit={limit}: now counts real seconds; for a number of rounds, add time_limit=null rounds=N")


def _renew_defaults(config: dict[str, Any], choices: dict[str, str], run: Run, given: set[str]) -> None:
    """Let a default rate and a default weighting of a run follow the parts that the keys ``given`` replace."""
    affects_rate = given & {"optimizer", "local", "local.momentum"}
    if affects_rate and "local.lr" not in given and is_ours("local", choices["local"]):
        was_default = run.setting("local.lr") == configured_rate(run.config, run.manifest["choices"], {})
        if (was_default or "local" in given) and leaves_rate_open(config["local"]["_target_"]):
            config["local"]["lr"] = configured_rate(config, choices, {}) or AUTO
    if "aggregator" in given and "strategy.weighting" not in given:
        is_open = class_settings("strategy", config["strategy"]["_target_"]).get("weighting") == AUTO
        if is_open and run.setting("strategy.weighting") == configured_weighting(run.config):
            config["strategy"]["weighting"] = configured_weighting(config)


def _limit_private_rounds(config: dict[str, Any]) -> None:
    if config["rounds"] is None and spends_without_limit(config):
        config["rounds"] = DEFAULT_ROUNDS
        warn_once(f"rounds={DEFAULT_ROUNDS}: ends a private deployment, unless you give rounds or privacy.budget")


def _following(run: Run, values: dict[str, Any]) -> dict[str, Any]:
    """Return the settings that change with ``values``, such as the length of a schedule with ``rounds``."""
    changed = {f"${{{key}}}": key for key in _REFERRED_TO if key in values}
    if not changed:
        return {}
    found = {}
    for group in GROUPS:
        if path := choice_file(group, str(run.manifest["choices"].get(group)), Path.cwd()):
            content = read_settings(path)
            for place, section in sections({group: content} if "_target_" in content else content):
                for name, text in section.items():
                    if (key := changed.get(str(text))) and run.setting(f"{place}.{name}") == run.config.get(key):
                        found[f"{place}.{name}"] = values[key]
    return found


def _set(config: dict[str, Any], key: str, value: Any) -> None:
    """Set a value. An unknown name in a known section is rejected when the section is built."""
    *parents, name = key.split(".")
    for parent in parents:
        if not isinstance(config.get(parent), dict):
            raise ConfigError(f"{key}={value}: unknown key, {suggest(parent, config)}")
        config = config[parent]
    config[name] = value


def warn_of_changed_code(run: Run, app: Path | None) -> None:
    """Warn if the user's files differ from those with which a run was made."""
    before = run.manifest.get("own_code")
    for name, path in named_files(run.config, app).items():
        if isinstance(before, dict) and before.get(name) not in (None, hashlib.sha256(path.read_bytes()).hexdigest()):
            warn_once(f"{name}: has changed since {run.path} was made; the deployment runs the present code")
