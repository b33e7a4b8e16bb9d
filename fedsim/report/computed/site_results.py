"""The numbers of the report by site: each method on the test rows of each natural client, and its gain over alone."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.errors import one_line
from fedsim.core.records.directions import largest_difference
from fedsim.report.computed.comparison import Comparison
from fedsim.report.computed.findings import data_findings
from fedsim.report.computed.run_metrics import mean_or_nan
from fedsim.report.computed.site_statistics import (
    Difference,
    Gain,
    Score,
    decide,
    difference,
    mean_difference,
    too_small,
)
from fedsim.report.computed.summaries import by_seed
from fedsim.runs import Run
from fedsim.runs.grouping.folds import fold_of, seed_of
from fedsim.runs.grouping.group_list import labels_of
from fedsim.runs.grouping.groups import Groups, prefer_finished
from fedsim.runs.grouping.rounding import NONE, number_text, rounded
from fedsim.runs.meanings import is_evaluated_at_sites, readable_name
from fedsim.runs.own_rows import has_sites, have_client_test, only_validates, own_results
from fedsim.runs.reference import REFERENCES, reference_of

if TYPE_CHECKING:
    import pandas as pd

POOLED, ALONE = REFERENCES

MOST_ROWS = 20
"""With more sites, tables and figures show their distribution."""

CHANCE = {"auc": 0.5, "c_index": 0.5}
"""The metrics that every constant answer has."""

NOTHING = "nothing"
"""What data could show if no possible gain would be decided."""

_DERIVED = re.compile(r"^((own_)?client_|personal_|nodes_)?(val_)?|_(worst|std)$")

Fold = tuple[int, int] | None
ByGroup = dict[str, dict[str, dict[Fold, Score]]]


@dataclass
class Site:
    """One natural client in all runs of a comparison. Lists have an entry for each run in which it has such a value."""

    name: str
    samples: list[float] = field(default_factory=list)
    sizes: dict[Fold, list[tuple[float, float]]] = field(default_factory=dict)
    """The numbers of its test rows and test units."""
    classes: list[NDArray[np.float64]] = field(default_factory=list)
    scores: ByGroup = field(default_factory=dict)
    """The metric by group, seed and fold."""
    constants: ByGroup = field(default_factory=dict)
    """The same for a constant answer."""
    epsilons: dict[str, float] = field(default_factory=dict)
    """By group, the largest of all seeds."""

    @property
    def test_rows(self) -> int:
        """The number of its test rows in all folds, as a mean over runs."""
        return self._size(0)

    @property
    def test_units(self) -> int:
        """The same for its groups, such as patients; without groups, for its rows."""
        return self._size(1)

    def _size(self, column: int) -> int:
        # Groups may have different numbers of folds, and each fold has all rows of a held-out site.
        totals: dict[Any, float] = {}
        for fold, sizes in self.sizes.items():
            split = fold[1] if fold and self.samples else fold
            totals[split] = totals.get(split, 0) + sum(each[column] for each in sizes) / len(sizes)
        return round(max(totals.values(), default=0))

    def value(self, label: str | None) -> float:
        """Return the mean of a group over folds and seeds; NaN if it has no result here."""
        return mean_or_nan(
            [mean_or_nan([each.value for each in own.values()]) for own in self.scores.get(label or "", {}).values()]
        )

    @property
    def constant(self) -> float:
        """The metric of a constant answer; NaN if it is unknown."""
        return replace(self, scores=self.constants).value(next(iter(self.constants), None))


@dataclass(frozen=True)
class SiteResults:
    """The results of all sites."""

    metric: str
    sign: int
    """1 if larger values are better, else -1."""
    is_client_test: bool
    """Whether the rows of clients are those of ``problem.client_test``, and not their rows of the test set."""
    groups: Groups
    """Training alone, the methods, and pooled training, in this order."""
    alone: str | None
    methods: Sequence[str]
    """The groups that are no references, the best first."""
    clients: Sequence[Site]
    held_out: Sequence[Site]
    """The sites that have test rows, but have taken part in no run."""
    class_names: Sequence[str]
    findings: Sequence[str] = ()
    """What the check of the data has found."""
    sites_per_unit: float = 1.0
    """The mean number of sites at which a tested group has rows."""

    @property
    def name(self) -> str:
        """The metric in words."""
        return readable_name(self.metric, labels_of(self.groups.values()))

    @property
    def deployed(self) -> list[str]:
        """The groups whose numbers were measured by the nodes of a deployment."""
        return [label for label, runs in self.groups.items() if any(map(is_evaluated_at_sites, runs))]

    @property
    def part(self) -> str:
        """Which rows the sites' numbers are of: ``test``, or ``validation`` if real sites hold out no others."""
        runs = (run for runs in self.groups.values() for run in runs if run.finished)
        return " or ".join(sorted({"validation" if only_validates(run) else "test" for run in runs}))

    @property
    def folds(self) -> int:
        """The number of folds; 0 without cross-validation."""
        return max((fold[1] for site in self.clients for fold in site.sizes if fold), default=0)

    @property
    def has_gains(self) -> bool:
        """Whether a method can be compared with training alone."""
        return any(self.mean_gain(label).answer for label in self.methods)

    def _lead(self, site: Site, label: str, other: Mapping[str, Mapping[Fold, Score]]) -> Difference | None:
        """Return by how much a group is better than other scores at a site."""
        redrawn = site.test_rows / max(1, mean_or_nan(site.samples)) if self.is_client_test else 0.0
        better, worse = (site.scores.get(label, {}), other)[:: self.sign]
        return difference(better, worse, site.test_units, redrawn)

    def _mean_lead(self, of_sites: Sequence[Difference | None]) -> Difference | None:
        kept = (each for site, each in zip(self.clients, of_sites, strict=True) if site.name not in self.left_out)
        return mean_difference([each for each in kept if each is not None], self.sites_per_unit)

    def _leads(self, label: str) -> list[Difference | None]:
        """Return by how much a group is better than training alone at each client."""
        return [self._lead(site, label, site.scores.get(self.alone or "", {})) for site in self.clients]

    @cached_property
    def left_out(self) -> list[str]:
        """The names of the sites that are too small for the mean gains. The best method decides this for all."""
        return [self.clients[at].name for label in self.methods[:1] for at in too_small(self._leads(label))]

    @cached_property
    def _largest_gain(self) -> float:
        return largest_difference(self.metric, (site.value(label) for site in self.clients for label in self.groups))

    @cached_property
    def _gains(self) -> dict[tuple[str, str | None], Gain]:
        """By group and name of the site, or None for the mean. The claims about all methods are corrected together."""
        if self.alone is None:
            return {}
        gains: dict[tuple[str, str | None], Gain] = {}
        references = [[label] for label in self.groups if label not in (*self.methods, self.alone)]
        for labels in (self.methods, *references):
            leads = {label: self._leads(label) for label in labels}
            keys = [(label, site.name) for label in labels for site in self.clients]
            of_sites = decide([each for own in leads.values() for each in own], self._largest_gain)
            gains.update(zip(keys, of_sites, strict=True))
            means = decide([self._mean_lead(own) for own in leads.values()], self._largest_gain)
            gains.update(zip(((label, None) for label in labels), means, strict=True))
        return gains

    def gain(self, site: Site, label: str) -> Gain:
        """Return by how much a group is better than training alone."""
        return self._gains.get((label, site.name), Gain())

    def mean_gain(self, label: str) -> Gain:
        """Return the unweighted mean of the sites' gains, without those of :attr:`left_out`."""
        return self._gains.get((label, None), Gain())

    def over_constant(self, label: str) -> tuple[Gain, list[Site]]:
        """Return a group's mean lead over a constant answer, and the sites at which it has none."""
        leads = [self._lead(site, label, site.constants.get(label, {})) for site in self.clients]
        behind = [site for site, lead in zip(self.clients, leads, strict=True) if lead and lead.value <= 1e-9]
        return decide([self._mean_lead(leads)])[0], behind

    def could_show(self, gain: Gain) -> str:
        """Return the gain that the data of an undecided claim could have shown; empty for other claims."""
        if gain.answer != "unclear" or math.isnan(gain.detectable):
            return ""
        return NOTHING if gain.detectable >= self._largest_gain else self.text(gain.detectable)

    def mean(self, label: str, without: Sequence[str] = ()) -> float:
        """Return the unweighted mean of a group over the clients that have a result, except those named."""
        return mean_or_nan(
            [site.value(label) for site in self.clients if label in site.scores and site.name not in without]
        )

    def text(self, value: float, sign: str = "") -> str:
        """Return a value of the metric, or a difference, as a text."""
        if math.isnan(value):
            return NONE
        return rounded(value, f"{sign}.3f") if self._is_share else number_text(value, sign)

    @cached_property
    def _is_share(self) -> bool:
        """Whether three decimals suit all values, as they do for accuracies."""
        sizes = [abs(site.value(label)) for site in (*self.clients, *self.held_out) for label in self.groups]
        return bool(0.05 <= np.nanmax(sizes) < 10)


