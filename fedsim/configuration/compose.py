"""Composes the configuration of a run from the words of a command line.

The words are *overrides* in Hydra's grammar, such as ``strategy=fedbuff`` (a choice in a group) and ``local.lr=0.05``
(a value). Hydra composes the configuration. In addition, this module quotes values that the grammar cannot read,
composes the configurations of a sweep quickly, and converts Hydra's errors to messages of one line.

- :func:`compose_command`: for the words of a command that starts one run.
- :func:`compose_run`: for one run, if the words are valid overrides already.
- :class:`Composer`: for many runs. A sweep calls it for each of its members, whose overrides come from :func:`expand`.
- :func:`compose`: calls Hydra. All of the above use it.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import islice, product
from math import prod
from pathlib import Path
from typing import Any

from hydra import initialize_config_module
from hydra.core.global_hydra import GlobalHydra
from hydra.core.hydra_config import HydraConfig
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import ChoiceSweep, Glob, IntervalSweep, Override, OverrideType
from hydra.errors import HydraException, MissingConfigException, OverrideParseException
from hydra.types import RunMode
from omegaconf import Container, DictConfig, OmegaConf, open_dict
from omegaconf.errors import MissingMandatoryValue, OmegaConfBaseException

from fedsim.configuration.choices import (
    CONFIG_FOLDER,
    CONFIG_MODULE,
    CONFIG_NAME,
    GROUPS,
    PROVIDED,
    check_unambiguous,
    choice_file,
    choices,
    default_name,
    default_settings,
    is_ours,
    our_name,
    plain_name,
    preset,
    settings,
)
from fedsim.configuration.constructors import convert, parameters
from fedsim.configuration.experiments import as_command, for_hydra
from fedsim.configuration.hydra_versions import VERSION_BASE, new_singletons, plugin_choice, without_parent_folders
from fedsim.configuration.inheritance import (
    ChosenParts,
    Layer,
    choice_settings,
    experiment_layers,
    left_out,
    left_out_line,
    merged,
)
from fedsim.configuration.model_lists import with_listed_models
from fedsim.configuration.other_files import is_own_group, own_choices
from fedsim.configuration.own_defaults import adapter_overrides, own_default_overrides, with_experiment
from fedsim.configuration.yaml_files import read_settings
from fedsim.core.checks import MAXIMUM_LISTED, check_path, similar_name, suggest
from fedsim.core.errors import ConfigError, UnknownKeyError, warn_once
from fedsim.core.shell import quoted
from fedsim.legacy.settings import OLD_KEYS, is_old_key, todays_overrides, translate
from fedsim.legacy.table import warn
from fedsim.runs import print_warning
from fedsim.runs.trust import distrusting

MAX_MEMBERS = 10_000
"""The largest number of members of a sweep. A member is one of its runs."""

PLUGINS = ("hydra/launcher", "hydra/sweeper")
"""The groups of Hydra that only a sweep uses."""


# ---- overrides -----------------------------------------------------------------------------------


def read_words(words: Sequence[str]) -> list[str]:
    """Return the words of a command line as overrides that Hydra's grammar can read.

    This function quotes values such as ``~/data``, ``Jürgen``, ``copy (2)`` or ``it's``. Otherwise users would have to
    quote them twice, for the shell and for Hydra. Commas still separate the values of a sweep.

    It warns of a key that is given twice.

    Raises:
        ConfigError: for a word that is no override.
    """
    overrides, words = [], [_full_override(word) for word in words]
    for index, word in enumerate(words):
        override = word if _is_override(word) else _with_quotes(word)
        if override is None:
            raise ConfigError(f"{word}: cannot be read as key=value{_how_to_quote(words, index)}")
        # Hydra only accepts a key that the configuration lacks after "++".
        overrides.append(f"++{override}" if override.partition("=")[0] in OLD_KEYS else override)
    warn_of_repeated_keys(words)
    return overrides


def _full_override(word: str) -> str:
    """Return an override, or its key, in Hydra's grammar. ``strategy.app`` and the app's settings have short forms."""
    if word.partition("=")[0] == "app":
        return f"strategy.{word}"
    if word.partition("=")[0].lstrip("+") in GROUPS:  # Hydra's manual has +experiment=x, for a group without a default
        return word.lstrip("+")
    # The app defines these settings, so they may be new keys, which Hydra only accepts after "++".
    return f"++{word}" if word.startswith("strategy.run_config.") else word


def warn_of_repeated_keys(words: Sequence[str]) -> None:
    """Print a warning for each key that several words of a command line set."""
    words_by_key: dict[str, list[str]] = {}
    for word in words:
        words_by_key.setdefault(word.partition("=")[0].lstrip("+"), []).append(word)
    for key, same in words_by_key.items():
        if len(same) > 1:
            times = "twice" if len(same) == 2 else f"{len(same)} times"
            print_warning(f"{' '.join(same)}: {key} is given {times}, and only the last counts; give it once")


def _with_quotes(word: str) -> str | None:
    """Return a word with quotes around its value, or around each value of a sweep; None if this is no override."""
    key, equals, value = word.partition("=")
    functions = "|".join(OverridesParser.create().functions.definitions)
    # If the value begins like a list, a mapping, a quoted text or a function of Hydra, it contains a mistake, which
    # quotes would hide.
    if not equals or re.match(rf"[\[{{'\"]|({functions})\(", value):
        return None
    texts = [each if _is_override(f"{key}={each}") else quoted(each) for each in value.split(",")]
    override = f"{key}={','.join(texts)}"
    return override if _is_override(override) else None


def _is_override(word: str) -> bool:
    """Return whether Hydra's grammar can read a word."""
    try:
        OverridesParser.create().parse_override(word)
    except (OverrideParseException, HydraException):
        return False
    return True


