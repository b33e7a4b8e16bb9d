"""Divides the rows of tables into those for training and for testing, by group, time and site."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from decimal import Decimal
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from fedsim.core.checks import normal_name, plain_name, suggest
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.core.spellings import check_named_sites
from fedsim.data.findings import MISSING_CODES, Findings, without_advice_for_features
from fedsim.data.splitting.folds import Tested
from fedsim.data.splitting.holding_out import Indices, Mask, Ties, too_large
from fedsim.data.summary import counted, listed, shown
from fedsim.data.tables.converting.date_columns import column_days, holds_dates
from fedsim.data.tables.converting.folding import check_own_split, describe_tested, fold_rows
from fedsim.data.tables.converting.numbered_dates import in_date_order
from fedsim.data.tables.converting.targets import identifiers
from fedsim.data.tables.numbers import GAPS
from fedsim.data.tables.settings import MISSING, ColumnRoles, as_list
from fedsim.data.tables.table import Table, as_text

TEST_SHARE = 0.2

_WHO = (
    "patient|pat|subject|subj|person|participant|individual|respondent|volunteer|donor|speaker|customer|cust|client|"
    "user|account|member|household|borrower|employee|student|patienten|proband|paciente|paziente"
)
_NUMBER = r"id|#|no\.?|n°|nr\.?|nbr|num|number|code|key|name|identifier|uid|uuid|barcode"

PERSON = re.compile(
    rf"((id|no|nr|num|code|#|unique|study|anon)[ .-]*)?({_WHO})[ .(-]*({_NUMBER})?\)?"
    rf"|(pt|case|record|study|child|mother|family|animal|sub|nhs|medical record)[ .-]*({_NUMBER})"
    r"|id|mrn|pid|uid|ssn|iban|usubjid|uniquepid|eid|rid|seqn"
)
"""Plain names of columns that identify a person."""

ID = re.compile(r"(?i:(.*[\s_.-])?(id|nbr|uuid))|.*[a-z]I[dD]")
"""Names of columns that identify something."""


class Split(NamedTuple):
    """Positions of rows.

    Attributes:
        train: the rows of the first table that are for training.
        test: for each table, the rows that are for testing.
        ties: groups and times of the training rows; None if there are none.
        tested: the groups and the fold of the test rows.
        public: for each table, the test rows that were not drawn: those of a test file or of a held-out site.
    """

    train: Indices
    test: list[Indices]
    ties: Ties | None = None
    tested: Tested | None = None
    public: Sequence[Indices] = ()

    @property
    def public_tests(self) -> list[int]:
        """The positions of the ``public`` rows among all test rows."""
        return np.flatnonzero(np.concatenate([[], *map(np.isin, self.test, self.public)])).tolist()


def keep_placed_rows(table: Table, roles: ColumnRoles) -> None:
    """Give each site one spelling. Remove rows without a group or a time if ``roles`` allows this, or reject them."""
    if roles.client is not None and not table.holds_lists(roles.client):
        table.unify_spellings(roles.client)
    for key, name in [*(("group", each) for each in as_list(roles.group)), *(("time", roles.time),)]:
        if name is None:
            continue
        is_gap = (
            np.isnan(_written_times(table, roles)[0]) if key == "time" else _ids([table], name, roles.markers)[0] < 0
        )
        if is_gap.any() and (not roles.skip_unlabelled or is_gap.all()):
            setting = "data.skip_unlabelled=true" if table.files else "skip_unlabelled=True"
            raise table.error(
                name,
                f"has no {key} in {counted(int(is_gap.sum()), 'row')}, first in {table.place(is_gap)}; fill them in"
                + ("" if is_gap.all() else f", or leave these rows out by {setting}"),
            )
        if is_gap.any():
            table.notes.append(f"left out: {counted(int(is_gap.sum()), 'row')} without a {key}")
            table.keep(~is_gap)


def split_tables(tables: Sequence[Table], roles: ColumnRoles, classes: Indices | None) -> Split | None:
    """Return the split that test rows or the settings determine; None if a fifth of each class is for testing.

    Args:
        tables: the table for training, and that for testing if there is one.
        roles: the settings.
        classes: the class of each row of the first table; None if there are no classes.
    """
    table, given = tables[0], [np.arange(len(each)) for each in tables[1:]]
    check_own_split(tables, roles)
    groups = _groups(tables, roles)
    ties = _ties(table, groups, roles) if groups or roles.time is not None else None
    is_held = _held_out_sites(table, roles)
    if given or is_held.any() or roles.folds is not None:
        train, test = _untested_rows(table, roles, groups, is_held), np.flatnonzero(is_held)
        if roles.folds is not None:
            train, of_fold = fold_rows(table, roles, train, groups[0] if groups else None, classes)
            test = np.union1d(test, of_fold)
    elif ties is None and roles.test_share in (None, TEST_SHARE):
        return None
    else:
        train, test = _split_off_share(table, roles, ties, classes)
    rows, public = [test, *given], [np.flatnonzero(is_held), *given]
    return Split(train, rows, None if ties is None else ties.of(train), describe_tested(roles, groups, rows), public)


def _untested_rows(table: Table, roles: ColumnRoles, groups: Sequence[Indices], is_held: Mask) -> Indices:
    """Return the rows that are neither of a held-out site, nor of a group that such a site or the test table has."""
    if not groups:
        return np.flatnonzero(~is_held)
    is_shared = np.isin(groups[0], np.concatenate([groups[0][is_held], *groups[1:]])) & ~is_held
    rows, names = np.flatnonzero(~is_held & ~is_shared), as_list(roles.group)
    shared, hint = f"a {listed(names)} that test rows have", ""
    if roles.client not in (None, *names):
        hint = f"; if each site numbers its own, set {table.setting('group', [roles.client, *names])}"
    if not len(rows):
        raise ConfigError(f"{table.where}: all training rows have {shared}{hint or '; test on other groups'}")
    if is_shared.any():
        table.notes.append(f"left out: {counted(int(is_shared.sum()), 'training row')} with {shared}{hint}")
    return rows


def _split_off_share(
    table: Table, roles: ColumnRoles, ties: Ties | None, classes: Indices | None
) -> tuple[Indices, Indices]:
    """Return the training rows, and the ``test_share`` of the rows or groups that is for testing."""
    sites = None if roles.client is None else table.texts(roles.client)[1].astype(np.int64)
    units = ties or Ties(np.arange(len(table)))
    train, test = units.split(roles.test_share or TEST_SHARE, Randomness(0)("official split"), sites, classes)
    if not len(test):
        raise ConfigError(f"{table.where}: cannot be split into training and test rows: {units.too_few}")
    if ties:
        table.notes.append(_described(table, roles, ties, train, test))
    if sites is not None and len(untrained := np.setdiff1d(sites, sites[train])):
        names = listed(table.texts(roles.client)[0][each] for each in untrained)
        table.warn(f"the split leaves no training row for {names}")
    return train, test


def _described(table: Table, roles: ColumnRoles, ties: Ties, train: Indices, test: Indices) -> str:
    parts = []
    if ties.groups is not None:
        count, tested = len(np.unique(ties.groups)), len(np.unique(ties.groups[test]))
        parts.append(f"are of {tested:,} of {count:,} groups ({listed(as_list(roles.group))})")
    if ties.times is not None:
        first = table.column(roles.time).iloc[int(test[ties.times[test].argmin()])]
        parts.append(f"begin at {shown(roles.time)} {shown(as_text(first))}")
    lost = len(table) - len(train) - len(test)
    reason = (
        f"; left out: {counted(lost, 'row')} of groups that span this time (likewise in the other splits)"
        if lost
        else ""
    )
    return f"the test rows {' and '.join(parts)}{reason}"


def _held_out_sites(table: Table, roles: ColumnRoles) -> Mask:
    """Return which rows are of the sites ``hold_out``."""
    wanted = as_list(roles.hold_out)
    if not wanted:
        return np.zeros(len(table), dtype=bool)
    setting = table.setting("hold_out", wanted).strip("'")
    if roles.client is None:
        raise ConfigError(f"{setting}: needs the sites of the rows; set {table.setting('client', 'COLUMN')}")
    texts, codes = table.texts(roles.client)
    check_named_sites(setting, map(as_text, wanted), texts)
    positions = []
    for name in map(as_text, wanted):
        # Hydra reads 007 as the number 7.
        found = [at for at, each in enumerate(texts) if normal_name(each) == normal_name(name)]
        found = found or [at for at, each in enumerate(texts) if _plain_id(each) == _plain_id(name)]
        if len(found) != 1:
            raise ConfigError(f"{setting}: there is no site {shown(name)}, {suggest(name, map(shown, texts[:100]))}")
        positions += found
    is_held = np.isin(codes, positions)
    if is_held.all():
        raise ConfigError(f"{setting}: leaves no site to train on")
    table.notes.append(f"held out for testing: all rows of {listed(texts[at] for at in dict.fromkeys(positions))}")
    return is_held


def _groups(tables: Sequence[Table], roles: ColumnRoles) -> list[Indices]:
    """Return the group of each row, -1 for none, in the tables that have the columns; empty without groups."""
    names = as_list(roles.group)
    if not names:
        return []
    tests = [replace(each, lacking={}) for each in tables[1:]]  # files without a column have empty cells
    tables = [tables[0], *(each for each in tests if all(_has(each, name) for name in names))]
    combined = np.zeros(sum(map(len, tables)), dtype=np.int64)
    is_gap = np.zeros(len(combined), dtype=bool)
    for name in names:
        ids = np.concatenate(_ids(tables, name, roles.markers))
        is_gap |= ids < 0
        combined = pd.factorize(combined * (ids.max() + 2) + ids + 1)[0]
    return np.split(np.where(is_gap, -1, combined), [len(tables[0])])[: len(tables)]


def _has(table: Table, name: Any) -> bool:
    return table.find(name) is not None and table.find(name) not in table.lacking


def _ids(tables: Sequence[Table], name: Any, markers: Sequence[str]) -> list[Indices]:
    """Return a number for the id in each row of each table, -1 for a missing one."""
    numbers: dict[str, int] = {}
    gaps, ids = {*MISSING, "?", "-", *markers}, []
    for table in tables:
        texts, codes = table.texts(name)
        own = [-1 if each.strip() in gaps else numbers.setdefault(_plain_id(each), len(numbers)) for each in texts]
        ids.append(np.array(own, dtype=np.int64)[codes])
    return ids


def _plain_id(text: str) -> str:
    """Return the same text for the forms of one id, such as ``7``, ``007`` and ``7.0``, or ``P-01`` and ``p1``.

    If this joins the ids of two persons, both are on one side, which does no harm.
    """
    if text.isdecimal():
        return text.lstrip("0")
    text = normal_name(text).strip().casefold()
    if re.fullmatch(r"\+?\d{1,30}([.,]0{1,2}|(\.\d+)?e\+\d\d?)", text, re.A):
        text = f"{Decimal(text.replace(',', '.')).to_integral_value():f}"
    return re.sub(r"(?<!\d)0+|(?<![\d\s_-])[\s_-]+", "", text.removeprefix("'"))


def _ties(table: Table, groups: Sequence[Indices] | None, roles: ColumnRoles) -> Ties:
    return Ties(groups[0] if groups else None, None if roles.time is None else _times([table], roles))


def _times(tables: Sequence[Table], roles: ColumnRoles) -> NDArray[np.float64]:
    """Return numbers in the order of the column ``time``, for the rows of all tables; NaN for gaps."""
    parts, are_numbers = zip(*(_written_times(each, roles) for each in tables), strict=True)
    times = np.concatenate(parts)
    return in_date_order(tables[0], roles.time, times, roles.day_first) if all(are_numbers) else times


def _written_times(table: Table, roles: ColumnRoles) -> tuple[NDArray[np.float64], bool]:
    """Return the column ``time`` as days or as the numbers that it has, and whether it has numbers."""
    name, kind = roles.time, table.column(roles.time).dtype.kind
    if kind not in "fiubmM":
        is_known = np.array([each.strip() not in (*GAPS, *roles.markers) for each in table.texts(name)[0]])
        kind = "M" if holds_dates(table, name, is_known, is_time=True) else kind
    try:
        if kind in "mM":
            return column_days(table, name, roles.markers, roles.day_first)[0], False
        return table.numbers(name, roles.markers).astype(np.float64), True
    except ConfigError as error:  # its advice is for features
        if kind in "mM":
            raise without_advice_for_features(error) from None
        raise table.error(
            name, "must hold dates or numbers to be the time of the rows; write dates as 2024-12-31"
        ) from None


def sites_of_test_rows(tables: Sequence[Table], roles: ColumnRoles, split: Split) -> NDArray[Any] | None:
    """Return the name of each test row's site, spelled as in the training rows; None if there are no sites."""
    if roles.client is None or tables[0].holds_lists(roles.client):
        return None
    own = identifiers(tables[0], roles.client, {"false": 0, "true": 1}).astype(str).tolist()
    spelled = dict(zip(tables[0].texts(roles.client)[0], own, strict=True))

    def plain(site: str) -> str:
        return normal_name(site).removesuffix(".0").casefold()

    similar = {plain(each): name for each, name in spelled.items()}
    parts = []
    for table, rows in zip(tables, split.test, strict=True):
        if table.find(roles.client) is None:
            parts.append(np.full(len(rows), "", dtype=object))
            continue
        texts, codes = replace(table, lacking={}).texts(roles.client)  # files without the column have empty cells
        names = [spelled.get(each, similar.get(plain(each), each)) for each in texts]
        parts.append(np.array(names, dtype=object)[codes[rows]])
    return np.concatenate(parts)


