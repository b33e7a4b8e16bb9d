"""Converts the tables for training and for testing to the attributes of a data set."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.checks import check_choice, plain_name
from fedsim.core.errors import ConfigError
from fedsim.data.findings import Findings, Misfit, MisfitError
from fedsim.data.preprocessing.encoding import SCALINGS, Encoding, fit_and_scale, fit_moments, shaped_inputs
from fedsim.data.preprocessing.fitting import FIT
from fedsim.data.preprocessing.scaling import lacks_scale, with_bounded_flags
from fedsim.data.preprocessing.target_kinds import TARGET_KINDS, target_kind
from fedsim.data.preprocessing.targets import split_rows
from fedsim.data.summary import counted, listed, shown
from fedsim.data.tables.converting.codes import unify_codes
from fedsim.data.tables.converting.features import (
    Feature,
    check_digits,
    common_dtype,
    feature_values,
    fit_feature,
    numbers_with_gaps,
    with_fill,
)
from fedsim.data.tables.converting.inputs import TableInputs
from fedsim.data.tables.converting.lacking import LackingError, admit_lacking_columns, check_recorded
from fedsim.data.tables.converting.ranges import far_values, ranges_of
from fedsim.data.tables.converting.splitting import (
    Split,
    keep_placed_rows,
    sites_of_test_rows,
    split_findings,
    split_tables,
)
from fedsim.data.tables.converting.survival import read_survival
from fedsim.data.tables.converting.targets import keep_labelled_rows, label_columns, table_clients, table_labels
from fedsim.data.tables.oddities import check_rows, names_rows, warn_of_counter
from fedsim.data.tables.settings import FILLS, RANGES, ColumnRoles, as_list
from fedsim.data.tables.table import Table

# The reasons for which a setting leaves a column out.
_EXCLUDED = "excluded"
_GROUP = "group"
_NOT_NAMED = "not among the features"

_Columns = tuple[Sequence[Feature], list[NDArray[Any]]]


class ColumnsError(ConfigError):
    """Some columns cannot be features."""

    columns: Sequence[str] = ()
    with_gaps: Sequence[str] = ()
    """Those of them that only need ``data.fill``."""


@dataclass(frozen=True)
class Conversion:
    """Converts tables with the columns ``roles``. Other attributes are arguments of ``Dataset.from_arrays``."""

    roles: ColumnRoles
    targets: str = "classes"
    label_names: Any = None
    shape: Sequence[int] | None = None
    scaling: str | None = None
    name: str = "data"
    augment: Sequence[str] | None = None
    mean: Any = None
    std: Any = None
    encoding: Encoding | None = None

    def __post_init__(self) -> None:
        if self.scaling is not None:
            check_choice("scaling", self.scaling, SCALINGS)
        check_choice("targets", self.targets, TARGET_KINDS)
        if self.roles.fill is not None:
            check_choice("fill", self.roles.fill, FILLS)

    def fields(self, tables: Sequence[Table]) -> dict[str, Any]:
        """Return the arguments of a data set, given the table for training and, if there is one, that for testing.

        The tables are emptied, so that their memory is free for the inputs.
        """
        if empty := [each for each in tables if not len(each)]:
            raise ConfigError(f"{empty[0].where}: has no rows")
        train, roles, given = tables[0], self.roles, self.encoding
        labels = label_columns(train, roles.label)
        coding = self._prepare_rows(tables, labels)
        label_names = None if self.label_names is None else tuple(self.label_names)
        y, classes, names = table_labels(tables, labels, roles, self.targets, label_names, given)
        ids, client_names = (None, None) if roles.client is None else table_clients(train, train.require(roles.client))

        split = split_tables(tables, roles, target_kind(self.targets).strata(y[0].numpy()))
        split = split or self._split(train, labels, y[0])
        y = [y[0][split.train], torch.cat([each[rows] for each, rows in zip(y, split.test, strict=True)])]
        ids, test_clients = None if ids is None else ids[split.train], sites_of_test_rows(tables, roles, split)

        public_tests = split.public_tests
        if not (FIT.get().on_public_rows and public_tests):
            split = split._replace(public=())
        for table in tables:
            admit_lacking_columns(table, labels, roles)
            table.fitted_on = "test" if split.public else "training"
        inputs, values = (self._fitted if given is None else self._given)(tables, labels, split)
        findings = self._findings(tables, split, labels, inputs)
        values = _split_values(values, split)
        ranges = self._ranges(train, (inputs.features, values[0]), self._number_labels(train, labels, split.train))
        self._check_public_scale(train, inputs, values, split.public_tests)
        for table in tables:
            table.keep(slice(0))
        x, fitted = self._scaled(inputs, values, split.public_tests)

        if split.public and fitted.scaling == "features":  # the type would show that one training row has a gap
            inputs = replace(inputs, dtype=np.dtype(np.float64))
        entries = fitted.inputs | inputs.to_json() | ranges
        entries |= {"label": [str(each) for each in labels], **coding}
        return {
            "train_x": x[0], "train_y": y[0], "test_x": x[1], "test_y": y[1], "classes": classes, "name": self.name,
            "train_ids": ids, "targets": self.targets, "label_names": names, "client_names": client_names,
            "pooled_statistics": self._pooled_statistics(inputs, fitted), "augment": self.augment,
            "moments": fitted.moments if fitted.scaling == "images" else None, "notes": _notes(tables, inputs),
            "fitted": replace(fitted, inputs=entries, fitted_on_test=bool(split.public)), "test_clients": test_clients,
            "ties": split.ties, "findings": findings, "tested": split.tested, "public_rows": public_tests,
            "scaling_is_chosen": self.scaling is not None, "test_is_drawn": roles.draws_test(len(tables) > 1),
        }  # fmt: skip

    def _prepare_rows(self, tables: Sequence[Table], labels: list[Any]) -> dict[str, Any]:
        """Check the rows, and remove those that are left out. Return the result of ``read_survival``, if any."""
        roles = self.roles
        if not roles.skip_unlabelled:
            for table in tables:
                check_rows(table)  # first, because a row of totals often has no label
        coding = read_survival(tables, labels, roles, self.encoding) if self.targets == "survival" else {}
        for table in tables:
            keep_labelled_rows(table, labels, roles, self.targets)
            if roles.skip_unlabelled:
                check_rows(table)
            table.excluded = as_list(roles.exclude)
        keep_placed_rows(tables[0], roles)
        return coding

    def _split(self, table: Table, labels: list[Any], y: Tensor) -> Split:
        """Split off a fifth of each class."""
        test_set = "a folder with train.csv and test.csv" if table.files else "test"
        try:
            train, test = split_rows(self.name, self.targets, y, self.encoding is not None, test_set)
        except ConfigError:
            self._fitted([table], labels, Split(np.arange(len(table)), []))  # mistakes in columns are reported first
            raise
        return Split(train.numpy(), [test.numpy()])

    def _fitted(
        self, tables: Sequence[Table], labels: list[Any], split: Split
    ) -> tuple[TableInputs, list[list[NDArray[Any]]]]:
        """Fit the columns on the training or the public rows. Also return the values of the features in each table."""
        train, roles, rows = tables[0], self.roles, split.train
        names, left_out = self._feature_columns(train, labels)
        categories = [train.require(each) for each in as_list(roles.categories)]
        if unused := [each for each in categories if each not in (*names, *labels)]:
            raise train.error(unused[0], f"is no feature, so {train.setting('categories', unused[:1])} has no effect")

        def fit(name: Any) -> Feature | None:
            if name in categories:
                unify_codes(tables, name)
            feature = fit_feature(train, name, rows, roles, name in categories)
            is_changed = feature is not None and feature.kind == "category" and unify_codes(tables, name)
            if is_changed:
                feature = fit_feature(train, name, rows, roles, True)
            return feature and _on_public_rows(feature, tables, split, roles)

        try:
            return self._fitted_columns(tables, {name: fit(name) for name in names}, left_out)
        except ConfigError as error:
            raise _with_all_columns(error, tables, names, fit, roles) from None

    def _fitted_columns(
        self, tables: Sequence[Table], fitted: dict[Any, Feature | None], left_out: dict[Any, str]
    ) -> tuple[TableInputs, list[list[NDArray[Any]]]]:
        """Return the result of :meth:`_fitted`, given the encoding of each column and why others are left out."""
        train, roles = tables[0], self.roles
        left_out |= {name: "no value in the training rows" for name, each in fitted.items() if each is None}
        features = [each for each in fitted.values() if each is not None]
        for table in tables[1:]:
            left_out |= {each: "only in the test rows" for each in table.frame.columns if train.find(each) is None}
        _note_left_out(train, left_out)
        if not features:
            raise ConfigError(
                f"{train.where}: there is no column of features" + (f"; {train.notes[-1]}" if left_out else "")
            )
        if roles.day_first is not None and roles.time is None and not any(each.kind == "date" for each in features):
            train.warn("day_first has no effect, because no feature holds dates")
        inputs = TableInputs(features, roles.markers, np.dtype(np.float64))
        values = [inputs.values(each) for each in tables]
        dtypes = [common_dtype(table, features, each) for table, each in zip(tables, values, strict=True)]
        self._note_filled(tables, features, roles.markers)
        return replace(inputs, dtype=np.result_type(*dtypes)), values

    def _given(
        self, tables: Sequence[Table], labels: list[Any], split: Split
    ) -> tuple[TableInputs, list[list[NDArray[Any]]]]:
        """As :meth:`_fitted`, for the columns of another encoding."""
        assert self.encoding is not None
        train, inputs = tables[0], TableInputs.of(self.encoding, self.name)
        used = [train.require(each.name) for each in inputs.features]
        chosen, left_out = self._feature_columns(train, labels)
        if unwanted := [
            each for each in used if each in labels or left_out.get(each) in (_EXCLUDED, _GROUP, _NOT_NAMED)
        ]:
            raise train.error(unwanted[0], "is an input of the model, but no feature with these settings")
        left_out |= dict.fromkeys(chosen, "no input of the model")
        _note_left_out(train, {name: reason for name, reason in left_out.items() if name not in used})
        missing = list(dict.fromkeys([*inputs.missing, *self.roles.markers]))
        features = []
        for known in inputs.features:
            filled = with_fill(train, known, split.train, self.roles.fill, missing)
            features.append(known if filled == known else _on_public_rows(filled, tables, split, self.roles))
        inputs = replace(inputs, features=features, missing=missing)
        train.notes.append(f"columns, categories and scaling ({self.encoding.scaling}) are those of the model")
        self._note_filled(tables, features, missing)
        values = [inputs.values(each) for each in tables]
        for table, each in zip(tables, values, strict=True):
            inputs = inputs.widened(table, each)
            table.misfits += far_values(table, features, each, self.encoding)
            table.misfits += far_values(table, *self._number_labels(table, labels, slice(None)), self.encoding)
        return inputs, values

    def _number_labels(self, table: Table, labels: list[Any], rows: Any) -> _Columns:
        """Return the label columns of a regression as features, and their values in some rows."""
        names = [each for each in labels if self.targets == "numbers" and not table.holds_lists(each)]
        values = [table.numbers(each, self.roles.markers)[rows] for each in names]
        return [Feature(str(each), "number") for each in names], values

    def _feature_columns(self, table: Table, labels: list[Any]) -> tuple[list[Any], dict[Any, str]]:
        """Return the columns of the features, and why each other one is left out."""
        roles = self.roles
        taken = {*labels, *(table.require(each) for each in as_list(roles.client))}
        groups = [each for each in map(table.require, as_list(roles.group)) if each not in taken]
        others = [each for each in table.frame.columns if each not in taken]
        excluded = self._excluded_columns(table, taken)
        left_out = {each: _EXCLUDED for each in excluded if each not in taken} | dict.fromkeys(groups, _GROUP)
        if roles.features is not None:
            names = [each for each in map(table.require, as_list(roles.features)) if each not in excluded]
            _check_named_features(table, names, labels, groups)
            return names, {each: _NOT_NAMED for each in others if each not in names} | left_out
        left_out |= {each: why for each in others if each not in left_out and (why := names_rows(table, each))}
        names = [each for each in others if each not in left_out]
        _check_found_features(table, names, labels)
        return names, left_out

    def _excluded_columns(self, table: Table, taken: set[Any]) -> list[Any]:
        """Return the columns ``exclude``, and warn of those that are ``taken`` for labels or clients."""
        # If an encoding names the inputs, a table need not have the excluded columns, such as another site's ids.
        named = [each for each in as_list(self.roles.exclude) if self.encoding is None or table.find(each) is not None]
        excluded = [table.require(each) if table.find(each) is None else table.find(each) for each in named]
        if needless := [each for each in excluded if each in taken]:
            table.warn(
                f"{table.setting('exclude', needless)} has no effect, because labels and clients are no features"
            )
        return excluded

    def _note_filled(self, tables: Sequence[Table], features: Sequence[Feature], markers: Sequence[str]) -> None:
        filled: dict[str, int] = {}
        for table in tables:
            for each in (each for each in features if each.fill is not None):
                is_gap = np.isnan(numbers_with_gaps(table, each, markers))
                filled[each.name] = filled.get(each.name, 0) + int(is_gap.sum())
                if is_gap.all():
                    table.misfits.append(Misfit("blank", each.name, f"column {shown(each.name)} has no value"))
        if names := [f"{shown(name)} ({count:,})" for name, count in filled.items() if count]:
            rows = f"the {tables[0].fitted_on} rows"
            value = "0" if self.roles.fill == "zero" else f"the {self.roles.fill or 'saved value'} of {rows}"
            tables[0].notes.append(f"missing values filled with {value}: {listed(names, 20)}")

    def _findings(self, tables: Sequence[Table], split: Split, labels: list[Any], inputs: TableInputs) -> Findings:
        findings = split_findings(tables, self.roles, split, labels, [each.name for each in inputs.features])
        if self.encoding is None:
            return findings
        return replace(findings, misfits=tuple(each for table in tables for each in table.misfits))

    def _ranges(self, train: Table, features: _Columns, labels: _Columns) -> dict[str, Any]:
        """Return the entry of ``Encoding.inputs`` with the ranges of the columns; a given encoding keeps its own."""
        if self.encoding is not None:
            return {}
        time = None if self.roles.time is None else str(train.find(self.roles.time))
        return {RANGES: ranges_of(*features, time) | ranges_of(*labels, time)}

    def _check_public_scale(
        self, table: Table, inputs: TableInputs, values: list[list[NDArray[Any]]], public: list[int]
    ) -> None:
        """Reject the columns with large numbers for which the ``public`` test rows give no scale."""
        is_fitted = self.encoding is None and (self.scaling or self._default_scaling(inputs)) == "features"
        if not (public and is_fitted and FIT.get().is_new):
            return
        names = []
        for feature, train, test in zip(inputs.features, *values, strict=True):
            parts = (each.reshape(len(each), -1) for each in (train, test[public]))
            if feature.kind != "category" and lacks_scale(*parts).any():
                names.append(feature.name)
        if names:
            setting = table.setting("exclude", dict.fromkeys(map(str, [*table.excluded, *names])))
            raise ConfigError(
                f"{table.where}: a private run cannot scale {listed(names)}, because its public test rows have only "
                f"one value there, or none; add test rows with other values, or set {setting}"
            )

    def _default_scaling(self, inputs: TableInputs) -> str:
        """Return ``images`` for pixels and for lists of whole numbers, such as tokens, and otherwise ``features``."""
        are_codes = inputs.dtype.kind != "f" and all(each.kind == "list" for each in inputs.features)
        are_pixels = any(each is not None for each in (self.shape, self.mean, self.std))
        return "images" if are_codes or are_pixels or not FIT.get().scales_features else "features"

    def _scaled(
        self, inputs: TableInputs, values: list[list[NDArray[Any]]], public: list[int]
    ) -> tuple[list[Tensor], Encoding]:
        """Return the inputs for training and for testing, and their scaling, from the ``public`` test rows if any."""
        name, fitted, scaling = self.name, self.encoding, self.scaling or self._default_scaling(inputs)

        def raw(part: int) -> Tensor:
            return shaped_inputs(name, inputs.raw(name, values[part]), self.shape)

        shaped = {"kind": "table"} | ({} if self.shape is None else {"rows": list(self.shape)})
        if fitted is None and (scaling in ("images", "none") or self.mean is not None or self.std is not None):
            train = raw(0)
            values[0].clear()
            x, fitted = fit_and_scale(name, train, raw(1), scaling, self.mean, self.std)
            if public and fitted.moments and self.mean is None:
                fitted = replace(fitted, shape=tuple(x[0].shape[1:]), moments=fitted.moments_of(raw(1)[public]))
                x = [fitted.encode(each, name) for each in (train, raw(1))]
            return x, replace(fitted, inputs=shaped)
        if fitted is None:
            rows = raw(1)[public] if public else raw(0)
            fitted = Encoding(shape=tuple(rows.shape[1:]), scaling=scaling, inputs=shaped)
            fitted = replace(fitted, moments=fitted.moments_of(rows) if public else fit_moments(rows, scaling))
            if self.scaling is None:
                fitted = replace(fitted, moments=with_bounded_flags(fitted.moments or (), rows))
            del rows  # twice as large as the standardised inputs
        return [inputs.encoded(name, each, fitted) for each in values], fitted

    def _pooled_statistics(self, inputs: TableInputs, fitted: Encoding) -> tuple[str, ...]:
        pooled = {
            "scaling": fitted.scaling not in ("none", "bytes") and self.mean is None,
            "categories": any(each.kind == "category" for each in inputs.features),
            "fill values": any(each.fill is not None for each in inputs.features) and self.roles.fill != "zero",
        }
        return tuple(key for key, is_pooled in pooled.items() if is_pooled)


def _on_public_rows(feature: Feature, tables: Sequence[Table], split: Split, roles: ColumnRoles) -> Feature:
    """Return a feature with the categories or the fill value of the split's public rows; unchanged if it has none."""
    parts = list(zip(tables, split.public, strict=False))
    if parts and feature.kind == "category":
        found: set[str] = set()
        for table, rows in parts:
            texts, codes = table.texts(feature.name)
            found |= {"" if texts[at] in roles.markers else texts[at] for at in np.unique(codes[rows])}
        return replace(feature, width=len(found), categories=sorted(found))
    if not parts or feature.fill is None or roles.fill == "zero":
        return feature
    values = np.concatenate([numbers_with_gaps(table, feature, roles.markers)[rows] for table, rows in parts])
    if np.isnan(values).all():
        return replace(feature, fill=0.0)
    average = np.nanmedian if roles.fill == "median" else np.nanmean
    return replace(feature, fill=float(average(values.astype(np.float64))))


