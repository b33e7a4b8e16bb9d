"""The labels that a user has written stay whole in every table."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from support.written_runs import write_run

import fedsim
from fedsim.cli.main import main
from fedsim.report import make_report

METHODS = {
    "Ours #1": {"grid": {"local.lr": [0.01, 0.02]}},
    "Ablation #2": {"strategy": "scaffold", "local.lr": 0.01},
    "Plain, local.lr=0.03": {"local.lr": 0.03},
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def made(name, seed=0, **settings):
    return fedsim.load(write_run(Path(name), seed=seed, table={"accuracy": [0.1, 0.5]}, **settings))


@pytest.mark.parametrize("more", [{}, {"scenarios": {"Case #1": {}, "Case #2": {"cohort": 3}}}])
def test_all_tables_of_a_study_have_its_labels(more):
    settings = {"problem": "quadratic", "problem.dimension": 4, "clients": 3, "cohort": 2}
    study = {"settings": settings, "budget": {"rounds": 2}, "seeds": [0], "target": 1e-9, "methods": METHODS, **more}
    Path("study.yaml").write_text(json.dumps(study))
    assert main(["compare", "study.yaml", "--table", "--html", "--jobs", "1", "out=runs"]) == 0
    report = make_report("runs")
    for value in ("late", "time"):
        assert list(report.table(value=value).frame.index) == list(METHODS)
    assert set(fedsim.load("runs").table["method"]) == set(METHODS)
    for path in Path("runs").glob("*.*"):
        if path.suffix in (".md", ".csv", ".tex", ".html", ".yaml"):
            text = " ".join(path.read_text().replace("\\#", "#").split())
            for word, label in (("Ours", "Ours #1"), ("Ablation", "Ablation #2"), ("Case ", "Case #")):
                assert text.count(word) == text.count(label), path.name


@pytest.mark.parametrize("labels", [["Ours #2", "Ours"], ["Ours", "Ours #2"], ["#1", "Ours #1 #2"]])
def test_labels_from_a_mapping_or_an_option_keep_their_numbers(labels):
    runs = [made(f"runs/{lr}", local={"lr": lr}) for lr in (0.1, 0.2)]
    renamed = dict(zip(make_report(runs).comparison.groups, labels, strict=True))
    for report in (make_report(dict(zip(labels, runs, strict=True))), make_report(runs, labels=renamed)):
        assert list(report.table().frame.index) == labels


def test_a_named_group_keeps_its_number_in_all_columns():
    runs = [
        made(f"runs/{name}{lr}", group=name, local={"lr": lr, "steps": steps})
        for steps, name in enumerate(["Ours #1", "Ours #2"], 1)
        for lr in (0.1, 0.2)
    ]
    frame = make_report(runs).table("local.lr").frame["mean"]
    assert (list(frame.index), list(frame.columns)) == (["Ours #1", "Ours #2"], ["0.1", "0.2"])
