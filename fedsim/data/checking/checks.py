"""Finds what makes a result on some data misleading, such as a column that gives the label away.

Each finding needs strong evidence, so that clean data get none. The time is linear in rows and columns.

- A column reveals the label if it alone predicts nearly all labels in a sample of up to 20,000 training rows. Two of
  the first 20 date columns do so if their difference orders nearly all labels.
- Ids are on both sides if test and training rows share values of a column with a name such as ``patient_id`` or
  ``USUBJID``, or of a left-out column that looks like ids.
- A split is lopsided if one very large group has most test rows, or there are far more test than training rows.
- Rows are repeated if at least 3 test rows, and 0.5 % of them, are copies of training rows, beyond chance.
- K classes are imbalanced if, without class weights, one has under min(6 %, 20 % / K) of the training rows; or if a
  class has no training or no test rows.
- A site is left out if it does not train, or has at least 50 rows but no test row.
- A code may stand for missing values if -9, -99, -999, -9999, 99, 999 or 9999 occurs at least 3 times, and is the only
  negative value, or further from the other values than their range.
- A column is constant at a site if it has a single value at up to 3 sites with at least 20 rows each, beyond chance.
- A column is far off at a site if its median there is over 4 standard deviations from that at a typical site, and the
  two sites' ranges from the 10th to the 90th percentile do not overlap.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from fedsim.core.randomness import Randomness
from fedsim.data.checking.differences import MOST_DATES, revealing_dates
from fedsim.data.checking.missing_codes import MissingCodes
from fedsim.data.dataset import Dataset
from fedsim.data.findings import Findings
from fedsim.data.preprocessing.target_kinds import target_kind
from fedsim.data.sites import Sites
from fedsim.data.summary import listed, shown

SAMPLE = 20_000
"""Number of rows that show whether a column gives the label away."""

SMALLEST_SITE, ROWS_OF_SITE = 20, 2000
"""Sites with fewer rows than the first number are not compared with the others, and larger ones by a sample."""

_DRAW = Randomness(0)


class _Column(NamedTuple):
    """A feature in the training rows and then the test rows: raw numbers, or positions of categories."""

    name: str
    kind: str
    values: NDArray[Any]
    fill: float | None = None

    def known(self, rows: NDArray[np.int64]) -> NDArray[np.float64]:
        """Return the numbers of some rows, with NaN in place of the fill value."""
        values = self.values[rows].astype(np.float64)
        if self.fill is None:
            return values
        return np.where(np.abs(values - self.fill) <= 2e-7 * np.abs(values).max(), np.nan, values)


def check_data(
    data: Dataset, sites: Sites | None, has_client_tests: bool = False, is_weighted: bool = False
) -> Findings:
    """Return the findings of the reader and of all checks.

    Args:
        data: the data. Only tables have columns to check.
        sites: their natural clients; None if they have none.
        has_client_tests: whether clients hold out examples for testing.
        is_weighted: whether the classes have weights, which is the remedy for rare ones.
    """
    codes = MissingCodes(data.findings or Findings())
    lines, leaks, odd = [], [], {}
    order = _DRAW("check").permutation(len(data.train_y))[:SAMPLE]
    labels = _labels(data, order)
    groups = None if data.ties is None or data.ties.groups is None else data.ties.groups[order]
    compared, site = _compared_rows(sites)
    dates: dict[str, NDArray[np.float64]] = {}
    for column in _columns(data):
        if any(_gives_away(column.values[order], column.kind, y, are_classes, groups) for y, are_classes in labels):
            leaks.append(column.name)
            continue
        if column.kind == "number":
            codes.add(column.name, column.values)
        if sites is not None and (oddity := _odd_sites(column, compared, site, sites.names)):
            odd[column.name] = oddity
        if column.kind == "date" and len(dates) < MOST_DATES:
            dates[column.name] = column.known(order)
    if data.targets in ("numbers", "survival") and not data.is_lazy:  # data.missing does not apply to numbered classes
        codes.add("the label", np.concatenate([data.train_y.numpy(), data.test_y.numpy()]).ravel(), is_label=True)
    if leaks:
        subject = f"column {shown(leaks[0])} gives" if len(leaks) == 1 else f"the columns {listed(leaks, 20)} each give"
        lines.append(f"{subject} the label away in nearly every row; is it known when a prediction is needed?")
    for later, earlier in revealing_dates(dates, labels):
        leaks.append(later)
        lines.append(
            f"column {shown(later)} minus column {shown(earlier)} gives the label away; are both known when a "
            "prediction is needed?"
        )
    lines += list(odd.values())[:10]
    if others := list(odd)[10:]:
        lines.append(f"further columns are constant or far off at a site: {listed(others, 20)}")
    lines += [*_repeated_rows(data), *_rare_classes(data, is_weighted), *_unused_sites(sites, has_client_tests)]
    found = codes.findings()
    return replace(found, lines=(*found.lines, *lines), unwanted=(*found.unwanted, *leaks))


def _columns(data: Dataset) -> Iterator[_Column]:
    """Yield the features of a table one at a time, recovered from the inputs."""
    encoding = data.encoding
    if encoding.inputs["kind"] != "table" or len(data.shape) != 1 or encoding.scaling in ("images", "bytes"):
        return
    parts, start = [data.train_x.numpy(), data.test_x.numpy()], 0
    moments = np.broadcast_to(np.array(encoding.moments or [(0, 1)], dtype=np.float64), (data.shape[0], 2))
    for each in encoding.inputs["columns"]:
        block, start = slice(start, start + each["width"]), start + each["width"]
        if each["kind"] == "category":  # also when they are standardised, the 1 is the largest input
            yield _Column(each["name"], "category", np.concatenate([x[:, block].argmax(1) for x in parts]))
        elif each["kind"] != "list":
            mean, deviation = moments[block.start]
            values = np.concatenate([x[:, block.start] for x in parts]) * (deviation or 1) + mean
            yield _Column(each["name"], each["kind"], values, each.get("fill"))


def _labels(data: Dataset, rows: NDArray[np.int64]) -> list[tuple[NDArray[Any], bool]]:
    """Return each column of labels in some training rows, numbers as ranks, and whether it has classes."""
    columns = [] if data.is_lazy else target_kind(data.targets).columns(data.train_y.numpy()[rows])[:20]
    return [
        (each.astype(np.int64) if are_classes else pd.Series(each).rank().to_numpy(), are_classes)
        for each, are_classes in columns
    ]


def _gives_away(x: NDArray[Any], kind: str, y: NDArray[Any], are_classes: bool, groups: NDArray[Any] | None) -> bool:
    """Return whether rows that are neighbours in ``x`` nearly always have the same label. Their order is random.

    Classes may differ at most a twentieth as often as by chance. Of numbers, the ranks must agree nearly exactly.
    """
    order = np.argsort(x, kind="stable")
    x, y = x[order], y[order]
    is_tie = x[1:] == x[:-1]
    by_value = kind == "category" or (~is_tie).sum() < 20
    is_pair = is_tie if by_value else np.ones_like(is_tie)
    if groups is not None:  # the rows of one person are alike in everything
        is_pair = is_pair & (groups[order][1:] != groups[order][:-1])
    pairs = int(is_pair.sum())
    if pairs < max(30, len(x) / (2 if groups is None else 50)):
        return False
    if not are_classes:
        return bool((np.diff(y)[is_pair] ** 2).mean() < 0.002 * 2 * y.var())
    shares = np.bincount(y) / len(y)
    by_chance = pairs * (1 - shares @ shares)
    # Numbers that separate the classes by thresholds have one change for each threshold.
    changes = max(0, int((y[1:] != y[:-1])[is_pair].sum()) - (0 if by_value else np.count_nonzero(shares) - 1))
    return bool(by_chance >= 15 and changes + np.sqrt(changes) <= 0.05 * by_chance)


def _compared_rows(sites: Sites | None) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the positions of the rows by which sites are compared, and their sites."""
    site = np.arange(0) if sites is None else np.concatenate([sites.of_train, sites.of_test])
    sizes = np.bincount(site + 1)[site + 1]
    is_drawn = _DRAW("sites").uniform(len(site)) * sizes < ROWS_OF_SITE
    rows = np.flatnonzero((site >= 0) & (sizes >= SMALLEST_SITE) & is_drawn)
    return rows, site[rows]


