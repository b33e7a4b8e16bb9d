"""The settings that say how a table is read, and what its columns are for."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from fedsim.core.checks import check_optional_int, check_optional_number
from fedsim.core.errors import ConfigError

MISSING = ["", "#N/A", "#NA", "<NA>", "N/A", "NA", "NULL", "NaN", "n/a", "nan", "null"]
"""Missing values in a CSV file. For pandas, ``None`` is one, too, but it is more often a class or a category."""

MOST_FOLDS = 100

FILLS = ("median", "mean", "zero")

SEPARATORS = {"comma": ",", "semicolon": ";", "tab": "\t", "bar": "|", "space": " "}
DECIMALS = {"point": ".", "comma": ","}


RANGES = "ranges"
"""The key in ``Encoding.inputs`` of the range of each feature in the training rows."""


CONTEXT = ("system", "history", "tools")
"""The settings with further columns for a chat. They are keys of ``Encoding.inputs``, too."""


@dataclass(frozen=True)
class FileFormat:
    """What a file may not show by itself. Attributes are arguments of :class:`~fedsim.data.files.TableFile`."""

    header: bool | int = True
    columns: Sequence[str] | None = None
    separator: str | None = None
    decimal: str | None = None
    charset: str | None = None
    sheet: str | None = None
    guessed_charset: str | None = None
    """No setting: the guess for the files on which a model was trained. Other files might get another one."""


@dataclass(frozen=True)
class ColumnRoles:
    """What the columns are for. Attributes are arguments of :class:`~fedsim.data.files.TableFile`."""

    label: Any = None
    client: Any = None
    features: Any = None
    exclude: Any = None
    categories: Any = None
    fill: str | None = None
    missing: Any = None
    day_first: bool | None = None
    skip_unlabelled: bool = False
    group: Any = None
    time: Any = None
    hold_out: Any = None
    test_share: float | None = None
    folds: int | None = None
    fold: int | None = None
    event_value: Any = None

    def __post_init__(self) -> None:
        check_optional_number("test_share", self.test_share, above=0, below=1)
        if check_optional_int("folds", self.folds, minimum=2, maximum=MOST_FOLDS) is None and self.fold is not None:
            raise ConfigError(f"fold={self.fold}: needs the number of folds, such as data.folds=5")
        check_optional_int("fold", self.fold, maximum=(self.folds or 1) - 1)
        if self.folds is not None and self.time is not None:
            raise ConfigError(
                f"folds={self.folds}: would train on later rows than it tests; leave out data.time or this"
            )
        for key in ("folds", "hold_out"):
            if self.test_share is not None and getattr(self, key) is not None:
                raise ConfigError(f"test_share={self.test_share}: has no effect with data.{key}; leave it out")

    @property
    def markers(self) -> list[str]:
        """The texts that stand for missing values, in addition to the usual ones."""
        return [str(each) for each in as_list(self.missing)]

    def draws_test(self, has_test_table: bool) -> bool:
        """Return whether test rows are drawn from the table, so that they change with its rows."""
        return not has_test_table and (self.folds is not None or not as_list(self.hold_out))


def survival_label(label: Any, duration: Any, event: Any, event_value: Any) -> Any:
    """Return the columns of the labels: ``duration`` and ``event`` if they are given, otherwise ``label``."""
    given = {"duration": duration, "event": event, "event_value": event_value}
    if (key := next((key for key, value in given.items() if value is not None), None)) is None:
        return label
    for name, meaning in (("duration", "the time until the event"), ("event", "whether the event was seen")):
        if given[name] is None:
            raise ConfigError(f"{key}={given[key]}: needs data.{name}, the column with {meaning}")
        if len(as_list(given[name])) != 1:
            raise ConfigError(f"{name}={given[name]}: must be one column")
    if label is not None:
        raise ConfigError(f"label={label}: has no effect with data.duration and data.event; leave it out")
    return [*as_list(duration), *as_list(event)]


def as_list(names: Any) -> list[Any]:
    """Return a setting that is None, one name or several names as a list."""
    if names is None:
        return []
    return list(names) if isinstance(names, Iterable) and not isinstance(names, str) else [names]
