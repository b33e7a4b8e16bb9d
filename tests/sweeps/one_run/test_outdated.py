"""Runs of replaced files are set aside, and come back. Their folders are written by hand."""

from __future__ import annotations

import json

import pytest

from fedsim.core.disk.files import lock_file
from fedsim.core.errors import FedsimError
from fedsim.runs.loading import IDENTITY_FILE, MARKER
from fedsim.sweeps.one_run.outdated import Redo, earlier_runs, is_written, readable_runs, runs_once_at, set_aside


def write(path, version, is_finished=True, **manifest):
    (path / "checkpoint").mkdir(parents=True)
    (path / MARKER).touch()
    (path / "config.yaml").write_text(f"seed: {version}")
    entries = {"choices": {}, "versions": {}} | manifest
    if is_finished:
        (path / "manifest.json").write_text(json.dumps(entries | {"model_sha256": "0"}))
    else:
        (path / IDENTITY_FILE).write_text(json.dumps(entries))
    return path


def versions(runs):
    return [run.config["seed"] for run in runs]


def test_redo_exchanges_runs_and_counts_those_to_repeat(tmp_path, capsys):
    sweep, redo = tmp_path / "sweep", Redo()
    first, second, third = (write(sweep / name, 1) for name in ("a[0]", "b", "c"))
    redo.outdated = {first: ["b.py"], second: ["a.py", "b.py"]}
    redo.move_runs(sweep)
    assert capsys.readouterr().err.endswith(
        f"2 runs used another version of a.py, b.py; moved to {sweep / '.outdated'}; up to 2 runs will be repeated "
        "with the present files\n"
    )
    assert sorted(path.name for path in sweep.glob(".outdated/sweep_1/*")) == ["a[0]", "b"]
    write(first, 2)
    redo.outdated |= {first: ["b.py"], third: ["b.py"]}
    redo.returning |= {path: runs_once_at(path)[0].path for path in (first, second)}
    redo.move_runs(sweep)
    assert "2 runs of the present files came back from .outdated; up to 1 run will be" in capsys.readouterr().err
    assert versions(readable_runs([first, second, third]).values()) == [1, 1]
    assert (versions(runs_once_at(first)), versions(runs_once_at(second))) == ([2], [])
    assert [path.name for path in sweep.glob(".outdated/*")] == ["sweep_2"]
    redo.move_runs(sweep)
    assert capsys.readouterr().err == ""


def test_complete_runs_come_back_first_and_only_to_their_stage(tmp_path):
    set_aside([write(tmp_path / "final/a", 1, is_finished=False), write(tmp_path / "tuning/a", 2)], tmp_path)
    set_aside([write(tmp_path / "final/a", 3), write(tmp_path / "final/b", 4, choices=None)], tmp_path)
    assert (versions(earlier_runs(tmp_path, "final")), versions(earlier_runs(tmp_path))) == ([3, 1], [3, 2, 1])


def test_a_run_that_cannot_be_moved_is_an_error_unless_it_is_gone(tmp_path):
    (tmp_path / ".outdated").touch()
    set_aside([tmp_path / "gone"], tmp_path)
    with pytest.raises(FedsimError, match="cannot be moved"):
        set_aside([write(tmp_path / "a", 1)], tmp_path)


def test_only_an_unfinished_run_with_a_process_is_being_written(tmp_path):
    paths = write(tmp_path / "a", 1, is_finished=False), write(tmp_path / "b", 1)
    assert list(map(is_written, paths)) == [False, False]
    with lock_file(paths[0] / MARKER), lock_file(paths[1] / MARKER):
        assert list(map(is_written, paths)) == [True, False]
