"""Sweeps: ``fedsim run -m`` runs the same experiment with different settings or seeds.

A *member* is one run of a sweep. Hydra's multirun uses two plugins: a *sweeper* chooses the settings of all members,
and a *launcher* runs the members. By default, these are :class:`GridSweeper`, which creates a member for each
combination of the given values, and :class:`~fedsim.sweeps.launcher.ProcessLauncher`, which runs members in parallel
processes. With ``hydra/sweeper=optuna`` the sweep is a *search* for the best values: Optuna chooses the settings of new
members by the results of earlier members.

:func:`sweep` checks all settings, calls Hydra, and prints the outcome.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import product
from pathlib import Path
from typing import Any

from hydra.core.override_parser.types import Glob, Override
from hydra.core.plugins import Plugins
from hydra.plugins.launcher import Launcher
from hydra.plugins.sweeper import Sweeper
from hydra.types import HydraContext, RunMode
from omegaconf import DictConfig, OmegaConf, open_dict
from typing_extensions import override

from fedsim.configuration.assemble import new_folder
from fedsim.configuration.choices import CONFIG_NAME, GROUPS
from fedsim.configuration.compose import (
    Composer,
    check_same_folder,
    compose,
    expand,
    initialized_hydra,
    out_path,
    parse,
    quoted,
    read_words,
    resolved,
    swept_values,
)
from fedsim.core.checks import ConfigError, check_int, suggest, warn_once
from fedsim.problems.directions import assume_direction
from fedsim.runs import print_warning
from fedsim.sweeps.launcher import ProcessLauncher
from fedsim.sweeps.members import GRID_SWEEPERS, MemberRunner, Objective, Outcome, check_folder, check_member

ONE_VALUE = ("seed", "out", "overwrite", "target")
"""Settings that must be equal for all members of a search, because the search compares their results."""


class GridSweeper(Sweeper):
    """Creates a member for each combination of the given values.

    Hydra's ``basic`` sweeper does the same, but composes each configuration from the beginning, which takes 0.3 s.

    Args:
        params: more overrides, by key. Overrides on the command line take precedence.
    """

    def __init__(self, params: Mapping[str, Any] | None = None) -> None:
        self.params = params or {}

    @override
    def setup(self, *, hydra_context: HydraContext, task_function: Any, config: DictConfig) -> None:
        self.launcher: Launcher = Plugins.instance().instantiate_launcher(hydra_context, task_function, config)

    @override
    def sweep(self, arguments: list[str]) -> None:
        members = expand([*(f"{key}={value}" for key, value in self.params.items()), *arguments])
        for result in self.launcher.launch(members, initial_job_idx=0):
            _ = result.return_value  # raises the exception of a member that has failed


for plugin in (GridSweeper, ProcessLauncher):
    # Hydra only accepts plugins whose names begin with `hydra_plugins`. The files in conf/hydra use these names.
    Plugins.instance().class_name_to_class[f"hydra_plugins.fedsim.{plugin.__name__}"] = plugin


def sweep(words: Sequence[str], processes: int | None = None, allow_changes: bool = False) -> int:
    """Run a sweep and print its outcome.

    Args:
        words: overrides in Hydra's grammar, with several values for some keys.
        processes: number of members that run at a time; None for the launcher's default.
        allow_changes: resume stopped members although code or versions of libraries have changed.

    Returns:
        0 if all members are complete, else 1.

    Raises:
        ConfigError: before anything is written, if any member cannot run.
        Interrupted: after a signal, when all running members have saved their state.
    """
    overrides = _prepare_overrides(read_words(words))
    config = _compose_sweep(overrides)
    overrides += _plugin_settings(config, overrides, processes)
    given_folder = _given_folder(config)
    if given_folder is not None:
        check_folder(given_folder)
    # A sweeper may have more overrides in its setting `params`.
    params = [f"{key}={value}" for key, value in (config.hydra.sweeper.get("params") or {}).items()]
    varied = _values_by_key(parse([*params, *overrides]))
    # By default, Hydra gives the folders of members numbers as names. `member_name` makes names from varied settings.
    unresolved: Any = OmegaConf.to_container(config.hydra.sweep)
    if unresolved["subdir"] == "${hydra.job.num}":
        keys = ",".join(key for key, values in varied.items() if len(values) > 1)
        name = "${member_name:" + keys + "}"
        overrides.append(f"hydra.sweep.subdir={quoted(name)}")
    objective = _check_members(config, [*params, *overrides], varied)

    folder, runner = given_folder or new_folder(), MemberRunner(allow_changes)
    overrides.append(f"hydra.sweep.dir={quoted(folder, literally=True)}")
    try:
        with initialized_hydra() as hydra:
            hydra.multirun(CONFIG_NAME, runner, overrides, with_log_configuration=False)
    except ConfigError:
        if given_folder is None:
            with contextlib.suppress(OSError):  # only empty folders can be removed
                folder.rmdir()
                folder.parent.rmdir()
        raise
    return _print_outcome(folder, runner.outcomes, objective, varied)


# ---- settings of the sweep -----------------------------------------------------------------------


def _values_by_key(parsed: Iterable[Override]) -> dict[str, Sequence[str]]:
    """Return the values of each key that has several; for an interval both ends."""
    return {each.get_key_element(): swept_values(each) for each in parsed if each.is_sweep_override()}


def _prepare_overrides(overrides: Sequence[str]) -> list[str]:
    """Reject overrides without effect in a sweep, and return the others in a form that all plugins can read."""
    parsed = {each.key_or_group: each for each in parse(overrides)}
    if "hydra.run.dir" in parsed:
        raise ConfigError(f"{parsed['hydra.run.dir'].input_line}: has no effect in a sweep, give hydra.sweep.dir")
    if "out" in parsed and parsed["out"].is_sweep_override():
        raise ConfigError(f"{parsed['out'].input_line}: must be one directory, in which each run gets its own")
    varied_groups = {key for key, each in parsed.items() if key in GROUPS and each.is_sweep_override()}
    prepared = ["hydra.mode=MULTIRUN"]
    for each in parse(overrides):
        key, text = each.key_or_group, str(each.input_line)
        group, dot, _ = key.partition(".")
        # Hydra first composes the sweep without all keys that have several values. With strategy=a,b strategy.x=1, it
        # would look for x in the default strategy, and fail. As choice(1), strategy.x counts as a key with several
        # values, and is left out, too.
        if dot and group in varied_groups and not each.is_sweep_override():
            text = f"{key}=choice({each.get_value_element_as_str()})"
        elif isinstance(each.value(), Glob):  # Optuna's sweeper cannot read globs
            text = f"{key}={','.join(swept_values(each))}"
        prepared.append(text)
    return prepared


def _compose_sweep(overrides: Sequence[str]) -> DictConfig:
    """Return the configuration of the whole sweep. In it, keys with several values have their defaults.

    Settings of the launcher are left out. :func:`_plugin_settings` checks them, with better messages than Hydra's.
    """
    try:
        return compose([each for each in overrides if not each.startswith("hydra.launcher.")], RunMode.MULTIRUN)
    except ConfigError:
        # This call may raise an error with a better message, which suggests the right key.
        Composer()([str(each.input_line) for each in parse(overrides) if not each.is_sweep_override()])
        raise


def _given_folder(config: DictConfig) -> Path | None:
    """Return the folder of the sweep, from ``out`` or Hydra's ``hydra.sweep.dir``; None if neither was given."""
    folder, out = str(config.hydra.sweep.dir), out_path(config.out)
    if folder == ".":  # the default in conf/config.yaml
        return None if out is None else Path(out)
    check_same_folder("hydra.sweep.dir", folder, out)
    return Path(folder)


