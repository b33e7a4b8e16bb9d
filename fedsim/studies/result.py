"""The result of a study, and its files."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedsim.core.errors import ConfigError
from fedsim.core.files import yaml_text
from fedsim.core.outputs import check_outputs, is_output, output
from fedsim.plots.style import save
from fedsim.report import as_csv, as_markdown, as_page, print_rich, printable, text_tables
from fedsim.report.choice import Choice, choice_table, values_text
from fedsim.report.command import _overview, _targets
from fedsim.report.comparison import Comparison, compare, find_baselines, unequal_conditions
from fedsim.runs import Run, print_warning
from fedsim.runs.loading import MARKER
from fedsim.runs.reference import is_reference
from fedsim.studies.file import Study
from fedsim.sweeps.index import check_folder

TUNING, FINAL = "tuning", "final"
"""The folders of the two sweeps within the folder of a study."""

FILES = ("chosen.yaml", "groups.json", "tuning.md", "report.md", "report.csv", "report.png", "report.pdf")


def check_study_folder(folder: Path, html: bool, overwrite: bool) -> None:
    """Check that a study can write to a folder without loss.

    Raises:
        ConfigError: naming the folder or the file.
    """
    if os.path.lexists(folder) and not folder.is_dir():
        raise ConfigError(f"out={folder}: is not a directory")
    if (folder / MARKER).exists() or (folder / "multirun.yaml").exists():
        raise ConfigError(f"out={folder}: is the folder of a run or a sweep, give another directory")
    for stage in (TUNING, FINAL):
        check_folder(folder / stage)
    check_outputs(folder, [*FILES, *(["report.html"] if html else [])], overwrite)


@dataclass(frozen=True)
class StudyResult:
    """What :func:`fedsim.compare` returns."""

    study: Study
    path: Path
    groups: Mapping[str, Sequence[Run]]
    chosen: Mapping[str, Mapping[str, Any]]
    choices: Mapping[str, Choice]
    warnings: Sequence[str]
    failed: Sequence[str]
    comparison: Comparison

    def print(self, format: str = "rich") -> None:
        """Print the tables, the chosen settings and the names of the files."""
        tables = text_tables(self.comparison)
        if format == "rich":
            print_rich(tables)
        else:
            sys.stdout.write(printable(as_csv(self.comparison) if format == "csv" else as_markdown(tables)))
        lines = [f"{label}: chosen {values_text(self.chosen[label])}" for label in self.choices if label in self.chosen]
        lines.append(f"figure: {self.path / 'report.png'} (also report.pdf, report.csv, report.md, chosen.yaml)")
        print(printable("\n".join(lines)), file=sys.stdout if format == "rich" else sys.stderr)

    def write(self, html: bool, overwrite: bool) -> None:
        """Write the files of the study."""
        tables, figure = text_tables(self.comparison), _overview(self.comparison, print_warning)
        folders = {
            label: [f"{FINAL}/{Path(str(run.path)).name}" for run in runs] for label, runs in self.groups.items()
        }
        texts = {
            "chosen.yaml": yaml_text(self.study.with_values(self.chosen)),
            "groups.json": json.dumps(folders, indent=1) + "\n",
            "report.md": as_markdown(tables),
            "report.csv": as_csv(self.comparison),
        }
        if self.choices:
            texts["tuning.md"] = as_markdown([choice_table(self.choices)])
        elif is_output(self.path, "tuning.md"):
            (self.path / "tuning.md").unlink()
        if html:
            texts["report.html"] = as_page(self.comparison, tables, self.warnings, figure)
        for name, text in texts.items():
            with output(self.path, name) as draft:
                draft.write_text(text, encoding="utf-8", newline="\n")
        for name in ("report.png", "report.pdf"):
            save(figure, self.path, name)


def result_of(
    study: Study,
    folder: Path,
    groups: Mapping[str, Sequence[Run]],
    chosen: Mapping[str, Mapping[str, Any]],
    choices: Mapping[str, Choice],
    warnings: Sequence[str],
    failed: Sequence[str],
) -> StudyResult:
    """Compute the numbers of a study from its final runs."""
    methods = {label: runs for label, runs in groups.items() if not is_reference(runs[0].config)} or groups
    targets = _targets(methods, study.metric, study.targets, study.better, print_warning)
    for line in unequal_conditions(methods):
        print_warning(line)
    baselines = find_baselines(groups, study.baseline) if study.baseline in groups and len(groups) > 1 else {}
    return StudyResult(study, folder, groups, chosen, choices, warnings, failed, compare(groups, targets, baselines))
