"""Reports say which releases and inputs their runs come from."""

from __future__ import annotations

import csv
import io
from pathlib import Path
from typing import Any

import pytest
from support.written_runs import write_run

import fedsim
from fedsim.report import make_report


@pytest.mark.parametrize(
    ("manifest", "expected"),
    [
        ({"fedsim": fedsim.__version__}, []),
        ({"fedsim": "0.13.0"}, ["CHANGELOG.md"]),
        (
            {"fedsim": "0.12.0", "changed_on_resume": ["fedsim 0.9.0 -> 0.11.0", "fedsim 0.11.0 -> 0.12.0"]},
            ["begun by fedsim 0.9.0, and finished by fedsim 0.12.0", "CHANGELOG.md"],
        ),
    ],
)
def test_runs_of_earlier_releases_get_one_pointer_to_the_changelog(tmp_path, manifest, expected):
    for seed in range(2):
        write_run(tmp_path / str(seed), seed=seed, manifest=manifest)
    lines = make_report({"Ours": tmp_path}, warn=lambda _: None).warnings
    assert [text in line for text, line in zip(expected, lines, strict=True)] == [True] * len(expected)


def test_every_warning_is_in_each_format(tmp_path: Path) -> None:
    for seed, release in enumerate(["0.2.0", "0.3.0"]):
        manifest = {"fedsim": release, "code_sha256": release, "own_code": {"my_rule.py": release}}
        write_run(tmp_path / str(seed), seed=seed, manifest=manifest)
    report = make_report({"Ours": tmp_path}, warnings=["=first\n\\input{x} <b>"], warn=lambda _: None)
    _, *lines = report.warnings
    assert ["my_rule.py" in lines[0], "CHANGELOG.md" in lines[1]] == [True, True]
    (row,) = csv.DictReader(io.StringIO(report.text("csv")))
    texts = [row["warnings"], report._repr_html_(), repr(report), *map(report.text, ("rich", "markdown", "latex"))]
    assert all(line in " ".join(text.split()) for line in lines for text in texts)
    assert row["warnings"].startswith("'=first")
    assert [line[0] for line in report.text("latex").splitlines() if "\\input" in line] == ["%"]
    assert "<b>" not in report.text("markdown") + report._repr_html_()
    report.write(tmp_path)
    assert all(b"my_rule.py" in (tmp_path / name).read_bytes() for name in ("report.png", "report.pdf"))


@pytest.mark.parametrize(
    ("key", "settings"), [("initial_sha256", {"initial": "org/base"}), ("hub_commit", {"model": {"name": "org/base"}})]
)
@pytest.mark.parametrize("second", ["a", "b"])
def test_an_input_that_has_changed_between_runs_is_named(
    tmp_path: Path, key: str, settings: dict[str, Any], second: str
) -> None:
    for seed, digit in enumerate(["a", second]):
        write_run(tmp_path / str(seed), seed=seed, manifest={key: digit * 40}, **settings)
    lines = make_report({"Ours": tmp_path}, warn=lambda _: None).warnings
    wanted = [True] if second == "b" else []
    assert ["org/base" in line and "(aaaaaaaa, bbbbbbbb)" in line for line in lines] == wanted
