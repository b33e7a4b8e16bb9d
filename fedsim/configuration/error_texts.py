"""Messages of one line for unknown keys, unknown choices and the errors of Hydra."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from hydra.errors import MissingConfigException

from fedsim.configuration.choices import (
    GROUPS,
    choices,
    settings,
)
from fedsim.core.checks import MAXIMUM_LISTED, similar_name, suggest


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
    if group in GROUPS:
        for path in (Path(f"conf/{group}/{name}.yaml"), Path(f"{name}.yaml")):
            if path.exists():  # the file is no choice, because it has no _target_
                return f"{group}={name}: {path.absolute()} has no _target_ at its beginning, which must name a class"
        others = [f"{other}={name}" for other in GROUPS if name in choices(other, Path.cwd())]
        if others:
            return f"{group}={name}: unknown name, did you mean {' or '.join(others)}?"
    options = [each for each in error.options or () if each != name]
    hint = own_choice_hint(group, name) if "." in name else ""
    return f"{group}={name}: unknown name, {suggest(name, options)}{hint}" if group else first_line(error)


def own_choice_hint(group: str, target: str) -> str:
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
    section, _, name = key.rpartition(".")
    if name in GROUPS:
        return f"{override}: unknown key, did you mean {name}={value}?"
    group = key.partition(".")[0]
    meant, elsewhere = _settings_named(key, choice_by_group)
    if (group, key) in elsewhere and group in choice_by_group:
        chosen, needed = choice_by_group[group], _any_of(group, elsewhere[group, key])
        text = f"{override}: unknown key for {group}={chosen}; leave it out, or choose {needed}"
        if meant and chosen != "none":
            text += f"; or did you mean {' or '.join(meant)}?"
        return text
    meant = meant or [f"{each} (needs {_any_of(part, found)})" for (part, each), found in elsewhere.items()][:3]
    similar = similar_name(name, names)
    if meant:
        # A typo may happen to be a key of another group.
        if section in GROUPS and similar and f"{section}.{similar}" not in meant:
            meant.append(f"{section}.{similar}")
        return f"{override}: unknown key, did you mean {' or '.join(meant)}?"
    hint = suggest(name, names)
    lists = f"fedsim list {group}" if group in GROUPS else "fedsim run --help"
    many = similar is None and len(names) > MAXIMUM_LISTED
    return f"{override}: unknown key, {f'`{lists}` lists all' if many else hint}"


def _any_of(group: str, names: Sequence[str]) -> str:
    """Return a text such as ``privacy=examples or privacy=gaussian``."""
    *first, last = (f"{group}={name}" for name in names)
    if len(names) > 5:
        first, last = first[:3], f"another one in `fedsim list {group}`"
    return f"{', '.join(first)} or {last}" if first else last


def _settings_named(key: str, choice_by_group: Mapping[str, str]) -> tuple[list[str], dict[tuple[str, str], list[str]]]:
    """Return the settings that a user may have meant by ``key``.

    A setting matches if it has the name at the end of ``key``, or if its description begins with the words of this
    name. For example, ``learning_rate`` matches ``local.lr``, whose description begins with "learning rate".

    Args:
        key: the unknown key.
        choice_by_group: the name of the current choice in each group.

    Returns:
        The matching keys of the current choices; and the other choices that have a match, by their group and its key.
    """
    name = key.rpartition(".")[2]
    # After a short name, the description must have a comma or colon. Otherwise "mean" would match "mean seconds
    # offline".
    words = re.escape(name.lower().replace("_", " ")) + (r"\b" if len(name) > 4 else "[,:]")
    in_current = []
    elsewhere: dict[tuple[str, str], list[str]] = {}
    for group in GROUPS:
        for choice, path in choices(group, Path.cwd()).items():
            for each in settings(group, path):
                if not (each.key.endswith(f".{name}") or re.match(words, each.meaning)):
                    continue
                if choice_by_group.get(group) == choice:
                    in_current.append(each.key)
                else:
                    elsewhere.setdefault((group, each.key), []).append(choice)
    return list(dict.fromkeys(in_current)), elsewhere
