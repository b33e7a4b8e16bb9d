"""A study with its methods and scenarios, and the content of a file for it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import Any

from fedsim.core.errors import ConfigError, ListForNumberError
from fedsim.runs.grouping.cases import LATE_SHARE, Claim, label_in

STUDY_KEYS = (
    "settings", "budget", "seeds", "tuning", "target", "metric", "better", "baseline", "figure", "methods", "scenarios",
    "vary", "chosen", "in_a_row", "rank_by", "late_share", "title", "claims", "limitations",
)  # fmt: skip

Grid = Mapping[str, Sequence[Any]]
"""The values to try, by dotted key."""

CLAIM_KEYS = ("text", "method", "against", "by", "scenario", "changed")


@dataclass(frozen=True)
class Method:
    """One row of a study's table.

    Attributes:
        label: its name in tables and figures.
        settings: its own settings by dotted key, which take precedence over the shared ones.
        grid: one grid, or several whose union is tried.
        epochs: the budget of a reference line; None for other methods.
        case: label of the case to which this copy of the method belongs.
    """

    label: str
    settings: Mapping[str, Any]
    grid: Grid | Sequence[Grid]
    epochs: int | None = None
    case: str = ""

    @property
    def name(self) -> str:
        """The label together with that of the case."""
        return label_in(self.label, self.case)

    @property
    def grids(self) -> Sequence[Grid]:
        """Its grids; without any, an empty one."""
        return [self.grid] if isinstance(self.grid, Mapping) else self.grid

    @property
    def grid_keys(self) -> list[str]:
        """The keys that any of its grids has."""
        return list(dict.fromkeys(key for grid in self.grids for key in grid))

    @property
    def own_keys(self) -> set[str]:
        """The keys for which no run of the method gets a shared value."""
        return {*self.settings, *(key for key in self.grid_keys if all(key in grid for grid in self.grids))}

    @property
    def points(self) -> list[dict[str, Any]]:
        """All distinct combinations of its grids' values; without a grid one empty combination."""
        return distinct_points(point for grid in self.grids for point in points_of(grid))

    def grid_without(self, keys: Collection[str]) -> Grid | Sequence[Grid]:
        """Return :attr:`grid` without some keys."""
        grids = [{key: values for key, values in grid.items() if key not in keys} for grid in self.grids]
        return grids[0] if isinstance(self.grid, Mapping) else grids

    @contextlib.contextmanager
    def named_in_errors(self) -> Iterator[None]:
        """Within the block, the message of a :class:`ConfigError` begins with the label."""
        try:
            yield
        except ConfigError as error:
            is_list = isinstance(error, ListForNumberError)
            hint = "; to try several values, write the list under the method's grid, or under vary" if is_list else ""
            raise ConfigError(f"method {self.name}: {error}{hint}") from error.__cause__


@dataclass(frozen=True)
class TunedBase:
    """The methods of a ``chosen.yaml`` by label, and their tuned values, given a label, a scenario and its settings."""

    methods: Mapping[str, Method]
    values_of: Callable[[str, str, Mapping[str, Any]], Mapping[str, Any]]


@dataclass(frozen=True)
class Scenario:
    """Conditions under which all methods run. Its settings, budget and targets replace those of the study."""

    settings: Mapping[str, Any]
    budget: Mapping[str, float] | None = None
    targets: Sequence[float] | None = None

    @property
    def content(self) -> dict[str, Any]:
        """The scenario as in a file."""
        own = {"budget": self.budget, "target": self.targets}
        return {**self.settings, **{key: value for key, value in own.items() if value is not None}}


@dataclass(frozen=True)
class Limitation:
    """A text that stands beside the verdict ``when`` a method has these settings, which overrides may change.

    Defaults count as settings, too. A value in ``when`` may be a list of alternatives.
    """

    text: str
    when: Mapping[str, Any]