def _how_to_quote(words: Sequence[str], index: int) -> str:
    """Return the end of the error message for ``words[index]``, which shows how to write the override.

    The shell splits an override with a blank, such as ``out=my run``, into several words. So the word is joined with
    the words around it. If Hydra can read the result, the message shows this result with quotes.
    """
    for first in (index, index - 1):
        for end in range(len(words), index, -1):
            joined = " ".join(words[max(first, 0) : end])
            if end - first > 1 and "=" in words[first] and _is_override(joined):
                return f"; a value with a blank needs quotes: {shlex.quote(joined)}"
    return "" if "=" in words[index] else "; write it without blanks"


@lru_cache(maxsize=1024)
def _parsed(override: str) -> Override:
    """Cached: Hydra's parser is slow, and the members of a sweep share most overrides."""
    return OverridesParser.create().parse_overrides([override])[0]


def parse(overrides: Sequence[str]) -> list[Override]:
    """Return overrides as objects of Hydra's parser. They are shared, and must not be changed.

    Raises:
        ConfigError: if an override cannot be read, or sets a group to something else than the name of a choice.
    """
    try:
        parsed = list(map(_parsed, overrides))
    except (OverrideParseException, HydraException) as error:
        raise ConfigError(f"{getattr(error, 'override', error)}: cannot be read as key=value") from None
    for each in parsed:
        if isinstance(each.value(), str) or each.is_delete() or each.is_sweep_override():
            continue
        if each.key_or_group in ("", "hydra"):  # would replace the whole configuration, or all settings of Hydra
            raise ConfigError(f"{each.input_line}: cannot be read as key=value")
        if each.key_or_group in GROUPS:
            allowed = ", ".join(sorted(choices(each.key_or_group, Path.cwd())))
            value: Any = each.value()
            hint = _own_choice(each.key_or_group, value.get("_target_", "CLASS")) if isinstance(value, dict) else ""
            if each.key_or_group == "model" and isinstance(value, list):
                listed = str(each.input_line).partition("=")[2]
                hint = f"; for several in one run write model=architectures model.models={listed}"
            raise ConfigError(f"{each.input_line}: must be the name of one choice, allowed: {allowed}{hint}")
    return parsed


def swept_values(override: Override) -> list[str]:
    """Return the values that an override with several values gives to its key, as texts.

    For an interval, these are its two ends. The result has at most ``MAX_MEMBERS + 1`` values.

    Raises:
        ConfigError: if there are no values.
    """
    value, key, text = override.value(), override.get_key_element(), override.input_line
    if isinstance(value, IntervalSweep):
        return [str(value.start), str(value.end)]
    if isinstance(value, Glob) or (isinstance(value, ChoiceSweep) and any(isinstance(one, Glob) for one in value.list)):
        own = own_choices(override.key_or_group, Path.cwd())
        if key not in GROUPS and not own:
            raise ConfigError(f"{text}: glob is for groups of choices, {suggest(key, GROUPS)}")
        if not isinstance(value, Glob):
            raise ConfigError(f"{text}: glob cannot be part of a list; several patterns are {key}=glob([one*,other*])")
        names = own or sorted(choices(key, Path.cwd()))
        if not value.filter(names):
            raise ConfigError(f"{text}: matches no choice, allowed: {', '.join(names)}")
        return list(value.filter(names))
    try:
        values = list(islice(override.sweep_string_iterator(), MAX_MEMBERS + 1))
    except (HydraException, AssertionError, ValueError) as error:
        raise ConfigError(f"{text}: cannot be swept ({_first_line(error)}); list the values") from None
    if not values:
        raise ConfigError(f"{text}: the range is empty")
    return values


