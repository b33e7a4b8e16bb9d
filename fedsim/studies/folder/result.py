"""The result of a study, and the files of its folder."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from matplotlib.figure import Figure

from fedsim.core.disk.files import yaml_text
from fedsim.core.disk.outputs import check_outputs, is_output, output
from fedsim.core.errors import ConfigError
from fedsim.plots.options import FigureOptions
from fedsim.pool.job import check_lasting
from fedsim.report import Report, as_markdown
from fedsim.report.base import file_names
from fedsim.report.computed.choice import Choice
from fedsim.report.computed.claims import ClaimResult
from fedsim.report.scenarios import ScenarioReport, study_figure
from fedsim.report.wording.tried import choice_table
from fedsim.report.writing.figures import FIGURE_FILES, RATIOS, write_figures
from fedsim.runs import Run
from fedsim.runs.grouping.cases import Case, case_list, label_in
from fedsim.runs.grouping.group_list import CASE_LIST, GROUP_LIST
from fedsim.runs.grouping.study_plan import FINAL as FINAL
from fedsim.runs.grouping.study_plan import TUNING as TUNING
from fedsim.runs.grouping.study_plan import TUNING_FILE, StudyPlan
from fedsim.runs.loading import MARKER
from fedsim.studies.definition.cases import cases_of
from fedsim.studies.definition.study import Study
from fedsim.sweeps.one_run.index import check_folder

if TYPE_CHECKING:
    import pandas as pd

CHOSEN_FILE = "chosen.yaml"


def check_study_folder(folder: Path, html: bool, overwrite: bool, beside_sweep: bool = True) -> None:
    """Check that a study can write to a folder without loss.

    With ``beside_sweep``, the folder may have a sweep. Its runs stay, but its report is replaced.

    Raises:
        ConfigError: naming the folder or the file.
    """
    check_lasting(folder)
    if os.path.lexists(folder) and not folder.is_dir():
        raise ConfigError(f"out={folder}: is not a directory")
    if (folder / MARKER).exists():
        raise ConfigError(f"out={folder}: is the folder of a run, give another directory")
    if (folder / "multirun.yaml").exists() and not (beside_sweep or (folder / FINAL).exists()):
        raise ConfigError(f"out={folder}: has a sweep; give another directory, or overwrite=true to replace its report")
    for stage in (TUNING, FINAL):
        check_folder(folder / stage)
    names = [CHOSEN_FILE, TUNING_FILE, GROUP_LIST, CASE_LIST, *FIGURE_FILES, *file_names(html, latex=True)]
    check_outputs(folder, names, overwrite)


@dataclass(frozen=True, repr=False)
class StudyResult:
    """What :func:`fedsim.compare` returns. A notebook shows its verdict, tables and figure.

    With ``scenarios`` or ``vary``, the label of a method is followed by that of the case: ``FedAvg, Skewed``.

    Attributes:
        study: the study, with the changes of the command line.
        path: its folder.
        report: numbers, tables and warnings of the final runs.
        chosen: the chosen values of each method's grid, by label and key.
        choices: for each tuned method all tried settings with their runs, by label.
        failed: the runs that have failed, as paths within the folder.
        cases: each scenario with each value of the varied setting, and its final runs.
        chosen_text: the text of ``chosen.yaml``; default: the study with the chosen values, without any imports.
    """

    study: Study
    path: Path
    report: Report | ScenarioReport
    chosen: Mapping[str, Mapping[str, Any]]
    choices: Mapping[str, Choice]
    failed: Sequence[str]
    cases: Sequence[Case] = ()
    chosen_text: str = ""
    _plan: StudyPlan | None = None

    @property
    def reports(self) -> Mapping[str, Report]:
        """The report of each case by its label, such as ``Skewed, privacy.epsilon=2``."""
        return self.report.reports if isinstance(self.report, ScenarioReport) else {"": self.report}

    @property
    def claims(self) -> Sequence[ClaimResult]:
        """The result of each claim, with its ``outcome`` and its ``comparisons``."""
        return self.report.claims

    @property
    def groups(self) -> Mapping[str, Sequence[Run]]:
        """The final runs by label, as the functions of :mod:`fedsim.plots` take them."""
        return {
            label_in(label, case): runs
            for case, report in self.reports.items()
            for label, runs in report.comparison.groups.items()
        }

    @property
    def table(self) -> pd.DataFrame:
        """The numbers of ``report.csv``."""
        return self.report.frame

    @property
    def summary(self) -> pd.DataFrame:
        """The displayed table as numbers, for each case; see :attr:`fedsim.report.Report.summary`."""
        return self.report.summary

    @property
    def tuning(self) -> pd.DataFrame:
        """One row per tuned method, combination and seed, with a column for each tuned key.

        ``score`` is the run's number by the ``criterion``. ``time_to_target`` is infinity for a miss. ``chosen``,
        ``pruned`` and ``failed`` describe the combination. A pruned one has only a ``score_at_pause``, and a time if it
        has reached the target by then.
        """
        from fedsim.studies.folder.tuning_frame import tuning_frame  # imports pandas

        targets = {label: report.comparison.target for label, report in self.reports.items()}
        return tuning_frame(self.study, list(self.choices.values()), targets)

    def figure(self, **options: Any) -> Figure:
        """Return the figure. ``options`` replace those under ``figure`` in the study; ``width`` is in inches."""
        return self.report.figure(**self._figure_options(options))

    def _figure_options(self, changes: Mapping[str, Any]) -> dict[str, Any]:
        return study_figure(self.report, {**self.report.figure_options, **changes})

    def write(self, html: bool = False, overwrite: bool = False) -> None:
        """Write all files but those of the runs. None that an earlier study has written stays as it is."""
        check_study_folder(self.path, html, overwrite)
        folders = {
            label: [f"{FINAL}/{run.path.name}" for run in runs if run.path] for label, runs in self.groups.items()
        }
        texts = {
            GROUP_LIST: json.dumps(folders, indent=1) + "\n",
            CASE_LIST: case_list(self.cases),
            CHOSEN_FILE: self.chosen_text
            or yaml_text(self.study.with_values(self.chosen, [case.label for case, _ in cases_of(self.study)])),
        }
        if self.choices:
            table = choice_table(self.choices, self.study.figure.get("labels"))
            table = replace(table, notes=[f"Tuned with {self.study.tuning_seeds_text}."])
            texts[TUNING_FILE] = as_markdown([table])
        elif is_output(self.path, TUNING_FILE):
            (self.path / TUNING_FILE).unlink()
        for name, text in texts.items():
            with output(self.path, name) as draft:
                draft.write_text(text, encoding="utf-8", newline="\n")
        html = html or is_output(self.path, "report.html")
        options = self._figure_options({})
        self.report.write(self.path, html=html, latex=True, overwrite=overwrite, **options)
        if isinstance(self.report, Report):
            style: FigureOptions = {"band": options.get("band")}
            write_figures([self.report._outcome], self.path, RATIOS not in options.get("x", ()), style)
        if self._plan is not None:
            replace(self._plan, replaced={}, finished=True).write(self.path)

    def __str__(self) -> str:
        return str(self.report)

    def __repr__(self) -> str:
        return repr(self.report)

    def _repr_html_(self) -> str:
        return self.report._repr_html_(self.figure())
