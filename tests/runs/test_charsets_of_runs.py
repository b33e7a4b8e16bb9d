"""A run reads files in the character set of its training files, unless ``data.charset`` names another one."""

import json
from pathlib import Path
from unittest import mock

import pandas as pd
import pytest
from support.stored_runs import stopped_command

import fedsim
from fedsim.cli.main import main

TEXT = "durée,pays,label\n" + "1,España,0\n2,Österreich,1\n3,Übersee,0\n4,Égypte,1\n" * 5
RUN = "data=table data.path=rows.csv model=logistic partition=iid clients=2 cohort=2 rounds=5 out=run"


@pytest.fixture(autouse=True)
def rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rows.csv").write_bytes(TEXT.encode("cp1252"))


def guessing(charset):
    return mock.patch("chardet.detect", return_value={"encoding": charset})


def as_of_format_3():
    content = json.loads(Path("run/encoding.json").read_text())
    del content["data"]["inputs"]["format"]["guessed_charset"]
    Path("run/encoding.json").write_text(json.dumps(content))


@pytest.mark.parametrize("is_old", [False, True])
def test_a_run_keeps_its_guess(is_old):
    with guessing("cp866"):
        stopped_command(RUN)
        assert main(["run", *RUN.split(), "out=whole"]) == 0
    if is_old:
        as_of_format_3()
    assert main(["resume", "run"]) == 0
    expected = fedsim.load("whole").predict(pd.read_csv("rows.csv", encoding="cp866"))
    pd.testing.assert_frame_equal(fedsim.load("run").predict("rows.csv"), expected)
    assert main(["run", *RUN.split(), "rounds=0", "initial=run/model.safetensors", "out=evaluated"]) == 0
    assert fedsim.load("evaluated").metrics.loss.item() == fedsim.load("whole").metrics.loss.iloc[-1]


def test_without_its_guess_a_run_names_the_setting_and_takes_it(capsys):
    with guessing("cp866"):
        stopped_command(RUN)
    as_of_format_3()
    Path("run/run.log").unlink()
    assert main(["resume", "run", "data.charset=cp866"]) == 0
    assert fedsim.load("run").setting("data.charset") == "cp866"
    assert main(["predict", "run", "rows.csv"]) == 2
    assert "set data.charset" in capsys.readouterr().err
    assert main(["predict", "run", "rows.csv", "--out", "predicted.csv", "data.charset=cp866"]) == 0
    expected = fedsim.load("run").predict(pd.read_csv("rows.csv", encoding="cp866"))
    pd.testing.assert_frame_equal(pd.read_csv("predicted.csv"), expected, check_dtype=False)


def test_new_rows_may_have_another_character_set(capsys):
    assert main(["run", *RUN.split(), "rounds=1"]) == 0
    Path("dos.csv").write_bytes(TEXT.encode("cp850"))
    run = fedsim.load("run")
    pd.testing.assert_frame_equal(run.predict("dos.csv", charset="cp850"), run.predict("rows.csv"))
    for word, said in (("data.charset=dos", "unknown name"), ("data.label=x", "no setting but data.charset")):
        assert main(["predict", "run", "dos.csv", word]) == 2
        assert said in capsys.readouterr().err