def expand(overrides: Sequence[str]) -> list[list[str]]:
    """Return the overrides of each member of a sweep: all combinations of the given values, in Hydra's order.

    Raises:
        ConfigError: if a key cannot be swept, or the sweep has more than ``MAX_MEMBERS`` members.
    """
    parsed = parse(overrides)
    values_by_key: dict[str, list[str]] = {}
    for each in parsed:
        if isinstance(each.value(), IntervalSweep):
            raise ConfigError(f"{each.input_line}: an interval needs hydra/sweeper=optuna; list the values otherwise")
        values = swept_values(each) if each.is_sweep_override() else [each.get_value_element_as_str()]
        values_by_key[each.get_key_element()] = values
    if prod(map(len, values_by_key.values())) > MAX_MEMBERS:
        swept = " ".join(str(each.input_line) for each in parsed if each.is_sweep_override())
        raise ConfigError(f"{swept}: a sweep has at most {MAX_MEMBERS:,} runs, give fewer values")
    combinations = product(*values_by_key.values())
    return [[f"{key}={value}" for key, value in zip(values_by_key, each, strict=True)] for each in combinations]


# ---- composing -----------------------------------------------------------------------------------


@contextlib.contextmanager
def initialized_hydra() -> Iterator[Any]:
    """Within the block, Hydra finds the choices of fedsim and of the current folder. The caller's then returns."""
    with new_singletons():
        initialize_config_module(CONFIG_MODULE, job_name="fedsim", **VERSION_BASE)
        yield GlobalHydra.instance().hydra


def compose(overrides: Sequence[str], mode: RunMode = RunMode.RUN) -> DictConfig:
    """Return the configuration that Hydra composes, including the section ``hydra``. This takes a quarter of a second.

    Raises:
        ConfigError: if Hydra rejects an override or a file.
    """
    try:
        with initialized_hydra():
            loader = GlobalHydra.instance().config_loader()
            return loader.load_configuration(CONFIG_NAME, without_parent_folders(overrides), mode, from_shell=False)
    except MissingConfigException as error:
        group = str(error.missing_cfg_file).rpartition("/")[0]
        is_given = any(each.startswith(f"{group}=") for each in overrides)
        if mode is RunMode.RUN and group in PLUGINS and not is_given:  # an experiment names one; a run needs none
            return compose([*overrides, f"{group}=fedsim"])
        raise ConfigError(_unknown_choice(error)) from None
    except (HydraException, OmegaConfBaseException) as error:
        raise ConfigError(_first_line(error.__cause__ or error)) from None
    except RecursionError:
        raise ConfigError(f"{' '.join(overrides)}: a file includes itself through its defaults") from None