def split_findings(
    tables: Sequence[Table], roles: ColumnRoles, split: Split, labels: Sequence[Any], inputs: Sequence[str]
) -> Findings:
    """Return what is wrong with a split, and the columns that the reader has advised to leave out.

    ``labels`` and ``inputs`` are the columns of the labels and of the model's inputs.
    """
    table, lines, group = tables[0], _leaks_in_test_table(tables, roles, split), None
    if split.ties is not None and len(tables) == 1 and not as_list(roles.hold_out):
        lines += _lopsided(table, roles, split)
    used = set(inputs)
    for name in _possible_groups(table, roles, labels):
        if count := _shared_ids(tables, name, split, str(name) in used, roles.markers):
            group = group or str(name)
            lines.append(
                f"{count:,} of {sum(map(len, split.test)):,} test rows have a {shown(name)} that training rows have, "
                "too, so the test may show how well known cases are recognised"
            )
    unwanted = dict.fromkeys(each for one in tables for each in one.unwanted)
    excluded = tuple(map(str, as_list(roles.exclude)))
    return Findings(
        tuple(lines), excluded, tuple(unwanted), group, bool(table.files), markers=tuple(roles.markers),
        is_filled=roles.fill is not None,
        codes_in_ids=_codes_in(table, [*as_list(roles.group), *as_list(roles.time), *as_list(group)]),
    )  # fmt: skip


