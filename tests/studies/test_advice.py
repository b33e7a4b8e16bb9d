"""Messages of studies and sweeps say what to pass in Python."""

from pathlib import Path

import pytest

import fedsim
from fedsim.studies.advice import OF_COMPARE, with_python_forms
from fedsim.studies.folder.result import StudyResult

STUDY = {"settings": {"problem": "quadratic"}, "budget": {"rounds": 1}, "seeds": [0], "methods": {"M": {}}}
RERUN = 'compare(study, "overwrite=true")'


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("out").mkdir()


@pytest.mark.parametrize(
    ("file", "forms"), [("multirun.yaml", RERUN), ("tuning.md", "out=, overwrite=True")], ids=["sweep", "own file"]
)
def test_errors_of_a_study_name_the_arguments(file, forms):
    Path("out", file).write_text("mine")
    with pytest.raises(fedsim.ConfigError) as caught:
        fedsim.compare(STUDY, out="out")
    assert str(caught.value).endswith(f" (in Python: {forms})")


def test_errors_of_a_sweep_name_the_arguments():
    with pytest.raises(fedsim.ConfigError, match=r"add out=FOLDER \(in Python: redo=True\)$"):
        fedsim.sweep(problem="quadratic", redo=True)


@pytest.mark.parametrize("text", ["runs/a--out: is lost", "add --allow-changes, or allow_changes=True", "--outer"])
def test_other_messages_stay_as_they_are(text):
    assert with_python_forms(text, OF_COMPARE) == text


def test_the_argument_overwrite_keeps_the_runs_and_says_how_to_repeat_them(monkeypatch, capsys):
    def made(*overrides):
        (run,) = fedsim.compare(STUDY, "hydra/launcher=basic", *overrides, out="out", overwrite=True).groups["M"]
        return (run.path / "manifest.json").stat().st_mtime_ns, RERUN in capsys.readouterr().err

    monkeypatch.setattr(StudyResult, "write", lambda *_: None)
    first, is_advised = made()
    assert not is_advised
    assert made() == (first, True)
    again, is_advised = made("overwrite=true")
    assert again != first
    assert not is_advised