class Composer:
    """Composes many configurations quickly. Hydra only composes one for each combination of choices."""

    def __init__(self) -> None:
        self._composed: dict[tuple[str, ...], bytes] = {}
        """Pickled, because loading is several times faster than OmegaConf's ``deepcopy``."""

    def __call__(self, overrides: Sequence[str]) -> DictConfig:
        """Return the configuration for some overrides, including the section ``hydra``.

        Raises:
            ConfigError: naming the wrong override, and the key that was probably meant.
        """
        given = parse(todays_overrides(overrides))
        config, parsed, lines = self._inherited(given)
        # Hydra composes all choices before it sets values. So the values can be set here, in a copy.
        last = {each.key_or_group: each for each in parsed}  # a later `++key=value` is set by Hydra, and must stay
        value_overrides = [each for each in parsed if _sets_value(each) and not last[each.key_or_group].is_force_add()]
        value_overrides += [each for each in last.values() if _sets_value(each) and each.is_force_add()]
        for each in value_overrides:
            _set_value(config, each)
        _store_overrides(config, given)  # Hydra has only stored the others
        _translate_old_names(config, {each.key_or_group for each in parsed})
        for line in lines:
            warn_once(line)
        return config

    def parts(self, overrides: Sequence[str]) -> ChosenParts:
        """Return the parts that overrides choose, also if these lack some of their keys."""
        given = parse(todays_overrides(overrides))
        return ChosenParts.of(self._inherited(given)[0], {each.key_or_group: each.value() for each in given})

    def _inherited(self, given: Sequence[Override]) -> tuple[DictConfig, list[Override], list[str]]:
        """Return :meth:`_chosen` without the experiment's settings of replaced parts, and lines that name these."""
        typed = {each.key_or_group: each.value() for each in given}
        if not (layers := experiment_layers(typed.get("experiment"))):
            return *self._chosen(given), []
        config, parsed = self._with_removals(given, layers)

        def parts_of(layer: Layer) -> ChosenParts:
            return ChosenParts.of(self._chosen(parse([f"experiment={quoted(layer['experiment'])}"]))[0], {})

        values, by_choice = merged(*layers), dict[str, list[str]]()
        by_hydra = {each.key_or_group for each in given if not _sets_value(each)}
        new = ChosenParts.of(config, typed)
        for key, choice in left_out(layers, new, parts_of).items():
            group, *names = key.split(".")
            is_whole = not choice.startswith(f"{group}=")  # as `data` is for problem=quadratic
            if key in by_hydra or (is_whole and any(each.partition(".")[0] == group for each in by_hydra)):
                continue
            by_choice.setdefault(choice, []).append(f"{key}={values[key]}")
            with open_dict(config):
                if is_whole:
                    config[group], config.hydra.runtime.choices[group] = default_settings(group), default_name(group)
                elif names[0] in (own := choice_settings(group, new.names[group])):
                    config[group][names[0]] = own[names[0]]
                elif names[0] in config[group].keys():  # noqa: SIM118  `in` is false for "???"
                    del config[group][names[0]]
        return config, parsed, [left_out_line(words, [choice]) for choice, words in by_choice.items()]

    def _with_removals(self, given: Sequence[Override], layers: Sequence[Layer]) -> tuple[DictConfig, list[Override]]:
        """Return :meth:`_chosen`, where the ``~key`` of an experiment's setting has the default of the chosen parts."""
        typed, inherited = {each.key_or_group: each.value() for each in given}, merged(*layers)
        given = [*parse([key for key in inherited if key.startswith("~") and key[1:] not in typed]), *given]
        if not (removed := [each.key_or_group for each in given if each.is_delete()]):
            return self._chosen(given)
        # Hydra would only delete the key, and with it the value of a preset, such as FedProx's `local.prox`.
        names = {key: each for key, each in (inherited | typed).items() if key in GROUPS and key != "experiment"}
        plain = self(
            [f"{key}={quoted(each)}" for key, each in names.items() if isinstance(each, str) and key not in removed]
        )
        groups = {key: name for key, name in choice_names(plain.hydra).items() if key in removed}
        others = [each for each in given if each.key_or_group not in groups]
        config, parsed = self._chosen([*parse([f"{key}={name}" for key, name in groups.items()]), *others])
        for key in removed:
            parent, _, name = key.rpartition(".")
            own, default = (OmegaConf.select(each, parent) for each in (config, plain))
            is_inherited = key not in groups and (not parent or any(key in layer for layer in layers))
            if is_inherited and OmegaConf.is_dict(own) and OmegaConf.is_dict(default):
                values = dict(default.items_ex(resolve=False))
                target = (inherited | typed).get(f"{parent}._target_") or values.get("_target_")
                if name in values and target == values.get("_target_"):  # another class has its own defaults
                    with open_dict(own):
                        own[name] = values[name]
        return config, parsed

    def _chosen(self, given: Sequence[Override]) -> tuple[DictConfig, list[Override]]:
        """Return the configuration before values are set, and the overrides with those that the choices add."""
        command = with_experiment({each.key_or_group: each.value() for each in given}, Path.cwd())
        if any(is_own_group(each.key_or_group, Path.cwd()) for each in given):
            command["experiment"] = None  # its file may set anything, so no defaults may replace its values
        moved = parse(adapter_overrides(command, Path.cwd()))
        command |= {each.key_or_group: each.value() for each in moved}
        own = parse(own_default_overrides(command, Path.cwd()))
        parsed = [*parse([_with_our_name(each) for each in own]), *given, *moved]
        other_overrides = tuple(str(each.input_line) for each in parsed if not _sets_value(each))
        if _needs_iid({each.key_or_group: each.value() for each in own}, command):
            other_overrides += ("partition=iid",)
        if other_overrides not in self._composed:
            composed = compose(other_overrides)
            for plugin in ("launcher", "sweeper"):  # a member reads these names, which may be those of a user's files
                composed.hydra.runtime.choices[f"hydra/{plugin}"] = plugin_choice(composed, plugin)
            self._composed[other_overrides] = pickle.dumps(composed)
            check_unambiguous({each.key_or_group for each in parsed}, choice_names(composed.hydra), Path.cwd())
        return pickle.loads(self._composed[other_overrides]), parsed


