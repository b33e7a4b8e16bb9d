"""The class :class:`Findings`: what is doubtful about some data, and the settings that mend it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from fedsim.core.errors import ConfigError
from fedsim.core.messages.shell import override, quoted
from fedsim.data.summary import shown

MISFITS = {
    "range": "values in {} are far outside the range of the server's data; check the unit",
    "category": "values in {} are none of the server's categories; check their spelling",
    "blank": "all values in {} are missing, and are filled in",
    "empty": "some rows have no value in any feature; check for a row of units or totals",
    "lacking": "there is no {}",
    "class": "values in {} are none of the server's classes",
    "cell": "values in {} are missing or cannot be read",
}
"""The kinds of a :class:`Misfit`, in the words of a deployment's server, with a place for the columns."""

MISSING_CODES = (-9999, -999, -99, -9, 99, 999, 9999)
"""Numbers that often stand for a missing value."""


class Misfit(NamedTuple):
    """A way in which a table does not fit the encoding of other data. Only ``details`` quotes its content."""

    kind: str
    column: str
    details: str
    is_mostly_far: bool = False
    """Whether over half the column's values are further from the range of the other data than its width."""


class MisfitError(ConfigError):
    """A column cannot be used."""

    misfit: Misfit
    advice = ""
    """The part of the message that says how to leave the column out; empty if this is no remedy."""
    for_features = ""
    """The part of the message that only applies if the column is a feature."""
    needs_fill = False
    """Whether ``data.fill`` is a remedy."""

    @classmethod
    def of(cls, kind: str, column: Any, text: str) -> MisfitError:
        """Return an error with this message."""
        error = cls(text)
        error.misfit = Misfit(kind, str(column), text)
        return error


def without_advice_for_features(error: ConfigError) -> ConfigError:
    """Return the error for a column with another role, such as a time."""
    part = error.for_features if isinstance(error, MisfitError) else ""
    return ConfigError(str(error).replace(part, ""))


@dataclass(frozen=True)
class Findings:
    """Doubts about a data set.

    Attributes:
        lines: one sentence for each.
        excluded: the columns that the settings leave out already.
        unwanted: further columns to leave out.
        group: a column that should be ``data.group``; None if there is none.
        of_files: whether the data were read from files, and not from a data frame.
        misfits: for a table with the encoding of other data, what does not fit it; otherwise None.
        markers: the texts that ``data.missing`` has already.
        is_filled: whether ``data.fill`` is set.
        codes_in_ids: those of ``MISSING_CODES`` that are a group or a time, each with its column.
        codes: numbers to add to ``data.missing``.
        has_coded_labels: whether some labels are such numbers.
        has_gaps: whether features lack values, so that they need ``data.fill``.
    """

    ADVICE: ClassVar[str] = "to fix all findings about columns, set "

    lines: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    unwanted: tuple[str, ...] = ()
    group: str | None = None
    of_files: bool = True
    misfits: tuple[Misfit, ...] | None = None
    markers: tuple[str, ...] = ()
    is_filled: bool = False
    codes_in_ids: tuple[tuple[int, str], ...] = ()
    codes: tuple[int, ...] = ()
    has_coded_labels: bool = False
    has_gaps: bool = False

    @property
    def remedy(self) -> str:
        """The settings that mend all findings about columns; empty if there are none."""
        words = []
        if unwanted := [each for each in self.unwanted if each != self.group]:
            words.append(list_setting("exclude", dict.fromkeys([*self.excluded, *unwanted]), self.of_files))
        if self.group is not None:
            words.append(override("data.group", self.group) if self.of_files else f"group={self.group!r}")
        if self.codes:
            words.append(self._missing_setting())
        if self.has_gaps or (self.codes and not self.is_filled):
            words.append("data.fill=median" if self.of_files else "fill='median'")
        if self.has_coded_labels:
            words.append("data.skip_unlabelled=true" if self.of_files else "skip_unlabelled=True")
        return (" " if self.of_files else ", ").join(words)

    def _missing_setting(self) -> str:
        if self.markers or len(self.codes) > 1:
            return list_setting("missing", (*self.markers, *self.codes), self.of_files)
        return f"data.missing={self.codes[0]}" if self.of_files else f"missing={self.codes[0]}"

    @property
    def advice(self) -> str:
        """A sentence with :attr:`remedy`; empty if there is none."""
        return self.remedy and self.ADVICE + self.remedy


def list_setting(key: str, values: Iterable[Any], of_files: bool) -> str:
    """Return a setting of ``data`` that is a list, as one word of a shell, or for a data frame as an argument."""
    names = [str(each) if str(each).isprintable() else shown(each) for each in values]
    if not of_files:
        return f"{key}={names!r}"
    if len(names) == 1 and not re.fullmatch(r"-?\w+", names[0], re.A):
        return override(f"data.{key}", names[0])
    # Hydra would convert 007, 1e3 and null.
    plain = re.compile(r"0|-?[1-9]\d*|(?!(null|true|false|nan|inf)$)[a-z_]\w*", re.A | re.I)
    items = ",".join(each if plain.fullmatch(each) else quoted(each, literally=True) for each in names)
    return "'" + f"data.{key}=[{items}]".replace("'", "'\"'\"'") + "'"
