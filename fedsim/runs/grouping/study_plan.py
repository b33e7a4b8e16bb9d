"""The plan of a study: the runs that it needs, as far as its tuning has decided them."""

from __future__ import annotations

import hashlib
import json
import re
from dataclasses import asdict, dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints

from fedsim.core.disk.files import read_text, write
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.runs.results import read_mapping

PLAN_FILE = ".fedsim-plan.json"

TUNING, FINAL = "tuning", "final"
"""The folders of the two sweeps within the folder of a study."""

TUNING_FILE = "tuning.md"


@dataclass(frozen=True)
class MethodPlan:
    """The runs of one method in one case and fold. A run is a path within the study's folder, as in ``final/NAME``.

    Attributes:
        label: that of its group, which is the method followed by the case.
        method, case, scenario: their labels.
        trials: the tuning runs of each combination, by the text of its values.
        pruned: those of these runs that end at their pause.
        possible: the most tuning runs that extensions of its grids may still add.
        chosen: the key of the trial that the tuning has chosen; empty without one.
        final: its final runs.
        unchosen: the number of final runs that have no folder yet, because the tuning has not ended.
    """

    label: str
    method: str
    case: str = ""
    scenario: str = ""
    trials: dict[str, list[str]] = field(default_factory=dict)
    pruned: list[str] = field(default_factory=list)
    possible: int = 0
    chosen: str = ""
    final: list[str] = field(default_factory=list)
    unchosen: int = 0

    @property
    def tuning(self) -> list[str]:
        """The runs of all trials."""
        return [run for runs in self.trials.values() for run in runs]

    @property
    def prunable(self) -> list[str]:
        """The runs that may still be pruned if they are paused."""
        return self.tuning if self.unchosen and not self.pruned else []


@dataclass(frozen=True)
class StudyPlan:
    """The content of ``PLAN_FILE``.

    Attributes:
        methods: in the order of the study.
        cases: as in ``cases.json``.
        metric, better, tuning_metric: as in the study; empty for their defaults.
        warnings, caveats: those of the report that are known before the first run.
        replaced: the :func:`result_stamp` of each complete run that ``overwrite=true`` repeats.
        finished: whether the study has written its report.
    """

    methods: list[MethodPlan]
    cases: list[dict[str, object]] = field(default_factory=list)
    metric: str = ""
    better: str = ""
    tuning_metric: str = ""
    warnings: list[str] = field(default_factory=list, compare=False)
    caveats: list[str] = field(default_factory=list)
    replaced: dict[str, str] = field(default_factory=dict)
    finished: bool = field(default=False, compare=False)

    @property
    def runs(self) -> list[str]:
        """All runs that have a folder. Two methods may share one."""
        return list(dict.fromkeys(run for each in self.methods for run in (*each.tuning, *each.final)))

    @cached_property
    def tuned(self) -> list[str]:
        """The keys of the settings for which the tuning has chosen a value."""
        return re.findall(r"([\w.]+)=", " ".join(each.chosen for each in self.methods))

    @property
    def undecided(self) -> list[MethodPlan]:
        """The methods whose tuning has not ended. One that ``vary`` does not affect has the same runs in all cases."""
        return list({(each.scenario, *each.tuning): each for each in self.methods if each.unchosen}.values())

    @classmethod
    def read(cls, folder: Path) -> StudyPlan:
        """Return the plan in a folder; raise a ConfigError if it is missing or damaged."""
        try:
            plan: StudyPlan = _typed(read_mapping(folder / PLAN_FILE), cls)
            if plan.methods and all(map(is_below, plan.runs)):
                return plan
        except (FedsimError, TypeError):
            pass
        raise ConfigError(f"{folder / PLAN_FILE}: is damaged or unreadable; run the study again, which keeps its runs")

    def write(self, folder: Path) -> None:
        """Write the plan atomically; raise a ConfigError if this fails."""
        try:
            write(folder / PLAN_FILE, [json.dumps(asdict(self), indent=1).encode()])
        except OSError as error:
            raise ConfigError(f"out={folder}: cannot be written: {error.strerror or error}") from None


def result_stamp(path: Path) -> str:
    """Return a text that changes when a complete run is repeated, but not when it is copied; empty for other runs."""
    try:
        return hashlib.sha256(read_text(path / "manifest.json").encode()).hexdigest()[:16]
    except (OSError, ValueError):
        return ""


def is_below(name: object) -> bool:
    """Return whether a value is a path that stays within a folder."""
    return isinstance(name, str) and "\0" not in name and not Path(name).is_absolute() and ".." not in Path(name).parts


_FIELDS = {kind: get_type_hints(kind) for kind in (MethodPlan, StudyPlan)}


def _typed(value: Any, kind: Any) -> Any:
    """Return a value of JSON as an annotated type, or raise a TypeError. Unknown fields are ignored."""
    outer = dict if kind in _FIELDS else get_origin(kind) or kind
    if not isinstance(value, outer):
        raise TypeError(kind)
    if kind in _FIELDS:
        return kind(**{name: _typed(value.get(name), each) for name, each in _FIELDS[kind].items()})
    if outer is list:
        return [_typed(each, get_args(kind)[0]) for each in value]
    if outer is dict:
        return {key: _typed(each, get_args(kind)[1]) for key, each in value.items()}
    return value