@dataclass(frozen=True)
class Study:
    """The content of a study file; ``docs/reference/studies.md`` describes it."""

    settings: Mapping[str, Any]
    budget: Mapping[str, float]
    methods: Sequence[Method]
    seeds: Sequence[int]
    tuning_seeds: Sequence[int]
    by: str
    targets: Sequence[float]
    metric: str | None
    better: str | None
    baseline: str | None
    figure: Mapping[str, Any]
    scenarios: Mapping[str, Scenario] = field(default_factory=dict)
    vary: Mapping[str, Sequence[Any]] = field(default_factory=dict)
    chosen: Mapping[str, Mapping[str, Mapping[str, Any]]] = field(default_factory=dict)
    in_a_row: int = 1
    tuning_metric: str | None = None
    rank_by: str = ""
    late_share: float = LATE_SHARE
    title: str = field(default="", compare=False)
    claims: Sequence[Claim] = ()
    name: str = field(default="", compare=False)
    """The name of the file, which stands for a missing title."""
    warnings: Sequence[str] = ()
    """Lines about the claims that are left out."""
    stated: Study | None = field(default=None, compare=False, repr=False)
    """The study for which the claims were stated: without overrides, or its base."""
    layers: Sequence[Mapping[str, Any]] = field(default=({}, {}, {}), compare=False, repr=False)
    """The shared settings of each base, of the file and of the command line."""
    method_layers: Mapping[str, Sequence[Mapping[str, Any]]] = field(default_factory=dict, compare=False, repr=False)
    """With a base, the settings of each method in the bases, and last those in the file."""
    replaced_methods: Sequence[Method] = field(default=(), compare=False, repr=False)
    """The methods of the bases that the study leaves out or changes, as they are there."""
    has_own_base: bool = field(default=False, compare=False, repr=False)
    """Whether it has a base that is no included study."""
    varied_by_base: Grid = field(default_factory=dict, compare=False, repr=False)
    """The ``vary`` of such a base."""
    inherited_labels: Sequence[str] = field(default=(), compare=False, repr=False)
    """The keys that it labels. They may belong to methods that are left out."""
    has_default_tuning: bool = field(default=False, compare=False, repr=False)
    """Whether neither the study nor a base states the criterion or the metric of the tuning."""
    limitations: Sequence[Limitation] = field(default=(), compare=False)
    extend: int | Mapping[str, int] = 0
    """How many values the tuning may add to each key of a grid, or to the named keys."""
    prune: bool = False
    is_included: bool = field(default=False, compare=False, repr=False)
    """Whether the file is one of fedsim's."""
    has_default_seed: bool = field(default=False, compare=False, repr=False)
    """Whether ``tuning.seeds`` is not given."""
    variant_layers: Mapping[str, Sequence[Mapping[str, Any]]] = field(default_factory=dict, compare=False, repr=False)
    """For each method with ``like``, the settings of those that it builds on, and last its own."""
    tuned_base: TunedBase | None = field(default=None, compare=False, repr=False)
    """The nearest ``chosen.yaml`` among the bases."""

    def layers_of(self, method: Method) -> Sequence[Mapping[str, Any]]:
        """Return the settings that a method inherits from bases and other methods, and last its own."""
        return {**self.method_layers, **self.variant_layers}.get(method.label, ({}, method.settings))

    @property
    def tuning_seeds_text(self) -> str:
        """For example ``seed 100`` or ``seeds 7, 8``."""
        return f"seed{'s' if len(self.tuning_seeds) > 1 else ''} {', '.join(map(str, self.tuning_seeds))}"

    def lacks_target_for(self, by: str) -> bool:
        """Return whether a criterion lacks its target: ``time`` needs one in every scenario, and ``speed`` in any."""
        targets = [self.targets if each.targets is None else each.targets for each in self.scenarios.values()]
        targets = targets or [self.targets]
        return (by == "time" and not all(targets)) or (by == "speed" and not any(targets))

    def extensions(self, key: str) -> int:
        """Return how many values the tuning may add to a key of a grid."""
        return self.extend.get(key.lstrip("+"), 0) if isinstance(self.extend, Mapping) else self.extend

    @property
    def search_options(self) -> dict[str, Any]:
        """``extend`` and ``prune`` as in a file, without those that are off."""
        return {key: value for key, value in (("extend", self.extend), ("prune", self.prune)) if value}

    def _criterion(self) -> dict[str, Any]:
        """Return ``by`` and ``metric`` as in a file, for the grids of a study that builds on the chosen values."""
        if self.tuning_metric is not None:
            return {"by": self.by, "metric": self.tuning_metric}
        if self.has_default_tuning and all(len(each.points) == 1 for each in self.methods):
            return {}
        return {"by": self.by}

    def with_values(self, chosen: Mapping[str, Mapping[str, Any]], cases: Sequence[str] = ("",)) -> dict[str, Any]:
        """Return the content of a file for this study, with ``chosen`` values in place of grids.

        Args:
            chosen: the values by :attr:`Method.name`. A method that lacks them in some case is left out, unless it has
                values for each fold: then it keeps its grid.
            cases: the labels of the cases.
        """
        methods, by_case, tuning = {}, dict[str, dict[str, Any]](), self._criterion()
        for each in self.methods:
            settings = {**each.settings, **({"epochs": each.epochs} if each.epochs else {})}
            if any(in_fold(label_in(each.label, case), 0) in chosen for case in cases):
                methods[each.label] = settings | {"grid": each.grid}
                tuning |= {"seeds": list(self.tuning_seeds), **self.search_options}
            elif all(label_in(each.label, case) in chosen for case in cases):
                methods[each.label] = settings
                for case in cases:
                    own = {**self.chosen.get(case, {}).get(each.label, {}), **chosen[label_in(each.label, case)]}
                    if not case:
                        methods[each.label] |= own
                    elif own:
                        by_case.setdefault(case, {})[each.label] = own
        baseline = self.baseline if self.baseline in methods else None
        values = (dict(self.settings), dict(self.budget), list(self.seeds), tuning, list(self.targets))
        of_cases = {label: each.content for label, each in self.scenarios.items()}, dict(self.vary), by_case
        others = self.metric, self.better, baseline, dict(self.figure), methods
        share = None if self.late_share == LATE_SHARE else self.late_share
        rule = self.in_a_row if self.in_a_row > 1 else None
        claims = [_claim_content(each) for each in self.claims if {each.method, *each.against} <= methods.keys()]
        texts = self.title, claims, [vars(each) if each.when else each.text for each in self.limitations]
        entries = zip(STUDY_KEYS, (*values, *others, *of_cases, rule, self.rank_by, share, *texts), strict=True)
        return {key: value for key, value in entries if value}


def points_of(grid: Grid) -> list[dict[str, Any]]:
    """Return all combinations of a grid's values."""
    return [dict(zip(grid, values, strict=True)) for values in product(*grid.values())]


def point_key(point: Mapping[str, Any]) -> frozenset[tuple[str, str]]:
    """Return what identifies a combination, in any order of its keys."""
    return frozenset((key, repr(value)) for key, value in point.items())


def distinct_points(points: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the first of each set of equal combinations."""
    distinct: dict[frozenset[tuple[str, str]], dict[str, Any]] = {}
    for point in points:
        distinct.setdefault(point_key(point), point)
    return list(distinct.values())


def in_fold(name: str, fold: int | None) -> str:
    """Return the name under which a method is tuned for one fold; None stands for a study without folds."""
    return name if fold is None else f"{name}, fold {fold}"


def _claim_content(claim: Claim) -> dict[str, Any]:
    """Return a claim as in a file."""
    values = claim.text, claim.method, list(claim.against), claim.by, list(claim.scenarios), list(claim.changed)
    return {key: each for key, each in zip(CLAIM_KEYS, values, strict=True) if each}