def site_results(comparison: Comparison, order: Sequence[str]) -> SiteResults | None:
    """Return the results by site, given the groups from the best to the worst; None if the runs have none."""
    metric = _DERIVED.sub("", comparison.target.metric)
    complete = {label: _with_sites(runs) for label, runs in prefer_finished(comparison.groups).items()}
    all_runs = [run for runs in complete.values() for run in runs.values()]
    is_client_test = have_client_test(all_runs, metric)
    clients, held_out = _collect_sites(complete, metric, is_client_test)
    if any(map(is_evaluated_at_sites, all_runs)):
        _drop_absences(clients)
    labels = [label for label in complete if any(label in site.scores for site in (*clients, *held_out))]
    if not labels:
        return None
    kinds = {label: reference_of(comparison.groups[label][0]) for label in labels}
    alone, pooled = ([label for label in labels if kinds[label] == kind] for kind in (ALONE, POOLED))
    methods = [label for label in dict.fromkeys([*order, *labels]) if label in labels and kinds[label] is None]
    groups = {label: comparison.groups[label] for label in (*alone, *methods, *pooled)}
    results = SiteResults(
        metric,
        sign=1 if comparison.target.larger_is_better != comparison.target.metric.endswith("_std") else -1,
        is_client_test=is_client_test,
        groups=groups,
        alone=None,
        methods=methods,
        clients=_by_name(clients),
        held_out=_by_name(held_out),
        class_names=_class_names(groups),
        findings=data_findings(comparison.groups),
        sites_per_unit=max(1.0, mean_or_nan(list(map(_sites_per_unit, all_runs)))),
    )
    # Of several ways to train alone, a site would take the best.
    return replace(results, alone=max(alone, key=lambda label: results.sign * results.mean(label), default=None))


