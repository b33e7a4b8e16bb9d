"""Rejects the new methods of a study that lack values of the ``chosen.yaml`` on which it builds."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from omegaconf import OmegaConf

from fedsim.configuration.choices import default_name
from fedsim.configuration.compose import Composer
from fedsim.configuration.inheritance import merged
from fedsim.core.errors import ConfigError
from fedsim.studies.definition.cases import cases_of
from fedsim.studies.definition.study import Method, Study, TunedBase
from fedsim.sweeps.one_run.shared_settings import key_of


def check_tuned(study: Study, composer: Composer, overrides_of: Callable[[Method], Sequence[str]]) -> None:
    """Raise a ConfigError that names each such method and setting."""
    if (base := study.tuned_base) is None:
        return
    found: dict[str, set[str]] = {}
    for case, alone in cases_of(study):
        for method in alone.methods:
            if method.label not in base.methods and method.label not in alone.variant_layers:
                keys = set(_untuned_keys(base, case.scenario, alone, method, composer, overrides_of(method)))
                found.setdefault(method.label, set()).update(keys - {case.setting})
    if rows := [f"{label} ({', '.join(sorted(keys))})" for label, keys in found.items() if keys]:
        raise ConfigError(
            f"new methods would keep defaults where the base has other values: {'; '.join(rows)}. For a fair "
            "comparison, add 'like: LABEL' to start from a method of the base, or give these settings a value or a grid"
        )


def _untuned_keys(
    base: TunedBase, scenario: str, case: Study, method: Method, composer: Composer, overrides: Sequence[str]
) -> Iterator[str]:
    """Yield the keys that a method leaves to defaults or to the base's shared settings, unlike a method of the base."""
    values, choices = composer.settings(overrides)[:2]
    config, parts = OmegaConf.create(values), composer.parts(overrides)
    stated = set(map(key_of, [*method.settings, *method.grid_keys, *merged(*case.layers[-2:])]))
    for other in base.methods.values():
        tuned = base.values_of(other.label, scenario, {**case.settings, **case.budget})
        for point in other.points:  # with cross-validation, the file keeps its grids
            theirs = {key.lstrip("+"): each for key, each in merged(other.settings, point, tuned).items()}
            strategy = theirs.get("strategy", case.settings.get("strategy", default_name("strategy")))
            for key, value in theirs.items():
                # The rate of a reference line says nothing about that of a federated method.
                is_rate = key == "local.lr" and (method.epochs or not other.epochs)
                if key in stated or key.startswith("~") or not (is_rate or strategy == choices["strategy"]):
                    continue
                if not parts.lacking(key) and value != choices.get(key, OmegaConf.select(config, key)):
                    yield key