def _leaks_in_test_table(tables: Sequence[Table], roles: ColumnRoles, split: Split) -> list[str]:
    """Return sentences about given test rows that break the setting ``time``, or lack its column or the group."""
    lines = []
    lacking = [each for each in (*as_list(roles.group), *as_list(roles.time)) if not _has(tables[-1], each)]
    if lacking:
        lines.append(f"the test rows have no column {listed(lacking)}, so it is not checked against the training rows")
    if len(tables) > 1 and roles.time is not None and _has(tables[1], roles.time):
        times = _times(tables, roles)
        if count := int((times[len(tables[0]) :] <= times[split.train].max()).sum()):
            lines.append(
                f"{count:,} of {len(tables[1]):,} test rows are not later than all training rows in "
                f"{shown(roles.time)}; the given test rows are used as they are"
            )
    return lines


def _possible_groups(table: Table, roles: ColumnRoles, labels: Sequence[Any]) -> list[Any]:
    """Return the columns that could be the setting ``group``, those of persons first; none if it is given."""
    if as_list(roles.group):
        return []
    taken = {*labels, *map(table.find, [*as_list(roles.client), *as_list(roles.time)])}
    others = [each for each in table.frame.columns.drop_duplicates(keep=False) if each not in taken]
    return sorted(others, key=lambda each: not _names_person(each))


