"""Recognises the reports and figures of the first release (commit 1f05eae), which kept no list of its files."""

from __future__ import annotations

import re
from pathlib import Path

from fedsim.core.files import open_plain

_FIGURES = re.compile(
    r"figures/(time|rounds|updates|bytes|staleness|timeline|participation|partition|client_accuracy|consensus|topology)"
    r"\.(png|pdf)"
)

_CONTENTS = {
    ".csv": rb"group,seeds,metric,final,final_half_width,best,best_half_width,best_selected_by,target,target_judged_on,"
    rb"target_chosen_from_data,reached,time,time_half_width,rounds,rounds_half_width,bytes,bytes_half_width(,.*)?\n"
    rb"(?>[^\n\r]*,(true|false|),\d*,[^\n\r]*\n)+",
    ".md": rb"(?=.*half-width of the 95 % t-interval over seeds; )(\n?[^\n|]+\n\n(\| .* \|\n){3,})+",
    ".html": rb'(?s)<!DOCTYPE html>\n<html lang="en">\n<head><meta charset="utf-8"><title>fedsim report: '
    rb".*; fedsim 0\.1\.0</p>.*</body>\n</html>\n",
    # Other programs write the date into these two formats.
    ".pdf": rb"(?s)%PDF(?!.*/CreationDate).*/Creator \(Matplotlib.*",
    ".svg": rb"(?s)<\?xml(?!.*<dc:date>).*<dc:title>Matplotlib.*",
    ".png": rb"(?s)\x89PNG.{1,99}Software\0Matplotlib.{1,99}pHYs\0\0\x2e\x23.*",  # 300 dpi
}
"""What that release wrote into a file, by its suffix."""

_SECONDS = 2.0
"""The files of one command were written within this time. A file that is younger has been edited."""


def _has_content(path: Path) -> bool:
    """Return whether a file has the form in which the first release wrote files with this suffix."""
    if path.suffix not in _CONTENTS:
        return False
    try:
        with open_plain(path) as file:
            return re.fullmatch(_CONTENTS[path.suffix], file.read()) is not None
    except OSError:
        return False


def is_unlisted_output(folder: Path, name: str, any_name: bool) -> bool:
    """Return whether the first release has written the file ``name`` to ``folder``, under its default name.

    With ``any_name``, a figure may also have a name of the user's choice.
    """
    path = folder / name
    if any_name and path.suffix in (".pdf", ".svg"):
        return _has_content(path)
    if not (_FIGURES.fullmatch(name) or re.fullmatch(r"report\.(png|pdf|csv|md|html)", name)):
        return False
    # A picture could be by any program, and a table may have been edited. So they need the file that followed them.
    other = {".png": ".pdf", ".csv": ".md", ".md": ".csv"}.get(path.suffix)
    if other is None:
        return _has_content(path)
    twin = path.with_suffix(other)
    if path.suffix == ".png" and not _has_content(twin):
        return False
    return _has_content(path) and (not twin.exists() or path.stat().st_mtime <= twin.stat().st_mtime + _SECONDS)
