"""The file in which a study keeps what its runs do not show: its first plan, its warnings, and its failures."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fedsim.core import FORMAT
from fedsim.core.disk.files import write
from fedsim.core.errors import ConfigError
from fedsim.core.messages.warning_kinds import Warned
from fedsim.formats.upgrade import format_of
from fedsim.runs.results import read_mapping

STUDY_RECORD = ".fedsim-study.json"


class StudyRecord(NamedTuple):
    """The content of ``STUDY_RECORD``.

    Attributes:
        warnings, notes: the lines that the study has added to its report.
        caveats: the warnings that the verdict repeats.
        failed: the name of each failed final run, its label, its method and its scenario.
        targets: the target of each scenario as a text, from before the first final result.
        claims: the conditions of each claim from that time.
    """

    warnings: Sequence[str] = ()
    notes: Sequence[str] = ()
    caveats: Sequence[str] = ()
    failed: Sequence[Sequence[str]] = ()
    targets: Mapping[str, str] = {}
    claims: Mapping[str, Mapping[str, str]] = {}

    @classmethod
    def read(cls, folder: Path) -> StudyRecord:
        """Return the record of a study, which is empty without its file; raise a ConfigError if it is damaged."""
        path = folder / STUDY_RECORD
        content = read_mapping(path) if path.is_file() else {}
        format_of(content, path)  # rejects the record of a newer release
        record = cls(**{name: content[name] for name in cls._fields if name in content})
        topics, severities = content.get("topics", {}), content.get("severities", {})
        if not (
            all(_are_texts(each) for each in (record.warnings, record.notes, record.caveats))
            and isinstance(record.failed, list | tuple)
            and all(_are_texts(each) and len(each) == 4 for each in record.failed)
            and isinstance(record.claims, dict)
            and all(isinstance(each, dict) for each in (topics, severities, record.targets, *record.claims.values()))
            and all(_are_texts(each) and len(each) == 2 for each in topics.values())
            and all(isinstance(each, int | float) for each in severities.values())
        ):
            raise ConfigError(f"{path}: is damaged; delete it, and run the study again")
        return record._replace(warnings=[_with_topic(line, topics, severities) for line in record.warnings])

    def write(self, folder: Path) -> None:
        """Write the record of a study; raise a ConfigError if this fails."""
        warned = [line for line in self.warnings if isinstance(line, Warned)]
        content = {"format": FORMAT, **self._asdict()}
        content["topics"] = {line: [line.topic, line.place] for line in warned}
        content["severities"] = {line: line.severity for line in warned if line.severity}
        try:
            folder.mkdir(parents=True, exist_ok=True)
            write(folder / STUDY_RECORD, [json.dumps(content, indent=1).encode()])
        except OSError as error:
            raise ConfigError(f"out={folder}: cannot be written: {error.strerror or error}") from None


def _with_topic(line: str, topics: Mapping[str, Sequence[str]], severities: Mapping[str, float]) -> str:
    if line in topics:
        topic, place = topics[line]
        return Warned(line, topic, place, severities.get(line, 0.0))
    return line


def _are_texts(value: Any) -> bool:
    return isinstance(value, list | tuple) and all(isinstance(each, str) for each in value)