def _with_our_name(default: Override) -> str:
    """Return an override that a strategy has added, in a form that names fedsim's choice."""
    key = default.key_or_group
    return f"{key}={our_name(key, str(default.value()), Path.cwd())}" if key in GROUPS else str(default.input_line)


def _translate_old_names(config: DictConfig, given: Collection[str]) -> None:
    """Replace the classes and keys of the first release in a composed configuration; ``given`` as in ``translate``."""
    values = {group: OmegaConf.to_container(config[group]) for group in GROUPS if OmegaConf.is_dict(config.get(group))}
    names = dict(config.hydra.runtime.choices)
    changes = translate(values, names, given)
    for old, new in changes:
        warn(old, new)
    if changes:
        with open_dict(config):
            config.hydra.runtime.choices = names
            for group, section in values.items():
                config[group] = section


def _needs_iid(own: Mapping[str, Any], command: Mapping[str, Any]) -> bool:
    """Return whether the partition must be ``iid``: the default one divides by class, and the examples have no classes.

    Overrides of the partition take precedence. So do experiments, which may choose a partition. The arguments are the
    values by key that the strategy adds, and those of the command.
    """
    given = {**own, **command}
    learns_numbers = given.get("problem") in ("regression", "gaussian_process") and (
        "problem" not in command or is_ours("problem", command["problem"], Path.cwd())
    )
    has_others = any(given.get(f"data.{key}") is not None for key in ("answer", "messages", "tags", "duration"))
    has_classes = not (learns_numbers or has_others) and given.get("problem.targets") in (None, "classes")
    return not has_classes and not {"partition", "experiment"} & given.keys()


def _store_overrides(config: DictConfig, parsed: Sequence[Override]) -> None:
    """Store all overrides in the section ``hydra``, as Hydra does. It derives names of folders from them."""
    text_by_key = {each.key_or_group: str(each.input_line) for each in parsed if not each.is_hydra_override()}
    with open_dict(config):
        config.hydra.overrides.task = list(text_by_key.values())
        rules = config.hydra.job.config.override_dirname
        in_name = sorted(text for key, text in text_by_key.items() if key not in rules.exclude_keys)
        config.hydra.job.override_dirname = rules.item_sep.join(in_name).replace("=", rules.kv_sep)


def _sets_value(override: Override) -> bool:
    """Return whether an override sets an existing value. Others choose, add or delete something, or are for Hydra."""
    key = override.key_or_group
    # The name of a group may contain a path, or a package after "@".
    in_hydra_or_group = re.match(r"hydra\b(?!\.sweep\.subdir$)|.*[/@]", key)
    is_old = override.type is OverrideType.FORCE_ADD and key in OLD_KEYS
    is_group = key in GROUPS or is_own_group(key, Path.cwd())
    return (override.type is OverrideType.CHANGE or is_old) and not is_group and not in_hydra_or_group


def _set_value(config: DictConfig, override: Override) -> None:
    """Set the value of an existing key in a composed configuration."""
    text, key = str(override.input_line).removeprefix("++"), override.key_or_group
    parent, _, name = key.rpartition(".")
    section = OmegaConf.select(config, parent) if parent else config
    if section is None:  # `parent` does not exist
        known = [str(each) for each in config if each != "hydra"]
        raise UnknownKeyError(unknown_key(text, known, choice_names(config.hydra)), key)
    is_old = key in OLD_KEYS and is_old_key(key, section.get("_target_"), config.hydra.runtime.choices.get("strategy"))
    is_missing = isinstance(section, DictConfig) and name not in section.keys()  # noqa: SIM118  `in` is false for "???"
    if is_missing and not is_old and not _is_unlisted(section, parent, name):
        known = [str(each) for each in section if each not in ("_target_", "hydra")]
        raise UnknownKeyError(unknown_key(text, known, choice_names(config.hydra)), key)
    if not isinstance(section, Container):
        raise ConfigError(f"{text}: {parent} is a single value and has no keys")
    try:
        OmegaConf.update(config, key, override.value(), merge=True, force_add=is_old or is_missing)
    except OmegaConfBaseException as error:
        raise ConfigError(f"{text}: {_first_line(error)}") from None