def _codes_in(table: Table, names: Sequence[Any]) -> tuple[tuple[int, str], ...]:
    """Return the ``MISSING_CODES`` in some columns, each with its column."""
    cells = {str(name): set(table.texts(name)[0]) for name in names}
    return tuple((code, name) for name in cells for code in MISSING_CODES if {f"{code}", f"{code}.0"} & cells[name])


def _lopsided(table: Table, roles: ColumnRoles, split: Split) -> list[str]:
    """Return a sentence if one large group is most of the test rows, or if these are most of all rows."""
    test, names = split.test[0], as_list(roles.group)
    if names:
        groups = _groups([table], roles)[0]
        largest = np.bincount(groups[test]).argmax()
        rows = test[groups[test] == largest]
        if 2 * len(rows) > len(test) and too_large(groups, 0)[rows[0]]:
            return [
                f"{len(rows):,} of {len(test):,} test rows are of {_group_name(table, roles, int(rows[0]))}, so the "
                "test metrics mostly describe this one group"
            ]
    share = 1 / roles.folds if roles.folds else roles.test_share or TEST_SHARE
    if len(test) > max(len(split.train), 2 * share * len(table)):
        columns = listed([*names, *as_list(roles.time)])
        return [f"{len(test):,} rows are for testing and {len(split.train):,} for training, as many share a {columns}"]
    return []