def _with_sites(runs: Sequence[Run]) -> dict[str, Run]:
    return {key: run for key, run in by_seed(runs).items() if has_sites(run)}


def _collect_sites(
    runs: Mapping[str, Mapping[str, Run]], metric: str, is_client_test: bool
) -> tuple[list[Site], list[Site]]:
    """Return the sites that have trained and those that are held out, given the runs by label, seed and fold."""
    trained: dict[str, Site] = {}
    others: dict[str, Site] = {}
    for label, of_group in runs.items():
        for key, run in of_group.items():
            _add_clients(trained, run.clients, label)
            place = label, seed_of(key), run
            if (own := own_results(run, metric, is_client_test)) is not None:
                _add_results(trained, own, metric, *place)
            if metric in (sites := run.sites):
                _add_results(others, sites[(sites["client"] < 0) & (sites["test_samples"] > 0)], metric, *place)
    return list(trained.values()), [site for name, site in others.items() if name not in trained]


def _drop_absences(sites: Sequence[Site]) -> None:
    """Remove the sizes of 0 that a deployment has counted for an absent site, unless the site has no others."""
    for site in sites:
        site.samples = list(filter(None, site.samples)) or site.samples
        site.sizes = {fold: [each for each in sizes if each[0]] or sizes for fold, sizes in site.sizes.items()}


def _class_names(groups: Groups) -> list[str]:
    names = next((each for runs in groups.values() if (each := runs[0].summary.get("class_names"))), ())
    return list(map(str, names)) if type(names) is list else []


def _sites_per_unit(run: Run) -> float:
    distinct = run.summary.get("test_groups")
    if type(distinct) is int and distinct > 0 and "test_groups" in run.sites:
        return float(run.sites["test_groups"].sum() / distinct)
    return 1.0


def _named(sites: dict[str, Site], table: pd.DataFrame) -> list[Site]:
    names = map(str, table.get("natural_client", ()))
    return [sites.get(name) or sites.setdefault(name, Site(name)) for name in names]