def _is_unlisted(section: DictConfig, key: str, name: str) -> bool:
    """Return whether a user's class has a setting that its section lacks, because yaml cannot write the default."""
    target = str(section.get("_target_", "fedsim."))
    return not target.startswith("fedsim.") and name not in PROVIDED.get(key, ()) and name in parameters(target, key)


def choice_names(hydra: Any) -> dict[str, str]:
    """Return the name of the choice in each group, given the section ``hydra`` of a configuration.

    If the strategy is a preset such as ``fedadam``, the result has another key, ``"preset"``. Its value is text with
    the overrides of the preset, such as ``"server=adam strategy.cutoff=1"``. Reports need it to leave out these
    settings.

    Raises:
        ConfigError: for a choice that contradicts a preset, such as ``strategy=fedadam server=momentum``.
    """
    chosen = hydra.runtime.choices.items()
    names = {
        str(group): plain_name(str(name)) for group, name in chosen if group in GROUPS and name not in (None, "null")
    }
    path = choice_file("strategy", names.get("strategy", ""), Path.cwd())
    changes = path and preset(path)
    if not path or not changes:
        return names
    for group, name in changes.choices.items():
        if names.get(group, name) != name:
            given = f"{group}={names[group]}"
            hint = f"take strategy={changes.strategy} {given}"
            raise ConfigError(f"{given}: strategy={path.stem} means {group}={name}; {hint}")
    values = {each.key: each.default for each in settings("strategy", path)}
    names["preset"] = shlex.join(f"{key}={value}" for key, value in {**changes.choices, **values}.items())
    return names


@contextlib.contextmanager
def as_current_job(config: DictConfig) -> Iterator[None]:
    """Within the block, references such as ``${hydra:runtime.cwd}`` read the section ``hydra`` of a configuration."""
    current = HydraConfig.instance()
    before = current.cfg
    current.set_config(config)
    try:
        yield
    finally:
        current.cfg = before
        OmegaConf.set_readonly(config.hydra, None)


def resolved(config: DictConfig) -> dict[str, Any]:
    """Return a composed configuration as plain values, without the section ``hydra``.

    Raises:
        ConfigError: if a value is missing or cannot be resolved.
    """
    try:
        without_hydra = OmegaConf.masked_copy(config, [str(key) for key in config if key != "hydra"])
        with (
            as_current_job(config)
            if "hydra" in config and "${hydra" in str(without_hydra)
            else contextlib.nullcontext()
        ):
            values: Any = OmegaConf.to_container(without_hydra, resolve=True, throw_on_missing=True)
    except MissingMandatoryValue as error:
        raise ConfigError(f"{error.full_key}: must be given") from None
    except OmegaConfBaseException as error:
        raise ConfigError(_first_line(error)) from None
    if "hydra" not in config and HydraConfig.initialized():  # a member of a sweep, which Hydra may have composed
        translate(values, dict(HydraConfig.get().runtime.choices))
    for group in ("schedule", "selection"):  # some choices have a setting `rounds`, by default that of the run
        if values.get("rounds") is None and (values.get(group) or {}).get("rounds", 0) is None:
            raise ConfigError(f"{group}.rounds=null: must be a whole number >= 1; with rounds=null, it must be given")
    if "model" in values:
        values["model"] = with_listed_models(values["model"], Path.cwd())
    if values.get("group") is None:  # nodes of earlier releases reject the key
        values.pop("group", None)
    return {**values, "out": out_path(values.get("out"))}


def out_path(value: Any) -> str | None:
    """Check the setting ``out``, and return it with ``~`` expanded."""
    out = convert("out", value, str | None)
    return str(check_path("out", out)) if out and out.startswith("~") else out