def _group_name(table: Table, roles: ColumnRoles, row: int) -> str:
    return ", ".join(f"{shown(each)} {shown(as_text(table.column(each).iloc[row]))}" for each in as_list(roles.group))


def _names_person(name: Any) -> bool:
    return bool(PERSON.fullmatch(plain_name(name)))


def _shared_ids(tables: Sequence[Table], name: Any, split: Split, is_input: bool, markers: Sequence[str]) -> int:
    """Return the number of test rows whose id a training row has; 0 if the column holds no ids."""
    table = tables[0]
    if not _has(table, name) or not (_names_person(name) or not is_input) or table.holds_lists(name):
        return 0
    column = table.column(name)
    if not (_names_person(name) or ID.fullmatch(str(name))):
        cells = column.iloc[:100].tolist()
        if not all(isinstance(each, str) and re.fullmatch(r"[A-Za-z]{1,4}[-_]?\d{1,20}", each) for each in cells):
            return 0
    if column.dtype.kind in "fiu" and (np.diff(column.to_numpy(np.float64, na_value=np.nan)) == 1).mean() > 0.9:
        return 0  # each file numbers its rows
    parts = [(each, rows) for each, rows in zip(tables, split.test, strict=True) if _has(each, name)]
    try:
        ids = _ids([each for each, _ in parts], name, markers)
    except ConfigError:  # a column that is left out may hold anything
        return 0
    trained = np.unique(ids[0][split.train])
    if len(trained) < max(10, len(split.train) / (1000 if _names_person(name) else 50)):  # they are categories
        return 0
    tested = np.concatenate([each[rows] for each, (_, rows) in zip(ids, parts, strict=True)])
    return int(np.isin(tested[tested >= 0], trained).sum())
