"""Settings that only some runs of a sweep use, such as ``strategy.buffer_size`` with ``strategy=fedavg,fedbuff``.

The other runs leave them out. So their configurations, and their labels in reports, are those of a run without them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from omegaconf import DictConfig

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.choices import GROUPS
from fedsim.configuration.compose import Composer
from fedsim.configuration.inheritance import SET_BY_THE_METHOD, left_out_line
from fedsim.configuration.resolving import choice_names, resolved
from fedsim.core.errors import ConfigError, UnknownKeyError, warn_once
from fedsim.runs.monitoring.progress import LiveProgress
from fedsim.runs.preparation.unused import UnusedSettingError

Member = Sequence[str]
"""The overrides of one run."""

Compose = Callable[[Member], DictConfig]

MayDrop = Callable[[str], bool]
"""Returns whether a key may be left out."""


class Fitted(NamedTuple):
    """The result of :func:`fit`."""

    kept: list[str]
    dropped: dict[str, ConfigError]
    """The overrides that the run has no use for, each with the error that it would cause outside a sweep."""
    settings: Any
    """Configuration and name of the strategy; None if the run is rejected for another reason."""


def key_of(override: str) -> str:
    """Return the key of an override such as ``+local.lr=0.1``."""
    return override.partition("=")[0].lstrip("+~")


def without_unused(members: Sequence[Member], composer: Compose) -> list[list[str]]:
    """Return the runs in the same order, each without the overrides that it has no use for, and name these.

    Runs that differed only in such overrides become equal. Other errors are left to the checks of the sweep.

    Args:
        members: the overrides of each run.
        composer: a composer whose cache is shared with other steps.

    Raises:
        ConfigError: if no run uses an override.
    """
    variants = [tuple(each for each in run if _can_matter(each)) for run in members]
    distinct = list(dict.fromkeys(variants))
    if len(distinct) < 2:
        return [list(each) for each in members]
    with LiveProgress(f"sweep of {len(members)}") as progress:
        fitted = {each: fit(each, composer) for each in progress.show_each(distinct, "composing")}
    _warn_of_dropped(fitted)
    kept = _fewest_overrides(fitted)
    pairs = zip(members, variants, strict=True)
    return [[each for each in run if each in kept[variant] or each not in variant] for run, variant in pairs]


def _warn_of_dropped(fitted: Mapping[tuple[str, ...], Fitted]) -> None:
    """Name the runs that leave out each override, or raise its error if no run uses it."""
    variants = list(fitted)
    used = {override for each in fitted.values() for override in each.kept}
    left_out: dict[str, dict[str, ConfigError]] = {}
    for variant, each in fitted.items():
        for override, error in each.dropped.items():
            if override not in used:
                raise error
            left_out.setdefault(override, {})[_choices(variant, variants, override) or "a part of the sweep"] = error
    for override, who in left_out.items():
        warn_once(left_out_line([override], who, who.values()))


def _fewest_overrides(fitted: Mapping[tuple[str, ...], Fitted]) -> dict[tuple[str, ...], list[str]]:
    """Return the overrides that each variant keeps: its own, or fewer of them that give another the same settings."""
    # With topology=ring,grid a server method keeps the default `ring`, and would otherwise run twice.
    shortened = [each for each in fitted.values() if each.dropped and each.settings is not None]
    kept = {}
    for variant, each in fitted.items():
        equal = [other.kept for other in shortened if other.settings == each.settings and {*other.kept} <= {*variant}]
        kept[variant] = min([each.kept, *equal], key=len)
    return kept


def optional_keys(probes: Sequence[Member], composer: Compose) -> set[str]:
    """Return the keys that only some runs use, given one for each combination of choices; for other sweepers."""
    fitted = [fit(each, composer) for each in probes]
    used = {override for each in fitted for override in each.kept}
    keys = {key_of(override) for each in fitted for override in each.dropped if override in used}
    for key in sorted(keys):
        warn_once(f"Some runs ignore {key}, because it does not apply to them.")
    return keys


def fit(member: Member, composer: Compose, may_drop: MayDrop | None = None) -> Fitted:
    """Leave out overrides of one run until its parts can be built; without ``may_drop``, any key may be left out."""
    kept = list(member)
    dropped: dict[str, ConfigError] = {}
    while True:
        try:
            if isinstance(composer, Composer):
                values, choices = composer.settings(kept)[:2]
            else:
                config = composer(kept)
                values, choices = resolved(config), choice_names(config.hydra)
            Assembly({**values, "out": None}, choices)
        except ConfigError as error:
            unused = [each for each in kept if _is_named(each, error) and (may_drop is None or may_drop(key_of(each)))]
            if not unused:
                return Fitted(kept, dropped, None)
            dropped |= dict.fromkeys(unused, error)
            kept = [each for each in kept if each not in unused]
        else:
            return Fitted(kept, dropped, (values, choices.get("strategy")))


@contextlib.contextmanager
def naming_the_method(member: Member, members: Sequence[Member]) -> Iterator[None]:
    """Context that adds to a :class:`ConfigError` the choices by which a run differs from the others."""
    try:
        yield
    except ConfigError as error:
        who = _choices(member, members)
        if not who or who in str(error):
            raise
        raise ConfigError(f"{error} (in the run with {who})") from error.__cause__


def method_names(members: Sequence[Member]) -> list[str]:
    """Return for each run the choices by which it differs from the others."""
    chosen = [tuple(each for each in run if key_of(each) in GROUPS) for run in members]
    distinct = list(set(chosen))
    names = {each: _choices(each, distinct) for each in distinct}
    return [names[each] for each in chosen]


def _choices(run: Member, runs: Sequence[Member], about: str = "") -> str:
    """Return the choices of a run that not all runs have, such as ``strategy=fedau``, except ``about``."""
    choices = [each for each in run if key_of(each) in GROUPS and each != about]
    return " ".join(each for each in choices if not all(each in other for other in runs))


def _can_matter(override: str) -> bool:
    """Return whether an override may decide which settings a run uses."""
    key = key_of(override)
    return key == "hydra.searchpath" or not (key == "seed" or key.startswith(("hydra.", "hydra/")))


def _is_named(override: str, error: ConfigError) -> bool:
    """Return whether an error says that a run has no use for an override."""
    key = key_of(override)
    if isinstance(error, UnusedSettingError):
        return f"{key}.".startswith(f"{error.key}.")
    if isinstance(error, UnknownKeyError):
        return key == error.key
    text = str(error)  # users' copies of FedCompass raise a plain ConfigError
    return text.startswith(f"{key}=") and text.endswith(SET_BY_THE_METHOD)
