"""Lets a sweep of fedsim 0.1 to 0.3 go on with the reading of its data that it began with.

Later releases read some files differently: a column of ids, for example, is no feature any more. The runs of one sweep
are compared with each other, so those that had not started get the earlier reading, too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.constructors import defaults
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.data.encoding import EARLIER, IN_ORDER
from fedsim.data.hashing import content_sha256
from fedsim.data.reading import Reading
from fedsim.legacy.migrations import UNHASHED_SETTINGS
from fedsim.legacy.old_data.readings import SplitsOf03, TablesOf02, recorded_in
from fedsim.problems import LabelledProblem
from fedsim.runs import load
from fedsim.runs.loading import MARKER
from fedsim.runs.provenance.identity import base_sha256, data_identity
from fedsim.runs.trained.saved_encoding import ENCODING_FILE, read_saved


@dataclass
class Readings:
    """Chooses the reading of each run of a sweep. The object is copied to the processes of the runs."""

    _known: set[str] | None = None
    """The settings that data had when the sweep began; None if it began with the present reading."""
    _sources_of_0_2: list[Any] = field(default_factory=list)
    """The tables that stored runs have read as fedsim 0.2 did."""
    _sources_of_0_3: list[Any] = field(default_factory=list)
    """The same for the splits of fedsim 0.3."""
    _differs: dict[str, bool] = field(default_factory=dict)
    """Whether the earlier reading gives other examples, by the settings of data and problem."""

    def find(self, folder: Path, configs: Iterable[Mapping[str, Any]]) -> None:
        """Find out whether runs in the folder have read the data of one of these planned runs in the earlier way."""
        sources = [_source(each["data"]) for each in configs]
        for marker in folder.glob(f"*/{MARKER}"):
            with contextlib.suppress(FedsimError, LookupError, TypeError, AttributeError):  # a run that cannot be read
                if _lacks_encoding(marker.parent) and _source(data := load(marker.parent).config["data"]) in sources:
                    self._known = set(data) if self._known is None else self._known & set(data)
                for kind, found in ((TablesOf02, self._sources_of_0_2), (SplitsOf03, self._sources_of_0_3)):
                    if type(_stored_reading(marker.parent)) is kind:
                        found.append(_source(load(marker.parent).config["data"]))

    def choose(self, assembly: Assembly, path: Path | None) -> str:
        """Give an earlier reading to the run in ``path`` if it needs it; return its release if the run is new."""
        problem = assembly.problem
        if not isinstance(problem, LabelledProblem) or assembly.overwrite:
            return ""
        is_stored = path is not None and (path / "config.yaml").exists()
        is_earlier = _lacks_encoding(path) if path and is_stored else self._needs_earlier(assembly)
        if is_earlier:
            problem.given_encoding = EARLIER
        elif path and is_stored:
            problem._reading = _stored_reading(path)
        else:
            kind = TablesOf02 if self._needs_0_2(assembly) else SplitsOf03 if self._needs_0_3(assembly) else Reading
            problem._reading = kind()
        release = "0.1" if is_earlier else {TablesOf02: "0.2", SplitsOf03: "0.3"}.get(type(problem._reading), "")
        return "" if is_stored else release

    def _needs_0_3(self, assembly: Assembly) -> bool:
        """As :meth:`_needs_earlier`, for the splits of fedsim 0.3. Those for validation depend on the seed."""
        data = assembly.config["data"]
        if _source(data) not in self._sources_of_0_3 or (data.get("group") is None and data.get("time") is None):
            return False
        key = repr([*(assembly.config[each] for each in ("data", "problem", "partition", "clients", "seed")), "0.3"])
        if key not in self._differs:
            self._differs[key] = _split_sha256(assembly, SplitsOf03) not in (None, _split_sha256(assembly))
        return self._differs[key]

    def _needs_0_2(self, assembly: Assembly) -> bool:
        """As :meth:`_needs_earlier`, for the reading of fedsim 0.2."""
        data = assembly.config["data"]
        if _source(data) not in self._sources_of_0_2 or any(data.get(key) for key in UNHASHED_SETTINGS["data"]):
            return False
        key = repr([data, assembly.config["problem"], "0.2"])
        if key not in self._differs:
            self._differs[key] = _data_sha256(assembly, TablesOf02) not in (None, _data_sha256(assembly))
        return self._differs[key]

    def _needs_earlier(self, assembly: Assembly) -> bool:
        """Return whether a new run would have other examples than the stored runs of its sweep."""
        data = assembly.config["data"]
        if self._known is None or (assembly.initial and Path(str(assembly.initial)).with_name(ENCODING_FILE).exists()):
            return False
        later = {key: value for key, value in defaults(data["_target_"], "data").items() if key not in self._known}
        if any(data.get(key, value) != value for key, value in later.items()):  # the earlier reading would ignore them
            return False
        key = repr([data, assembly.config["problem"]])
        if key not in self._differs:
            self._differs[key] = _data_sha256(assembly, earlier=True) not in (None, _data_sha256(assembly))
        return self._differs[key]


def _source(data: Mapping[str, Any]) -> Any:
    """Return the path of some data, or else their class."""
    return data.get("path") or data["_target_"]


def _lacks_encoding(path: Path) -> bool:
    """Return whether a folder has a run that has saved no encoding, which stands for the earlier reading."""
    return (path / "config.yaml").exists() and not (path / ENCODING_FILE).exists()


def _stored_reading(path: Path) -> Reading:
    """Return the reading that the run in a folder has recorded."""
    with contextlib.suppress(ConfigError):  # the run reports it if it needs the file
        if (saved := read_saved(path)) is not None:
            reading = recorded_in(saved.encoding)
            reading.orders_clients = IN_ORDER in saved.encoding.inputs
            return reading
    return Reading()


def _data_sha256(assembly: Assembly, kind: type[Reading] = Reading, earlier: bool = False) -> str | None:
    """Return the hash of a run's data in one of the readings; None if this reading rejects them."""
    problem = _prepared(assembly, kind, earlier)
    return None if problem is None else str(base_sha256(data_identity(problem)))


def _split_sha256(assembly: Assembly, kind: type[Reading] = Reading) -> str | None:
    """As :func:`_data_sha256`, together with the rows on which the clients train."""
    problem = _prepared(assembly, kind)
    if problem is None:
        return None
    return content_sha256(problem.data_sha256(), problem.training_rows(np.arange(problem.clients)))


def _prepared(assembly: Assembly, kind: type[Reading], earlier: bool = False) -> LabelledProblem | None:
    other = Assembly(assembly.config, assembly.choices)
    assert isinstance(other.problem, LabelledProblem)
    other.problem.given_encoding = EARLIER if earlier else None
    other.problem._reading = kind()
    other.problem.check_data(False)
    try:
        other.prepare()
    except ConfigError:
        return None
    return other.problem