def _add_clients(sites: dict[str, Site], clients: pd.DataFrame, label: str) -> None:
    counts, samples = clients.filter(regex=r"^class_\d+$").to_numpy(float), clients["samples"].tolist()
    epsilons = clients["epsilon"].tolist() if "private_steps" in clients else None
    for row, site in enumerate(_named(sites, clients)):
        site.samples.append(samples[row])
        if not site.classes or len(site.classes[0]) == counts.shape[1]:
            site.classes.append(counts[row])
        if epsilons:
            site.epsilons[label] = max(site.epsilons.get(label, 0.0), epsilons[row])


def _add_results(sites: dict[str, Site], table: pd.DataFrame, metric: str, label: str, seed: str, run: Run) -> None:
    fold = None if is_evaluated_at_sites(run) else fold_of(run)  # only the server's table has folds
    rows = table["test_samples"].tolist()
    units, lists = list(table.get("test_groups", rows)), list(table.get(f"jackknife_{metric}", [()] * len(rows)))
    if run.setting("data.group") is not None and "test_groups" not in table:
        lists = [()] * len(rows)  # such a jackknife has left out rows, and not groups
    constants = list(table.get(f"constant_{metric}", [math.nan] * len(rows)))
    for at, (site, value) in enumerate(zip(_named(sites, table), table[metric], strict=True)):
        site.sizes.setdefault(fold, []).append((rows[at], units[at]))
        if math.isfinite(value):
            site.scores.setdefault(label, {}).setdefault(seed, {})[fold] = Score(value, lists[at])
            constant = constants[at] if math.isfinite(constants[at]) else _usual_constant(site, metric)
            if math.isfinite(constant):
                score = Score(constant, [constant] * len(lists[at]))
                site.constants.setdefault(label, {}).setdefault(seed, {})[fold] = score


def _usual_constant(site: Site, metric: str) -> float:
    """Return the metric of a constant answer, for a run that has not measured it; NaN if it is unknown."""
    if metric == "accuracy" and site.classes and site.classes[-1].sum():
        return float(site.classes[-1].max() / site.classes[-1].sum())
    return CHANCE.get(metric, math.nan)


def _by_name(sites: list[Site]) -> list[Site]:
    """Sort sites by their names, with ``site 2`` before ``site 10``."""
    return sorted(sites, key=lambda site: (re.sub(r"\d+", lambda found: found[0].zfill(20), site.name), site.name))


def site_rows(results: SiteResults) -> list[Mapping[str, Any]]:
    """Return a row for each site and group, with the columns of ``report_sites.csv``."""
    rows: list[Mapping[str, Any]] = []
    for site in (*results.clients, *results.held_out):
        is_client_test = results.is_client_test and site.samples
        about = {
            "held_out": not site.samples,
            "samples": float(np.mean(site.samples or 0)),
            "test_rows": site.test_rows,
        }
        about |= {"rows_of": "client_test" if is_client_test else "test set", "metric": results.metric}  # type: ignore[dict-item]
        shares = {f"share_{name}": share for name, share in class_shares(results, site).items()}
        for label in results.groups:
            gain, mean = results.gain(site, label), results.mean_gain(label)
            own: dict[str, Any] = {"seeds": len(site.scores.get(label, ())), "value": site.value(label)}
            own |= {"gain": gain.value, "gain_low": gain.low, "gain_high": gain.high, "answer": gain.answer}
            own |= {"epsilon": site.epsilons.get(label, math.nan), **shares}
            own |= {"test_units": site.test_units, "constant": site.constant, "could_show": gain.detectable}
            own |= {"mean_gain": mean.value, "mean_gain_low": mean.low, "mean_gain_high": mean.high}
            own |= {"warnings": " | ".join(map(one_line, results.findings))} if results.findings else {}
            own |= {"rows_of": "site"} if label in results.deployed else {}
            rows.append({"site": site.name, "group": label, **about, **own})
    return rows


def class_shares(results: SiteResults, site: Site) -> dict[str, float]:
    """Return the share of each class among the training examples of a site, by name."""
    counts = np.sum(site.classes or [np.empty(0)], axis=0)
    names = results.class_names if len(results.class_names) == len(counts) else map(str, range(len(counts)))
    return dict(zip(names, (counts / counts.sum()).tolist(), strict=True)) if counts.sum() else {}