def _split_values(values: list[list[NDArray[Any]]], split: Split) -> list[list[NDArray[Any]]]:
    """Return the columns of the training rows and those of the test rows, given those of each table."""
    train = [column[split.train] for column in values[0]]
    return [train, [_test_rows(columns, split) for columns in zip(*values, strict=True)]]


def _test_rows(columns: Sequence[NDArray[Any]], split: Split) -> NDArray[Any]:
    """Return the test rows of one column, given its values in each table."""
    return np.concatenate([each[rows] for each, rows in zip(columns, split.test, strict=True) if len(rows)])


def _with_all_columns(
    error: ConfigError,
    tables: Sequence[Table],
    names: Sequence[Any],
    fit: Callable[[Any], Feature | None],
    roles: ColumnRoles,
) -> ConfigError:
    """Return an error about one column with the advice to leave out all columns that cannot be features."""
    train, unusable, with_gaps = tables[0], [], []
    if not isinstance(error, MisfitError) or not error.advice:
        return error
    for name in names:
        try:
            if (feature := fit(name)) is not None:
                check_recorded(train, feature, roles)
                for table in tables:
                    check_digits(table, feature.name, feature_values(table, feature, roles.markers))
        except LackingError as lacking:
            return lacking
        except ConfigError as other:
            unusable.append(name)
            if isinstance(other, MisfitError) and other.needs_fill:
                with_gaps.append(str(name))
    text = str(error)
    if len(unusable) > 1:
        setting = train.setting("exclude", dict.fromkeys(map(str, [*train.excluded, *unusable])))
        text = text.replace(error.advice, f"leave out all {len(unusable)} columns that cannot be features by {setting}")
    combined = ColumnsError(text)
    combined.columns = [str(each) for each in unusable]
    combined.with_gaps = with_gaps
    return combined


