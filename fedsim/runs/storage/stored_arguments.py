"""Gives the arguments that a program has left open the values of the stopped run that it resumes.

Open are ``auto``, ``None`` and a default that has changed since the run's release.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedsim.core import __version__
from fedsim.core.records.release_keys import BEGUN_BY
from fedsim.core.settings.arguments import Calls, accept, described, settings_of
from fedsim.core.settings.stored_names import stored_name
from fedsim.core.user_code.introspection import argument_defaults, is_fedsim
from fedsim.formats import from_2, from_3
from fedsim.runs.limits import is_limit, load_continuable
from fedsim.runs.parts import PARTS, find, sections
from fedsim.runs.preparation.prepare import Setup
from fedsim.runs.provenance.record import RUN_SETTINGS
from fedsim.runs.settings import Record, find_setting, record_of, with_infinities

_OPEN = (None, "auto")


def with_stored_arguments(setup: Setup) -> Setup:
    """Return the setup of a resume. If another release has begun the run, its parts may be changed in place."""
    if (record := _record_of_other_release(setup)) is None:
        return setup
    stored = record.called
    for name in PARTS:
        for part in find(setup, name)[:1]:
            if is_fedsim(type(part).__module__) and isinstance(stored.get(name), Mapping):
                given = {key: each for key, each in settings_of(part).items() if not is_limit(f"{name}.{key}")}
                given |= dict.fromkeys(_at_changed_default(part, given, stored[name]))
                if values := _stored_values(given, stored[name]):
                    _set_arguments(setup, name, part, values)
    if not is_fedsim(type(setup.problem).__module__):  # a subclass has left arguments of its base class open
        inherited = {key: getattr(setup.problem, key, ...) for key in Calls.of(setup.problem).ours}
        open_ones = {key: None for key, each in inherited.items() if each is None}
        vars(setup.problem).update(_stored_values(open_ones, record.settings.get("problem", {})))
    was_open = find_setting(stored, "strategy.weighting") == "auto"
    if vars(setup.strategy).get("weighting") == "auto" and not was_open:  # a subclass has left it open
        vars(setup.strategy)["weighting"] = record.settings.get("strategy", {}).get("weighting", "auto")
    given = {key: getattr(setup, key) for key in RUN_SETTINGS if key != "initial"}
    return replace(setup, **_stored_values(given, stored))


def _at_changed_default(part: Any, given: Mapping[str, Any], stored: Mapping[str, Any]) -> list[str]:
    """Return the arguments of a part that have their default, where the stored run has the default of its release."""
    old_defaults = [*from_2.OLD_DEFAULTS, *from_3.OLD_DEFAULTS]
    changed = [(name, old) for owner, name, old in old_defaults if owner == stored_name(type(part))]
    defaults = argument_defaults(type(part))
    return [name for name, old in changed if (given.get(name), stored.get(name)) == (defaults[name], old)]


def stored_rate(setup: Setup) -> float | None:
    """Return the learning rate of a resumed run that another release has begun; None for other runs."""
    record = _record_of_other_release(setup)
    rate = record and find_setting(record.settings, "local.lr")
    return rate if isinstance(rate, float) else None


def _record_of_other_release(setup: Setup) -> Record | None:
    if not isinstance(setup.resumed, Path):
        return None
    manifest = load_continuable(setup.resumed).manifest
    if manifest.get("fedsim") == __version__ and BEGUN_BY not in manifest:
        return None
    return record_of(manifest)


def _stored_values(given: Mapping[str, Any], stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the plain values that a run has stored for the arguments that are open now."""
    values = {key: stored[key] for key, each in given.items() if each in _OPEN and stored.get(key, each) != each}
    is_plain = {key: not any("_target_" in one for _, one in sections(each)) for key, each in values.items()}
    return with_infinities({key: each for key, each in values.items() if is_plain[key]})


def _set_arguments(setup: Setup, name: str, part: Any, values: Mapping[str, Any]) -> None:
    """Give other arguments to one of fedsim's parts. If this is not possible, the resume names the difference."""
    if name == "local":
        setup.strategy.jobs["train"] = part.replace(**values)
    elif name == "strategy":  # the checkpoint restores all that its constructor has computed
        vars(part).update({key: each for key, each in values.items() if hasattr(part, key)})
    elif (arguments := _arguments_of(part)) is not None:
        calls = Calls.of(part)
        type(part).__init__(part, **{**arguments, **values})
        calls.ours |= values  # the other arguments stay as the program has given them
        accept(part, values, calls)


def _arguments_of(part: Any) -> dict[str, Any] | None:
    """Return the arguments that have made an object; None if one is neither a plain value nor an attribute."""
    settings, arguments = settings_of(part), {}
    for key in argument_defaults(type(part)).keys() & settings.keys():
        if key == "data" and hasattr(part, key):  # arrays are kept as a data set, and their setting is a hash
            arguments[key] = part.data
        elif not any("_target_" in each for _, each in sections(settings[key])):
            arguments[key] = with_infinities(settings)[key]
        elif described(getattr(part, key, None)) == settings[key]:
            arguments[key] = getattr(part, key)
        else:
            return None
    return arguments
