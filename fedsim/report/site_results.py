"""The numbers of the report by site: each method on the test rows of each natural client, and its gain over alone."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from scipy.special import stdtrit

from fedsim.report.comparison import Comparison, by_seed
from fedsim.runs.grouping.groups import Groups, prefer_finished
from fedsim.runs.grouping.paired import ALPHA, Estimate, Value, compare_pair
from fedsim.runs.own_rows import has_sites, have_client_test, own_results
from fedsim.runs.reference import REFERENCES, reference_of

if TYPE_CHECKING:
    import pandas as pd

__all__: list[str] = []

POOLED, ALONE = REFERENCES

FEWEST_ROWS = 10
"""A site with fewer test rows gets no verdict."""

UNKNOWN = Estimate(math.nan, math.nan, math.nan)

_DERIVED = re.compile(r"^((own_)?client_|personal_|nodes_)?(val_)?|_(worst|std)$")


@dataclass
class Site:
    """One natural client in all runs of a comparison. Lists have an entry for each run in which it has such a value."""

    name: str
    samples: list[float] = field(default_factory=list)
    rows: list[float] = field(default_factory=list)
    classes: list[NDArray[np.float64]] = field(default_factory=list)
    values: dict[str, dict[str, Value]] = field(default_factory=dict)
    """The metric by group and seed."""
    jackknife: dict[str, dict[str, Any]] = field(default_factory=dict)
    epsilons: dict[str, float] = field(default_factory=dict)
    """By group, the largest of all seeds."""

    @property
    def test_rows(self) -> int:
        """The mean number of its test rows."""
        return round(float(np.mean(self.rows))) if self.rows else 0

    def value(self, label: str | None) -> float:
        """Return the mean of a group over its seeds; NaN if it has no result here."""
        values = [each.value for each in self.values.get(label or "", {}).values()]
        return sum(values) / len(values) if values else math.nan

    def difference(self, label: str, other: str) -> Estimate:
        """Return one group less another. The interval covers the seeds, and the test rows if there is a jackknife."""
        if not (self.values.get(label) and self.values.get(other)):
            return UNKNOWN
        mean, _, high, _ = compare_pair(self.values[label], self.values[other], relative=False).estimate
        half = math.hypot(high - mean, self._row_error(label, other))
        return Estimate(mean, mean - half, mean + half)

    def _row_error(self, label: str, other: str) -> float:
        """Return the half-width that the sample of test rows gives the difference. All seeds have the same rows."""
        lists = [list(self.jackknife.get(each, {}).values()) for each in (label, other)]
        lengths = {len(each) for of_group in lists for each in of_group}
        if not all(lists):
            return 0.0
        if len(lengths) > 1 or (parts := lengths.pop()) < 2:
            return math.nan
        gaps = np.mean(lists[0], axis=0) - np.mean(lists[1], axis=0)
        return float(stdtrit(parts - 1, 1 - ALPHA / 2) * np.sqrt((parts - 1) * gaps.var()))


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

    @property
    def covers_rows(self) -> bool:
        """Whether the intervals also cover the choice of the test rows."""
        return any(site.jackknife for site in self.clients)

    def gain(self, site: Site, label: str) -> Estimate:
        """Return by how much a group is better than training alone."""
        if self.alone is None or label == self.alone:
            return UNKNOWN
        return site.difference(*(label, self.alone)[:: self.sign])

    def answer(self, site: Site, label: str) -> str:
        """Return ``gains``, ``loses`` or ``unclear``; empty if there is nothing to compare."""
        value, low, high, _ = self.gain(site, label)
        if math.isnan(value):
            return ""
        is_decided = site.test_rows >= FEWEST_ROWS and (low > 0 or high < 0)
        return "unclear" if not is_decided else "gains" if value > 0 else "loses"

    def mean(self, label: str) -> float:
        """Return the unweighted mean of a group over the clients that have a result, and then over seeds."""
        of_sites = [site.values.get(label, {}) for site in self.clients]
        seeds = dict.fromkeys(seed for each in of_sites for seed in each)
        means = [np.mean([each[seed].value for each in of_sites if seed in each]) for seed in seeds]
        return float(np.mean(means)) if means else math.nan


def site_results(comparison: Comparison, order: Sequence[str]) -> SiteResults | None:
    """Return the results by site, given the groups from the best to the worst; None if the runs have none."""
    metric = _DERIVED.sub("", comparison.target.metric)
    complete = {
        label: {seed: run for seed, run in by_seed(runs).items() if has_sites(run)}
        for label, runs in prefer_finished(comparison.groups).items()
    }
    is_client_test = have_client_test((run for runs in complete.values() for run in runs.values()), metric)
    trained: dict[str, Site] = {}
    others: dict[str, Site] = {}
    for label, of_group in complete.items():
        for seed, run in of_group.items():
            _add_clients(trained, run.clients, label)
            if (own := own_results(run, metric, is_client_test)) is not None:
                _add_results(trained, own, metric, label, seed)
            if metric in (sites := run.sites):
                _add_results(others, sites[(sites["client"] < 0) & (sites["test_samples"] > 0)], metric, label, seed)
    held_out = [site for name, site in others.items() if name not in trained]
    labels = [label for label in complete if any(site.values.get(label) for site in (*trained.values(), *held_out))]
    if not labels:
        return None
    kinds = {label: reference_of(comparison.groups[label][0]) for label in labels}
    alone, pooled = ([label for label in labels if kinds[label] == kind] for kind in (ALONE, POOLED))
    methods = [label for label in dict.fromkeys([*order, *labels]) if label in labels and kinds[label] is None]
    groups = {label: comparison.groups[label] for label in (*alone, *methods, *pooled)}
    names = next((each for runs in groups.values() if (each := runs[0].summary.get("class_names"))), ())
    sign = 1 if comparison.target.larger_is_better != comparison.target.metric.endswith("_std") else -1
    fields = _by_name(list(trained.values())), _by_name(held_out), list(map(str, names if type(names) is list else ()))
    results = SiteResults(metric, sign, is_client_test, groups, None, methods, *fields)
    # Of several ways to train alone, a site would take the best.
    best = max(alone, key=lambda label: sign * results.mean(label), default=None)
    return SiteResults(metric, sign, is_client_test, groups, best, methods, *fields)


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


def _add_results(sites: dict[str, Site], table: pd.DataFrame, metric: str, label: str, seed: str) -> None:
    lists = table.get(f"jackknife_{metric}", [()] * len(table))
    for site, rows, value, partial in zip(
        _named(sites, table), table["test_samples"], table[metric], lists, strict=True
    ):
        site.rows.append(rows)
        if math.isfinite(value):
            site.values.setdefault(label, {})[seed] = Value(value)
            if len(partial):
                site.jackknife.setdefault(label, {})[seed] = partial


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
            gain = dict(zip(("gain", "gain_low", "gain_high"), results.gain(site, label), strict=False))
            own = {"seeds": len(site.values.get(label, ())), "value": site.value(label), **gain}
            privacy = {"answer": results.answer(site, label), "epsilon": site.epsilons.get(label, math.nan)}
            rows.append({"site": site.name, "group": label, **about, **own, **privacy, **shares})
    return rows


def class_shares(results: SiteResults, site: Site) -> dict[str, float]:
    """Return the share of each class among the training examples of a site, by name."""
    counts = np.sum(site.classes or [np.empty(0)], axis=0)
    names = results.class_names if len(results.class_names) == len(counts) else map(str, range(len(counts)))
    return dict(zip(names, (counts / counts.sum()).tolist(), strict=True)) if counts.sum() else {}
