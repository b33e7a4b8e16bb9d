"""Keeps the tables and figures of a study that is repeated without a change. Drawing them takes seconds."""

from __future__ import annotations

import contextlib
import hashlib
import os

import matplotlib

from fedsim.core.disk.files import read_text, write
from fedsim.core.disk.outputs import OUTPUT_LIST, is_output
from fedsim.runs.grouping.cases import case_list
from fedsim.runs.grouping.study_plan import PLAN_FILE
from fedsim.runs.provenance.code.hashes import source_hashes
from fedsim.runs.provenance.named_files import file_sha256
from fedsim.studies.folder.result import FINAL, TUNING, StudyResult

STAMP_FILE = ".fedsim-report"
"""Has a hash of a study's tables and figures, and of all that they were made from."""


def write_if_changed(result: StudyResult, html: bool, overwrite: bool) -> None:
    """Call :meth:`StudyResult.write`, unless the folder has the files that it would write."""
    path = result.path / STAMP_FILE
    with contextlib.suppress(OSError, ValueError):
        if read_text(path) == _stamp(result, html):
            return
    result.write(html, overwrite)
    with contextlib.suppress(OSError):  # the next call then writes them again
        write(path, [_stamp(result, html).encode()])


def _stamp(result: StudyResult, html: bool) -> str:
    folder, report = result.path, result.report
    names = sorted(name for name in os.listdir(folder) if name != OUTPUT_LIST and is_output(folder, name))
    outputs = {name: file_sha256(folder / name) for name in (*names, PLAN_FILE)}
    files = [each for stage in (TUNING, FINAL) for each in folder.glob(f"{stage}/*/metrics.parquet/*")]
    files += folder.glob(f"{FINAL}/*/*")
    runs = sorted((str(each), each.lstat().st_ctime_ns) for each in files)
    # Reading the backend would import pyplot.
    style = {key: matplotlib.rcParams[key] for key in matplotlib.rcParams if key != "backend"}
    code = source_hashes([]), matplotlib.__version__, style
    inputs = (
        vars(result.study),
        case_list(result.cases),
        result.chosen,
        result.chosen_text,
        result.failed,
        report.warnings,
        report.notes,
        html,
    )
    return hashlib.sha256(repr([outputs, runs, code, inputs]).encode()).hexdigest()
