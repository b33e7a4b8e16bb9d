"""Checks the runs of a sweep before the first one starts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import product
from pathlib import Path

from hydra.core.override_parser.types import Override
from omegaconf import DictConfig, open_dict

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.choices import GROUPS
from fedsim.configuration.compose import Composer
from fedsim.configuration.hydra_versions import plugin_choice
from fedsim.configuration.overrides import parse, swept_values
from fedsim.configuration.own_defaults import own_default_overrides
from fedsim.configuration.resolving import choice_names, resolved
from fedsim.core.checks import check_int
from fedsim.core.directions import assume_direction
from fedsim.core.errors import ConfigError, warn_once
from fedsim.sweeps.checks import RunChecks, print_alike_once
from fedsim.sweeps.grids import overrides_of_runs
from fedsim.sweeps.members import GRID_SWEEPERS, MemberRunner, Objective
from fedsim.sweeps.naming import existing_names, has_default_name, member_key, method_prefix, prefixed, subdir
from fedsim.sweeps.shared_settings import fit, naming_the_method, optional_keys, without_unused

ONE_VALUE = ("seed", "out", "overwrite", "target")
"""Settings that must be equal for all runs of a search, because the search compares their results."""


def values_by_key(parsed: Iterable[Override]) -> dict[str, Sequence[str]]:
    """Return the values of each key that has several; for an interval both ends."""
    return {each.get_key_element(): swept_values(each) for each in parsed if each.is_sweep_override()}


def check_members(
    config: DictConfig,
    overrides: Sequence[str],
    varied: Mapping[str, Sequence[str]],
    folder: Path | None = None,
    runner: MemberRunner | None = None,
) -> tuple[Objective | None, set[str]]:
    """Check the runs of a sweep before the first one starts.

    The runs of a search are unknown at this time. Instead, this function checks some runs that together have all
    values that the search can choose.

    Args:
        config: the configuration of the sweep.
        overrides: all overrides of the sweep.
        varied: the values of each key that has several. For an interval, these are both ends.
        folder: the folder of the sweep; None for a new one.
        runner: the object that will execute the runs. It gets the names and the reading of the stored runs.

    Returns:
        The objective of a search, else None; and the keys that the launcher must leave out where they have no effect.

    Raises:
        ConfigError: if a run is rejected.
    """
    sweeper, launcher = plugin_choice(config, "sweeper"), plugin_choice(config, "launcher")
    if sweeper == launcher == "fedsim":
        return None, set()  # fedsim's launcher checks all runs before it writes anything
    is_search = sweeper not in GRID_SWEEPERS
    if is_search:
        _check_search(varied, config.hydra.sweeper)
    hydra_overrides = [each for each in overrides if each.startswith("hydra")]
    settings = [each for each in overrides if not each.startswith("hydra")]
    runs = probes(settings) if is_search else overrides_of_runs(config, settings)
    compose = Composer(hydra_overrides)
    optional = optional_keys(runs, compose) if sweeper != "fedsim" else set()
    if optional:
        runs = [fit(each, compose, optional.__contains__).kept for each in runs]
    elif sweeper == "fedsim":
        runs = without_unused(runs, composer=compose)
    composed = []
    for number, run in enumerate(runs):
        with naming_the_method(run, runs), open_dict(each := compose(run)):
            each.hydra.job.num, each.hydra.job.id = number, str(number)
            composed.append((each, resolved(each), choice_names(each.hydra)))
    runner, checks = runner or MemberRunner(), RunChecks()
    if folder is not None:
        runner.names = existing_names(folder, [values for _, values, _ in composed])
        runner.readings.find(folder, [values for _, values, _ in composed])
    if not is_search and launcher != "fedsim":  # fedsim's launcher gives each run a different name
        new = [each for each, values, choices in composed if member_key(values, choices) not in runner.names]
        _check_names(new, launcher)
    doubts: list[str] = []
    objective: Objective | None = None
    for run, (each, values, choices) in zip(runs, composed, strict=True):
        with naming_the_method(run, runs):
            assembly = Assembly({**values, "out": None}, choices)
            name = runner.names.get(member_key(values, choices))
            if name is None and folder is not None and not is_search and launcher != "fedsim":
                name = subdir(each)
                if has_default_name(each.hydra) and not values["overwrite"]:
                    name = prefixed(method_prefix(folder, name, choices), name)
            checks.action_for(assembly, folder / name if folder and name else None, runner, doubts.append)
        if is_search:
            problem = checks.problem_of(assembly)
            earlier, objective = objective, Objective.of(assembly, problem)
            assume_direction(objective.column, problem.metric_directions, warn_once)
            if earlier not in (None, objective):
                raise ConfigError(
                    f"hydra/sweeper: cannot compare the {earlier} of some runs with the {objective} of others; choose "
                    "among values with the same validation metric"
                )
    if launcher != "fedsim" and not is_search:  # fedsim's launcher prints the warnings itself
        print_alike_once(doubts)
    return objective, optional


def warn_of_own_defaults(overrides: Sequence[str], varied: Mapping[str, Sequence[str]]) -> None:
    """Warn if some strategies of a sweep bring settings of their own, which would decide the comparison."""
    given = {each.key_or_group: each.value() for each in parse(overrides)}
    names = varied.get("strategy", ())
    brought = {name: own_default_overrides({**given, "strategy": name}, Path.cwd()) for name in names}
    for name, defaults in brought.items():
        # Those of a model are the same for all strategies.
        if own := [each for each in defaults if not all(each in other for other in brought.values())]:
            warn_once(f"strategy={name}: also sets {' '.join(own)}; for equal settings in all runs, give problem=")


def _check_names(configs: Sequence[DictConfig], launcher: str) -> None:
    """Reject a sweep in which two different runs would have the same folder.

    Args:
        configs: the configuration of each run, including the section ``hydra``.
        launcher: the name of the chosen launcher.

    Raises:
        ConfigError: naming the folder, and the settings in which the two runs differ.
    """
    runs: dict[str, DictConfig] = {}
    for config in configs:
        name = subdir(config)
        earlier = runs.setdefault(name, config)
        if resolved(earlier) != resolved(config):  # without the section `hydra`, which differs between all runs
            both = earlier.hydra.overrides.task, config.hydra.overrides.task
            one, other = (" ".join(each for each in own if each not in rest) for own, rest in (both, both[::-1]))
            raise ConfigError(
                f"hydra/launcher={launcher}: would run {one} and {other} in the same folder {name}; "
                "hydra/launcher=fedsim gives each run its own"
            )


def _check_search(varied: Mapping[str, Sequence[str]], sweeper: DictConfig) -> None:
    """Reject settings of a search whose runs could not be compared."""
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
    """Return the overrides of some runs that together have all values of a search.

    There is a run for each combination of choices in groups, and one for each further value of another key. For
    ``strategy=a,b local.lr=1,2,3``, the runs have ``a 1``, ``b 1``, ``a 2`` and ``a 3``.
    """
    parsed = parse(overrides)
    fixed = [str(each.input_line) for each in parsed if not each.is_sweep_override()]
    varied = values_by_key(parsed)
    first_values = {key: values[0] for key, values in varied.items()}
    groups = [key for key in varied if key in GROUPS]
    # Each run has the first value of every key, except for these changes:
    changes = [dict(zip(groups, choices, strict=True)) for choices in product(*(varied[key] for key in groups))]
    changes += [{key: value} for key, values in varied.items() if key not in GROUPS for value in values[1:]]
    return [[*fixed, *(f"{key}={value}" for key, value in {**first_values, **change}.items())] for change in changes]