def _plugin_settings(config: DictConfig, overrides: Sequence[str], processes: int | None) -> list[str]:
    """Check the settings of the launcher, and return further overrides for launcher and sweeper.

    Args:
        config: the configuration of the sweep.
        overrides: the overrides on the command line.
        processes: value of the flag ``--jobs``; None if it was not given.

    Raises:
        ConfigError: if the launcher has no such setting.
    """
    parsed = {each.key_or_group: each for each in parse(overrides)}
    launcher = _choice(config, "launcher")
    known = [str(key) for key in config.hydra.launcher if key != "_target_"]
    for key, each in parsed.items():
        if not key.startswith("hydra.launcher.") or each.is_add():
            continue
        name = key.removeprefix("hydra.launcher.")
        if name.partition(".")[0] not in known:
            what = f"no such setting, {suggest(name, known)}" if known else "no settings, leave it out"
            raise ConfigError(f"{each.input_line}: hydra/launcher={launcher} has {what}")
    settings: dict[str, Any] = {}
    if processes is not None:
        if launcher != "fedsim":
            raise ConfigError(
                f"--jobs={processes}: has no effect with hydra/launcher={launcher}, leave out one of the two"
            )
        if "hydra.launcher.processes" in parsed:
            text = parsed["hydra.launcher.processes"].input_line
            raise ConfigError(f"--jobs={processes} {text}: are the same setting, give one of them")
        settings["hydra.launcher.processes"] = processes
    if _choice(config, "sweeper") == "optuna":
        settings |= _optuna_settings(parsed, processes)
    return [f"{key}={value}" for key, value in settings.items() if key not in parsed]