def _odd_sites(column: _Column, rows: NDArray[np.int64], site: NDArray[np.int64], names: tuple[str, ...]) -> str | None:
    """Return a finding if a column is constant or far off at a few sites.

    A constant is reported if rows drawn from the other sites would all have it with a probability below one in a
    million. Among more than 10 sites, all such sites must have the same constant, and most other rows must lack it.
    """
    sizes, values = np.bincount(site), column.values[rows].astype(np.float64)
    by_site = pd.Series(values).groupby(site)
    if by_site.ngroups < 2:
        return None
    low, high = by_site.min(), by_site.max()
    constant = low.index[low == high].tolist()
    # A column that is constant at most sites describes the sites.
    if len(constant) <= min(3, by_site.ngroups // 2):
        shares = {each: (values[site != each] == low[each]).mean() for each in constant}
        odd = [each for each, share in shares.items() if share ** sizes[each] < 1e-6]
        # Among many sites, some are special: a carrier may have one route. A value for gaps is the same at each.
        if odd and (by_site.ngroups <= 10 or (low[odd].nunique() == 1 and shares[odd[0]] < 0.5)):
            # Undoing the scaling of float32 inputs leaves an error in proportion to the column's size.
            constant_value = 0.0 if abs(low[odd[0]]) < 1e-6 * np.abs(values).max() else low[odd[0]]
            value = "" if column.kind != "number" else f" ({constant_value:.4g})"
            return (
                f"column {shown(column.name)} is constant{value} at {listed(names[each] for each in odd)}, but not at "
                f"the other sites; if it was not recorded there, the other sites can still learn from it"
            )
    if column.kind != "number":
        return None
    tenth, median, ninth = by_site.quantile(np.array([0.1, 0.5, 0.9])).to_numpy().reshape(-1, 3).T
    deviation, ids = (ninth - tenth) / 2.56, low.index.to_numpy()
    usual = int(np.argsort(median)[len(ids) // 2] if len(ids) > 2 else sizes[ids].argmax())
    scale = np.minimum(deviation, deviation[usual]) if len(ids) == 2 else np.median(deviation)
    is_apart = (tenth > ninth[usual]) | (ninth < tenth[usual])
    is_far = is_apart & (np.abs(median - median[usual]) > 4 * scale) & (scale > 0)
    if not 0 < is_far.sum() <= len(ids) // 2:
        return None
    far = np.flatnonzero(is_far)
    return (
        f"column {shown(column.name)} is far off at {listed(names[each] for each in ids[far])}: its median is "
        f"{median[far[0]]:.4g}, but {median[usual]:.4g} at {shown(names[ids[usual]])}; is its unit different there?"
    )


def _repeated_rows(data: Dataset) -> Iterator[str]:
    """Yield a sentence if test rows are copies of training rows, and not just equal to them by chance."""
    if data.is_lazy or len(data.shape) != 1 or data.train_x.dtype != data.test_x.dtype:
        return
    count, tested = len(data.train_y), len(data.test_y)
    rows = np.concatenate([_row_hashes(each.numpy()) for each in (data.train_x, data.test_x)])
    repeats = int(pd.Series(rows[count:]).isin(rows[:count]).sum())
    if repeats < max(3, tested / 200):
        return
    # Rows with few possible values are equal by chance. Then some have other labels, or shuffled columns repeat, too.
    rows = rows + np.concatenate([_row_hashes(each.numpy(), "labels") for each in (data.train_y, data.test_y)])
    copies = int(pd.Series(rows[count:]).isin(rows[:count]).sum())
    if copies < 0.98 * repeats:
        return
    shuffled, width = np.zeros(count + tested, dtype=np.uint64), 0
    for width, column in enumerate(_columns(data), 1):
        shuffled += _row_hashes(column.values, str(width))[_DRAW("shuffle", width).permutation(len(shuffled))]
    if not width or copies > 10 * pd.Series(shuffled[count:]).isin(shuffled[:count]).sum():
        yield f"{copies:,} of {tested:,} test rows are copies of training rows; remove the repeated rows"


def _row_hashes(x: NDArray[Any], purpose: str = "inputs") -> NDArray[np.uint64]:
    """Return a number for each row of ``x [n, ...]``, which is equal for rows with the same bits."""
    x = x.reshape(len(x), -1)
    factors, step = _DRAW(purpose).words(x.shape[1]) | np.uint64(1), max(1, 2**18 // x.shape[1])
    parts = []
    for start in range(0, len(x), step):
        words = np.ascontiguousarray(x[start : start + step]).view(f"u{x.itemsize}").astype(np.uint64)
        parts.append(((words ^ (words >> np.uint64(32))) * factors).sum(axis=1))
    return np.concatenate(parts)


def _rare_classes(data: Dataset, is_weighted: bool) -> Iterator[str]:
    if data.targets != "classes" or data.classes is None:
        return
    names = [*(data.encoding.known_labels or ()), "other"]
    train, test = (np.bincount(each.numpy(), minlength=data.classes) for each in (data.train_y, data.test_y))
    if unseen := [names[each] for each in np.flatnonzero((train == 0) & (test > 0))]:
        yield f"no training row has the class {listed(unseen)}, which test rows have"
    if untested := [names[each] for each in np.flatnonzero((train >= 5) & (test == 0))]:
        yield f"no test row has the class {listed(untested)}, so no metric shows how well it is predicted"
    shares = train / train.sum()
    if not is_weighted and len(rare := np.flatnonzero((train > 0) & (shares < min(0.06, 0.2 / data.classes)))):
        parts = [f"{shown(names[each])[:40]} ({100 * shares[each]:.2g}%)" for each in rare]
        yield (
            f"rare in the training rows: class {listed(parts)}; always predicting {shown(names[train.argmax()])} has "
            f"the accuracy {shares.max():.3f}, so consider problem.metrics=balanced_accuracy and "
            "problem.class_weights=balanced"
        )


def _unused_sites(sites: Sites | None, has_client_tests: bool) -> Iterator[str]:
    if sites is None or sites.of_client is None:
        return
    rows = np.bincount(sites.of_train)
    if len(unused := np.setdiff1d(np.arange(len(rows)), sites.of_client)):
        yield (
            f"{len(unused):,} of {len(rows):,} sites take no part ({listed(sites.names[each] for each in unused)} with "
            f"this seed), so their rows are not trained on, while their test rows count; clients={len(rows)} takes all"
        )
    tested = np.bincount(sites.of_test + 1, minlength=len(rows) + 1)[1 : len(rows) + 1]
    untested = np.flatnonzero((tested == 0) & (rows >= 50))
    if len(untested) and tested.any() and not (has_client_tests or sites.held_out):
        yield (
            f"there are no test rows for {listed(sites.names[each] for each in untested)}; "
            "problem.client_test=0.2 holds some out at the clients"
        )