def compose_run(overrides: Sequence[str], folder: Path) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the configuration of one run as plain values, and the name of the choice in each group.

    Args:
        overrides: overrides in Hydra's grammar.
        folder: the user's folder, which may contain further choices.

    Raises:
        ConfigError: naming the wrong override.
    """
    with contextlib.chdir(folder):
        config = Composer()(overrides)
        return resolved(config), choice_names(config.hydra)


HYDRA_KEYS = ("hydra.run.dir", "hydra.searchpath")
"""Settings of Hydra that take effect in a single run."""

_UNUSED_IN_A_RUN = ("mode", "sweeper.params", "callbacks", "job.chdir", "job.env_set", "output_subdir", "verbose")


def compose_command(words: Sequence[str], sweep_hint: str) -> tuple[dict[str, Any], dict[str, str]]:
    """Return what :func:`compose_run` returns, from the words of a command that starts a single run.

    Args:
        words: the words of the command line. ``hydra.run.dir`` has the same meaning as ``out``.
        sweep_hint: what to do instead, as the end of the message "several values are a sweep, ...".

    Raises:
        ConfigError: naming the wrong word.
    """
    overrides = read_words(words)
    for each in parse(overrides):
        text, key = str(each.input_line), each.key_or_group
        if text == "hydra.mode=MULTIRUN":
            raise ConfigError(f"{text}: is a sweep, {sweep_hint}")
        if each.is_sweep_override():
            name, _, value = text.partition("=")
            hint = ""
            if "/" in value:  # probably a path with a comma in it
                hint = f"; a text with commas needs quotes: {shlex.quote(f'{name}={quoted(value)}')}"
            raise ConfigError(f"{text}: several values are a sweep, {sweep_hint}{hint}")
        if re.match(r"hydra[./]", key) and key not in HYDRA_KEYS:
            raise ConfigError(f"{text}: has no effect in one run, {suggest(key, HYDRA_KEYS)}")
    check_experiments(overrides)
    config = Composer()(overrides)
    _warn_of_hydra_settings(config.hydra)
    values = resolved(config)
    try:
        with as_current_job(config):
            directory = str(config.hydra.run.dir)
    except OmegaConfBaseException as error:
        raise ConfigError(_first_line(error)) from None
    if directory != ".":  # "." is the default
        check_same_folder("hydra.run.dir", directory, values["out"])
        values["out"] = directory
    return values, choice_names(config.hydra)


def _warn_of_hydra_settings(hydra: DictConfig) -> None:
    """Warn of the settings in a file's section ``hydra`` that Hydra would follow, and a single run does not."""
    is_set = {key: OmegaConf.select(hydra, key, throw_on_resolution_failure=False) for key in _UNUSED_IN_A_RUN}
    is_set["mode"] = is_set["mode"] is RunMode.MULTIRUN
    if keys := [f"hydra.{key}" for key, value in is_set.items() if value]:
        hint = "; for a sweep add -m" if is_set["mode"] or is_set["sweeper.params"] else ""
        print_warning(f"{', '.join(keys)}: has no effect in one run{hint}")


def check_experiments(overrides: Sequence[str]) -> None:
    """Reject a file of the current folder that replaces a choice of one of fedsim's experiments, unless it is given.

    The user has not asked for this file, and the folder may be another person's.
    """
    given = {each.key_or_group: each for each in parse(overrides)}
    if (chosen := given.get("experiment")) is None:
        return
    for name in swept_values(chosen) if chosen.is_sweep_override() else [str(chosen.value())]:
        path = choice_file("experiment", name.removesuffix(".yaml"), Path.cwd())
        if path is not None and path.is_relative_to(CONFIG_FOLDER):
            for group, choice in as_command(for_hydra(read_settings(path), GROUPS, path)).items():
                if group in GROUPS and group not in given:
                    with distrusting(f"if you trust it, add {group}={choice}"):
                        choice_file(group, choice, Path.cwd())


def check_same_folder(key: str, folder: str, out: str | None) -> None:
    """Check that a setting of Hydra for the output folder agrees with ``out``.

    Args:
        key: the name of Hydra's setting.
        folder: the value of Hydra's setting.
        out: the setting ``out`` of fedsim; None if it was not given.

    Raises:
        ConfigError: if they differ.
    """
    if out is not None and os.path.normpath(folder) != os.path.normpath(out):
        raise ConfigError(f"{key}={folder} out={out}: are two directories, give one")


# ---- error messages ------------------------------------------------------------------------------


