"""Messages of one line for unknown keys, unknown choices and the errors of Hydra."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from hydra.errors import MissingConfigException

from fedsim.configuration.choices import (
    CONFIG_FOLDER,
    CONFIG_NAME,
    GROUPS,
    choices,
    settings,
    summary,
)
from fedsim.core.checks import MAXIMUM_LISTED, similar_name, suggest
from fedsim.core.messages.usual_names import USUAL_CHOICES, usual_keys, with_remarks, words_of
from fedsim.core.settings.torch_optimizers import torch_optimizers

_TYPO = 0.75
"""The least similarity of a typo among many names. With less, any two names that begin with "fed" are similar."""


def first_line(error: BaseException) -> str:
    """Return the first line of an error message of Hydra or OmegaConf.

    If a later line contains the wrong key, the returned text begins with this key.
    """
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    keys = [line.removeprefix("full_key: ") for line in lines if line.startswith("full_key: ")]
    text = lines[0] if lines else type(error).__name__
    return f"{keys[0]}: {text}" if keys else text


def unknown_choice(error: MissingConfigException) -> str:
    """Return the message for a choice that does not exist. It suggests a similar name."""
    group, _, name = str(error.missing_cfg_file or "").rpartition("/")
    if group.partition("/")[0] == "experiment" and (group != "experiment" or "." in name):
        given = f"{group}/{name}".removeprefix("experiment/")
        return f"experiment={given}: no such .yaml or .yml file; give its path from {Path.cwd()}"
    if group == "hydra/sweeper" and name == "optuna":
        return "hydra/sweeper=optuna: needs an extra: pip install 'fedsim-ray[optuna]'"
    options = [each for each in error.options or () if each != name]
    if group in GROUPS:
        for path in (Path(f"conf/{group}/{name}.yaml"), Path(f"{name}.yaml")):
            if path.exists():  # the file is no choice, because it has no _target_
                return f"{group}={name}: {path.absolute()} has no _target_ at its beginning, which must name a class"
        if "." not in name:
            return f"{group}={name}: unknown name, {_choice_hint(group, name, options)}"
    hint = own_choice_hint(group, name) if "." in name else ""
    return f"{group}={name}: unknown name, {suggest(name, options)}{hint}" if group else first_line(error)


def _choice_hint(group: str, name: str, options: Sequence[str]) -> str:
    """Return the end of the message for an unknown choice, from the most reliable source that has a match."""
    lists = f"`fedsim list {group}` lists all"
    for pattern, meant in USUAL_CHOICES.get(group, {}).items():
        if re.fullmatch(pattern, _letters(name)):
            kind = "method" if group == "strategy" else group
            return _question(meant) if meant else f"fedsim does not have this {kind}; {lists}"
    if {_letters(name), f"fed{_letters(name)}"} & set(map(_letters, options)):
        return suggest(name, options)
    if group == "optimizer":
        return _optimizer_hint(name, options)
    if meant := choices_named(name) or _choices_described(name, [group]):
        return _question(meant)
    if len(options) <= MAXIMUM_LISTED or similar_name(name, options, _TYPO):
        return suggest(name, options)
    # The method of a paper may be another part of a run here.
    if group == "strategy" and (meant := _choices_described(name, ["local", "aggregator", "selection", "privacy"])):
        return _question(meant)
    return lists


def _optimizer_hint(name: str, options: Sequence[str]) -> str:
    for dotted, kind in torch_optimizers().items():
        if _letters(kind.__name__) == _letters(name):
            return _question([f"optimizer=torch optimizer.make={dotted}"])
    if meant := choices_named(name) or _choices_described(name, ["optimizer"]):
        return _question(meant)
    return f"{suggest(name, options)} (any other is optimizer=torch optimizer.make=module.Class)"


def choices_named(name: str) -> list[str]:
    """Return the choices with this name in all groups, as overrides. Letter case and separators are ignored."""
    found = ((group, each) for group in GROUPS for each in choices(group, Path.cwd()))
    return [f"{group}={each}" for group, each in found if _letters(each) == _letters(name)]


def _choices_described(name: str, groups: Sequence[str]) -> list[str]:
    """Return the choices whose name or summary has ``name`` as whole words, as overrides."""
    if len(_letters(name)) < 3:
        return []
    words = re.compile(rf"(?<![a-z])(?<!no )(?<!non-){'[-_ ]?'.join(_letters(name))}(?![a-z])", re.I)
    files = ((group, each, path) for group in groups for each, path in choices(group, Path.cwd()).items())
    return [f"{group}={each}" for group, each, path in files if words.search(f"{each}: {summary(path)}")]


def _letters(name: str) -> str:
    return re.sub(r"[\W_]", "", name.lower())


def _question(meant: Sequence[str]) -> str:
    if len(meant) > 5:
        meant = [*meant[:4], "another one in `fedsim list`"]
    return f"did you mean {' or '.join(meant)}?"


def own_choice_hint(group: str, target: str) -> str:
    """Return the end of an error message that says how to choose a class or function of the user."""
    if group == "data":
        return "; for your own files choose table, npz, image_folder or leaf, and give data.path"
    if group == "optimizer":
        return (
            f"; for a torch.optim.Optimizer write optimizer=torch optimizer.make={target}, and for a subclass of "
            f"fedsim's write conf/optimizer/NAME.yaml with the line _target_: {target}"
        )
    return f"; for your own write conf/{group}/NAME.yaml with the line _target_: {target}, and give {group}=NAME"


def unknown_key(
    override: str, names: Collection[str], choice_by_group: Mapping[str, str], present: Collection[str] = ()
) -> str:
    """Return the message for an override of a key that does not exist. It suggests a similar key.

    Args:
        override: the override, such as ``lr=0.1``.
        names: the keys that exist at this level of the configuration.
        choice_by_group: the name of the choice in each group.
        present: the keys that the groups have in this configuration.
    """
    key, _, value = override.partition("=")
    section, _, name = key.rpartition(".")
    if name in GROUPS:
        return f"{override}: unknown key, did you mean {name}={value}?"
    if _letters(key) == "dryrun":
        return f"{override}: is no setting; write --dry-run, or in Python dry_run=True"
    group = key.partition(".")[0]
    similar = similar_name(name, names)
    if len(names) > MAXIMUM_LISTED:
        similar = similar_name(name, names, _TYPO)
    meant, elsewhere = _settings_named(key, choice_by_group, present)
    if "strategy.run_config" in present and _may_be_of_app(key, names, similar, meant):
        return f"{override}: unknown key; if it is a setting of the app, write strategy.run_config.{name}={value}"
    meant = [with_remarks(each) for each in meant]
    if (group, key) in elsewhere and group in choice_by_group:
        chosen, needed = choice_by_group[group], _any_of(group, elsewhere[group, key])
        text = f"{override}: unknown key for {group}={chosen}; leave it out, or choose {needed}"
        if meant and chosen != "none":
            text += f"; or did you mean {' or '.join(meant)}?"
        return text
    meant = meant or _of_other_choices(key, elsewhere)
    if meant:
        # A typo may happen to be a key of another group.
        if section in GROUPS and similar and with_remarks(f"{section}.{similar}") not in meant and not usual_keys(name):
            meant.append(f"{section}.{similar}")
        return f"{override}: unknown key, {_question(meant)}"
    if similar is None and len(names) > MAXIMUM_LISTED:
        return f"{override}: unknown key, `{_listing_command(key)}` lists all"
    return f"{override}: unknown key, {suggest(name, names)}"


def _of_other_choices(key: str, elsewhere: Mapping[tuple[str, str], Sequence[str]]) -> list[str]:
    """Return up to three settings that need another choice, or else the choices with the name of a top-level key."""
    section, _, name = key.rpartition(".")
    if not (elsewhere or section):
        return choices_named(name)
    return [with_remarks(each, f"needs {_any_of(group, found)}") for (group, each), found in elsewhere.items()][:3]


def _may_be_of_app(key: str, names: Collection[str], similar: str | None, meant: Sequence[str]) -> bool:
    """Return whether an unknown key may belong to a Flower app, given the keys of fedsim that it resembles."""
    section, _, name = key.rpartition(".")
    is_typo = section == "strategy" and similar_name(name, names, _TYPO)
    is_ours = is_typo or any(each.startswith(("clients", "out", "pool.")) for each in meant) or (similar and not meant)
    return section in ("", "strategy") and not is_ours


def _listing_command(key: str) -> str:
    group = re.split("[-_.]", key)[0]  # model_depth is probably about the group model
    return f"fedsim list {group}" if group in GROUPS else "fedsim run --help"


def _any_of(group: str, names: Sequence[str]) -> str:
    """Return a text such as ``privacy=examples or privacy=gaussian``."""
    *first, last = (f"{group}={name}" for name in names)
    if len(names) > 5:
        first, last = first[:3], f"another one in `fedsim list {group}`"
    return f"{', '.join(first)} or {last}" if first else last


def _settings_named(
    key: str, choice_by_group: Mapping[str, str], present: Collection[str]
) -> tuple[list[str], dict[tuple[str, str], list[str]]]:
    """Return the settings that a user may have meant by ``key``; other arguments as for :func:`unknown_key`.

    Returns:
        The matching keys of the current choices; and the other choices that have a match, by their group and its key.
    """
    top_level = [*GROUPS, *(each.key for each in settings("", CONFIG_FOLDER / f"{CONFIG_NAME}.yaml"))]
    current = dict.fromkeys([*top_level, *present], "")
    others = []
    for group in GROUPS:
        for choice, path in choices(group, Path.cwd()).items():
            if choice_by_group.get(group) == choice:
                current |= {each.key: each.meaning for each in settings(group, path)}
            else:
                others += [(group, choice, each) for each in settings(group, path)]
    name = key.rpartition(".")[2]
    exact = _same_keys(key, list(current))
    meant = [each for each, meaning in current.items() if _is_called(name, each, meaning)]
    if exact:
        # A method's own setting of this name comes first, such as the mu of MOON.
        own = [each for each in meant if each.startswith("strategy.") and each not in exact]
        meant = own + [each for each in exact if each in current][:1]
    elsewhere: dict[tuple[str, str], list[str]] = {}
    for group, choice, each in others:
        if each.key in (key, *exact) or (not exact and _is_called(name, each.key, each.meaning)):
            elsewhere.setdefault((group, each.key), []).append(choice)
    return meant, elsewhere


def _same_keys(key: str, known: Sequence[str]) -> list[str]:
    """Return the keys for which ``key`` is a usual name or another spelling, with its section or else without it."""
    section, _, last = key.rpartition(".")
    # Other sections change the meaning of a name: `attack.fraction` is not the share of the sampled clients.
    is_general = section not in GROUPS or section in ("strategy", "server", "round", "local", "optimizer")
    names = [key, last] if is_general else [key]
    for name in names:
        if same := usual_keys(name) or [each for each in known if words_of(each) == words_of(name)]:
            return same
    return []


def _is_called(name: str, key: str, meaning: str) -> bool:
    """Return whether a key ends with the words of a name, or its description begins with them."""
    # After a short name, the description must have a comma or colon. Otherwise "mean" would match "mean seconds
    # offline".
    start = re.escape(re.sub("[-_]", " ", name.lower())) + (r"\b" if len(name) > 4 else "[,:]")
    return words_of(name) in (words_of(key), words_of(key.rpartition(".")[2])) or re.match(start, meaning) is not None
