"""Jobs of one study share the work only if they have read the same files."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

import fedsim
from fedsim.studies.folder import jobs
from fedsim.studies.running.stages import Stages


class WaitsError(Exception):
    pass


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def sleep(seconds):
        raise WaitsError

    monkeypatch.setattr(jobs, "time", type("time", (), {"sleep": sleep}))
    yield
    sys.modules.pop("job_method", None)


def waits(**versions):
    with contextlib.suppress(WaitsError), jobs.taking_turns(Path("out"), versions):
        return False
    return True


def test_a_job_waits_only_for_a_living_one_with_another_version(capsys, monkeypatch):
    with jobs.taking_turns(Path("out"), {"a": "1", "b": "1"}):
        assert not waits(a="1", c="2")
        assert not capsys.readouterr().err
        assert waits(a="1", b="2")
        assert "another version of b;" in capsys.readouterr().err
    Path(f"out/{jobs.PREFIX}-killed").write_text('{"b": "1"}')
    assert not waits(b="2")
    assert not any(Path("out").glob(f"{jobs.PREFIX}-*"))
    monkeypatch.setattr("fcntl.flock", Mock(side_effect=OSError("No locks available")))
    with jobs.taking_turns(Path("out"), {"b": "1"}):
        assert not waits(b="2")


def test_a_waiting_job_begins_when_the_other_one_ends(monkeypatch):
    first, order = contextlib.ExitStack(), []
    first.enter_context(jobs.taking_turns(Path("out"), {"a": "1"}))
    first.callback(order.append, "first")
    monkeypatch.setattr(jobs.time, "sleep", lambda _: first.close())
    with jobs.taking_turns(Path("out"), {"a": "2"}):
        order.append("second")
    assert order == ["first", "second"]


def write(code=1, data=1, rounds=1, comment=""):
    sys.modules.pop("job_method", None)
    Path("job_method.py").write_text(f"import fedsim\nclass Rule(fedsim.Mean): version = {code}  # {comment}")
    x, y = np.arange(24.0).reshape(12, 2) ** data, np.arange(12) % 2
    np.savez("d.npz", x_train=x, y_train=y, x_test=x, y_test=y)
    settings = {"data": "npz", "data.path": "d.npz", "clients": 2, "cohort": 2, "partition": "iid"}
    methods = {"Ours": {"aggregator._target_": "job_method.Rule"}}
    study = {"settings": settings, "methods": methods, "budget": {"rounds": rounds}}
    Path("s.yaml").write_text(f"# {comment}\n{study}")


def test_a_study_records_its_code_its_data_and_its_file(monkeypatch):
    def recorded(**edit):
        def run(self, given):
            (path,) = self.folder.glob(f"{jobs.PREFIX}-*")
            raise WaitsError(jobs.read_mapping(path))

        write(**edit)
        monkeypatch.setattr(Stages, "run", run)
        with pytest.raises(WaitsError) as info:
            fedsim.compare("s.yaml", "hydra/launcher=basic", trust=True)
        return info.value.args[0]

    with jobs.taking_turns(Path("out"), recorded()):
        assert not waits(**recorded(comment="why"))
        (names,) = jobs.other_versions(Path("out"), recorded(code=2, data=2, rounds=2)).values()
    assert names == {"job_method.py", "d.npz", "s.yaml"}