def _first_line(error: BaseException) -> str:
    """Return the first line of an error message of Hydra or OmegaConf.

    If a later line contains the wrong key, the returned text begins with this key.
    """
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    keys = [line.removeprefix("full_key: ") for line in lines if line.startswith("full_key: ")]
    text = lines[0] if lines else type(error).__name__
    return f"{keys[0]}: {text}" if keys else text


def _unknown_choice(error: MissingConfigException) -> str:
    """Return the message for a choice that does not exist. It suggests a similar name."""
    group, _, name = str(error.missing_cfg_file or "").rpartition("/")
    if group.partition("/")[0] == "experiment" and (group != "experiment" or "." in name):
        given = f"{group}/{name}".removeprefix("experiment/")
        return f"experiment={given}: no such .yaml or .yml file; give its path from {Path.cwd()}"
    if group == "hydra/sweeper" and name == "optuna":
        return "hydra/sweeper=optuna: needs an extra: pip install 'fedsim-ray[optuna]'"
    if group in GROUPS:
        for path in (Path(f"conf/{group}/{name}.yaml"), Path(f"{name}.yaml")):
            if path.exists():  # the file is no choice, because it has no _target_
                return f"{group}={name}: {path.absolute()} has no _target_ at its beginning, which must name a class"
        others = [f"{other}={name}" for other in GROUPS if name in choices(other, Path.cwd())]
        if others:
            return f"{group}={name}: unknown name, did you mean {' or '.join(others)}?"
    options = [each for each in error.options or () if each != name]
    hint = _own_choice(group, name) if "." in name else ""
    return f"{group}={name}: unknown name, {suggest(name, options)}{hint}" if group else _first_line(error)


def _own_choice(group: str, target: str) -> str:
    """Return the end of an error message that says how to choose a class or function of the user."""
    if group == "data":
        return "; for your own files choose table, npz, image_folder or leaf, and give data.path"
    return f"; for your own write conf/{group}/NAME.yaml with the line _target_: {target}, and give {group}=NAME"


def unknown_key(override: str, names: Collection[str], choice_by_group: Mapping[str, str]) -> str:
    """Return the message for an override of a key that does not exist. It suggests a similar key.

    Args:
        override: the override, such as ``lr=0.1``.
        names: the keys that exist at this level of the configuration.
        choice_by_group: the name of the choice in each group.
    """
    key, _, value = override.partition("=")
    name = key.rpartition(".")[2]
    if name in GROUPS:
        return f"{override}: unknown key, did you mean {name}={value}?"
    meant = _settings_named(key, choice_by_group)
    if meant:
        return f"{override}: unknown key, did you mean {' or '.join(meant)}?"
    hint = suggest(name, names)
    group = key.partition(".")[0]
    lists = f"fedsim list {group}" if group in GROUPS else "fedsim run --help"
    many = similar_name(name, names) is None and len(names) > MAXIMUM_LISTED
    return f"{override}: unknown key, {f'`{lists}` lists all' if many else hint}"


def _settings_named(key: str, choice_by_group: Mapping[str, str]) -> list[str]:
    """Return the settings that a user may have meant by ``key``.

    A setting matches if it has the name at the end of ``key``, or if its description begins with the words of this
    name. For example, ``learning_rate`` matches ``local.lr``, whose description begins with "learning rate".

    The result is the first of these lists that has entries:

    1. If the current choice of the key's group is ``none``: other choices of this group that have the key, such as
       ``privacy.clip with privacy=gaussian``.
    2. Matching settings of the current choices.
    3. Matching settings of other choices, written as in 1.

    The lists 1 and 3 have at most three entries.

    Args:
        key: the unknown key.
        choice_by_group: the name of the current choice in each group.
    """
    name = key.rpartition(".")[2]
    # After a short name, the description must have a comma or colon. Otherwise "mean" would match "mean seconds
    # offline".
    words = re.escape(name.lower().replace("_", " ")) + (r"\b" if len(name) > 4 else "[,:]")
    in_current, in_any = [], []
    for group in GROUPS:
        for choice, path in choices(group, Path.cwd()).items():
            for each in settings(group, path):
                if each.key.endswith(f".{name}") or re.match(words, each.meaning):
                    in_current += [each.key] if choice_by_group.get(group) == choice else []
                    in_any.append(f"{each.key} with {group}={choice}")
    is_off = choice_by_group.get(key.partition(".")[0]) == "none"
    same_key = [each for each in in_any if is_off and each.startswith(f"{key} ")]
    return same_key[:3] or list(dict.fromkeys(in_current)) or in_any[:3]