def _optuna_settings(parsed: Mapping[str, Override], processes: int | None) -> dict[str, Any]:
    """Return overrides for Optuna's sweeper: the number of members at a time, and the seed of its random choices."""
    import optuna

    optuna.logging.set_verbosity(logging.WARNING)
    settings: dict[str, Any] = {"hydra.sweeper.n_jobs": processes or 1}
    if "hydra/sweeper/sampler" not in parsed:  # the default sampler; others may have no seed
        settings["hydra.sweeper.sampler.seed"] = "${seed}"  # so that the same command tries the same values again
    return settings


def _choice(config: DictConfig, plugin: str) -> str:
    """Return the name of the chosen ``"sweeper"`` or ``"launcher"``."""
    return str(config.hydra.runtime.choices[f"hydra/{plugin}"])


# ---- checks before members run -------------------------------------------------------------------


def _check_members(
    config: DictConfig, overrides: Sequence[str], varied: Mapping[str, Sequence[str]]
) -> Objective | None:
    """Check the members of a sweep before the first one starts. Return the objective of a search, else None.

    The members of a search are unknown at this time. Instead, this function checks some members that together have all
    values that the search can choose.

    Args:
        config: the configuration of the sweep.
        overrides: all overrides of the sweep.
        varied: the values of each key that has several. For an interval, these are both ends.

    Raises:
        ConfigError: if a member cannot run.
    """
    sweeper, launcher = _choice(config, "sweeper"), _choice(config, "launcher")
    if sweeper == launcher == "fedsim":
        return None  # fedsim's launcher checks all members before it writes anything
    is_search = sweeper not in GRID_SWEEPERS
    if is_search:
        _check_search(varied, config.hydra.sweeper)
    hydra_overrides = [each for each in overrides if each.startswith("hydra")]
    settings = [each for each in overrides if not each.startswith("hydra")]
    members = probes(settings) if is_search else expand(settings)
    composer = Composer()
    configs = [composer([*hydra_overrides, *member]) for member in members]
    data_cache: dict[str, dict[str, Any]] = {}
    objective = None
    for each in configs:
        assembly = check_member(each, data_cache)
        if is_search:
            earlier, objective = objective, Objective.of(assembly)
            assume_direction(objective.column, assembly.problem.metric_directions, warn_once)
            if earlier not in (None, objective):
                raise ConfigError(
                    f"hydra/sweeper: cannot compare the {earlier} of some runs with the {objective} of others; choose "
                    "among values with the same validation metric"
                )
    if not is_search and launcher != "fedsim":  # fedsim's launcher gives each member a different name
        _check_names(configs, launcher)
    return objective