def _check_named_features(table: Table, names: list[Any], labels: list[Any], groups: list[Any]) -> None:
    if in_both := [each for each in names if each in labels]:
        raise table.error(in_both[0], "is the label, so leave it out of the features")
    if in_both := [each for each in names if each in groups]:
        raise table.error(in_both[0], "is the group, so leave it out of the features")


def _check_found_features(table: Table, names: list[Any], labels: list[Any]) -> None:
    """Report features that the user has not named, and that may number the rows or repeat a label."""
    for name in names:
        warn_of_counter(table, name)
        for label in labels:
            if plain_name(name) in (plain_name(label), plain_name(f"{label}.1")):
                _check_twin(table, name, label)


def _check_twin(table: Table, name: Any, label: Any) -> None:
    """Reject a feature that repeats the label under its name; warn if only the name is the same."""
    if table.holds_lists(name) or table.holds_lists(label):
        return
    if np.array_equal(table.texts(name)[1], table.texts(label)[1]):
        raise table.error(name, f"repeats the label {shown(label)}; {table.leave_out(name)}")
    table.warn(f"column {shown(name)} is a feature, but is named like the label; {table.leave_out(name)}")


def _note_left_out(table: Table, reasons: dict[Any, str]) -> None:
    groups = {why: [name for name in reasons if reasons[name] == why] for why in dict.fromkeys(reasons.values())}
    if groups:
        table.notes.append("left out: " + "; ".join(f"{listed(names, None)} ({why})" for why, names in groups.items()))


def _notes(tables: Sequence[Table], inputs: TableInputs) -> tuple[str, ...]:
    train = tables[0]
    of_test = [f"{each} (test rows)" for table in tables[1:] for each in table.notes if each not in train.notes]
    return tuple(dict.fromkeys([_kinds(inputs.features), *train.notes, *of_test]))


def _kinds(features: Sequence[Feature]) -> str:
    """Return a line about the features by kind."""
    parts = []
    for kind, words in (
        ("number", "of numbers"),
        ("date", "of dates"),
        ("category", "of categories"),
        ("list", "of lists"),
    ):
        if names := [each.name for each in features if each.kind == kind]:
            parts.append(f"{counted(len(names), 'column')} {words} ({listed(names)})")
    return f"{counted(sum(each.width for each in features), 'input')} from {', '.join(parts)}"