def _check_names(configs: Sequence[DictConfig], launcher: str) -> None:
    """Reject a sweep in which two different members would have the same folder.

    Args:
        configs: the configuration of each member, including the section ``hydra``.
        launcher: the name of the chosen launcher.

    Raises:
        ConfigError: naming the folder, and the settings in which the two members differ.
    """
    members: dict[str, DictConfig] = {}
    for number, config in enumerate(configs):
        with open_dict(config):
            config.hydra.job.num = config.hydra.job.id = number
        name = str(config.hydra.sweep.subdir)
        earlier = members.setdefault(name, config)
        if resolved(earlier) != resolved(config):  # without the section `hydra`, which differs between all members
            pairs = zip(earlier.hydra.overrides.task, config.hydra.overrides.task, strict=True)
            different = [(text, other_text) for text, other_text in pairs if text != other_text]
            one, other = (" ".join(texts) for texts in zip(*different, strict=True))
            raise ConfigError(
                f"hydra/launcher={launcher}: would run {one} and {other} in the same folder {name}; "
                "hydra/launcher=fedsim gives each run its own"
            )


def _check_search(varied: Mapping[str, Sequence[str]], sweeper: DictConfig) -> None:
    """Reject settings of a search whose members could not be compared."""
    for key in ONE_VALUE:
        if key in varied:
            raise ConfigError(f"{key}={','.join(varied[key])}: must be one value, a search would choose among several")
    direction = sweeper.get("direction", "minimize")
    if str(getattr(direction, "name", direction)) != "minimize":
        raise ConfigError(
            f"hydra.sweeper.direction={direction}: must be minimize; metrics whose larger values are better get a minus"
        )
    check_int("hydra.sweeper.n_trials", sweeper.get("n_trials", 1), minimum=1)
    if not varied:
        raise ConfigError("hydra/sweeper: nothing to choose; write local.lr=interval(0.01,0.3) or similar")


def probes(overrides: Sequence[str]) -> list[list[str]]:
    """Return the overrides of some members that together have all values of a search.

    There is a member for each combination of choices in groups, and one for each further value of another key. For
    ``strategy=a,b local.lr=1,2,3``, the members have ``a 1``, ``b 1``, ``a 2`` and ``a 3``.
    """
    parsed = parse(overrides)
    fixed = [str(each.input_line) for each in parsed if not each.is_sweep_override()]
    varied = _values_by_key(parsed)
    first_values = {key: values[0] for key, values in varied.items()}
    groups = [key for key in varied if key in GROUPS]
    # Each member has the first value of every key, except for these changes:
    changes = [dict(zip(groups, choices, strict=True)) for choices in product(*(varied[key] for key in groups))]
    changes += [{key: value} for key, values in varied.items() if key not in GROUPS for value in values[1:]]
    return [[*fixed, *(f"{key}={value}" for key, value in {**first_values, **change}.items())] for change in changes]


# ---- the outcome ---------------------------------------------------------------------------------


def _print_outcome(
    folder: Path, outcomes: Mapping[str, Outcome], objective: Objective | None, varied: Collection[str]
) -> int:
    """Print the outcome of a sweep.

    Args:
        folder: folder of the sweep.
        outcomes: the outcome of each member, by name; empty with other launchers than fedsim's.
        objective: the objective of a search; None for other sweeps.
        varied: keys with several values.

    Returns:
        The exit status: 1 if a member has failed.
    """
    failed = sorted(name for name, each in outcomes.items() if each.status == "failed")
    if failed:
        print_warning(f"{len(failed)} of {len(outcomes)} runs failed: {', '.join(failed)}")
    if objective is None:
        skipped = sum(each.status == "skipped" for each in outcomes.values())
        note = f" ({skipped} were complete already)" if skipped else ""
        count = f"{len(outcomes) - len(failed)} runs" if outcomes else "sweep"
        print(f"{count} in {folder}{note}; now: fedsim report {folder}")
    else:
        count = f"{len(outcomes)} trials" if outcomes else "search"
        print(f"{count} in {folder}, compared by {objective}; see optimization_results.yaml")
        scores = {name: each.score for name, each in outcomes.items() if each.score is not None}
        best = min(scores, key=lambda name: scores[name], default="")
        if math.isfinite(scores.get(best, math.inf)):
            values = ", ".join(each for each in outcomes[best].overrides if each.partition("=")[0] in varied)
            print(f"best: {values}, {objective.sign * scores[best]:.6g} ({folder / best})")  # the metric itself
        elif outcomes:
            why = "all diverged or failed" if objective.target is None else "none reached the target"
            print(f"best: no trial, {why}")
    return 1 if failed else 0
