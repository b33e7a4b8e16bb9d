"""Warnings are grouped by their topic, also after a study has stored them."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
import yaml
from support.written_runs import made_up_run, write_run

from fedsim.core.errors import ConfigError
from fedsim.core.messages.warning_kinds import Warned, about, by_kind, with_case_names
from fedsim.report import make_report
from fedsim.report.choosing import choose
from fedsim.report.computed.baselines import find_baselines
from fedsim.report.computed.choice import Candidate, Criterion
from fedsim.report.making import report_of_cases
from fedsim.report.wording.opening import counted_warnings
from fedsim.runs import load_all
from fedsim.runs.grouping.cases import Case
from fedsim.runs.grouping.groups import as_groups, group, prefer_evaluated
from fedsim.runs.grouping.study_record import STUDY_RECORD, StudyRecord

EDGE = "A, IID: the best local.lr=0.1 is at the edge of the grid; add a larger value"


def test_the_topic_decides_and_not_the_words():
    lines = [Warned("one text", "topic"), "only 1 of 3 seeds", Warned("quite another", "topic"), "only 2 of 3 seeds"]
    assert list(by_kind([*lines, lines[0]]).values()) == [lines[::2], [lines[1]], [lines[3]]]


def test_a_line_keeps_its_kind_with_the_names_of_its_cases():
    lines = with_case_names({"IID": ["all", about("A", "slow")], "Skewed": ["all", about("B", "slow")]})
    assert lines == ["all", "IID: A: slow", "Skewed: B: slow"]
    assert [each.place for each in by_kind(lines)["slow"]] == ["IID: A", "Skewed: B"]


def test_a_record_keeps_the_topics(tmp_path):
    StudyRecord([about("A", "slow"), "plain", about("B", "slow")]).write(tmp_path)
    assert {topic: len(each) for topic, each in by_kind(StudyRecord.read(tmp_path).warnings).items()} == {
        "slow": 2,
        "plain": 1,
    }


@pytest.mark.parametrize("topics", [[], {EDGE: "ab"}, {EDGE: ["a"]}, {EDGE: [1, 2]}])
def test_damaged_topics_are_named(tmp_path, topics):
    (tmp_path / STUDY_RECORD).write_text(json.dumps({"warnings": [EDGE], "topics": topics}))
    with pytest.raises(ConfigError, match="is damaged"):
        StudyRecord.read(tmp_path)


def test_python_prints_each_kind_once_but_gives_a_function_all(capsys):
    groups = {label: [made_up_run(accuracy=[0.1, 0.1], loss=[1.0, 1e9])] for label in "ABC"}
    report, received = make_report(groups), []
    (line,) = capsys.readouterr().err.splitlines()
    assert line == f"fedsim: {report.warnings[0]} (3 such warnings in report.warnings)"
    make_report(groups, warn=received.append)
    assert (received, capsys.readouterr().err) == (report.warnings, "")


@pytest.mark.parametrize("scenarios", [[""], ["IID"], ["IID", "Skewed"]])
def test_the_texts_of_a_report_are_plain_but_keep_their_kinds(scenarios):
    groups = {label: [made_up_run(accuracy=[0.1, 0.1], loss=[1.0, 1e9])] for label in "AB"}
    groups["C"] = [made_up_run(accuracy=[0.1, 0.5], loss=[1.0, 0.5])]
    cases = [Case(each, groups=groups, limitations=[f"Only {each}"]) for each in scenarios]
    report = report_of_cases(cases, caveats=[Warned("the clients differ (1, 2)", "the clients differ")])
    for each in (report, *getattr(report, "reports", {}).values()):
        tables = [[table.heading, *table.notes, *map(list, table.rows)] for table in each.tables_with_warnings]
        texts = [each.warnings, each.verdict, each.limitations, each.remarks, getattr(each, "caveats", ()), tables]
        yaml.safe_dump([*map(list, texts), each.frame["warnings"].tolist()])
        assert "However, the clients differ." in " ".join(each.verdict)
        assert "(2 such warnings)" in replace(each, title="New").text("markdown")
        assert "(2 such warnings)" in each.table().text("markdown")
        assert "such warnings" not in replace(each, warnings=each.warnings[:1]).text("markdown")


@pytest.mark.parametrize("scenarios", [[""], ["IID", "Skewed"]])
def test_a_warning_with_a_topic_hides_no_later_one(scenarios):
    groups = {
        "A": [made_up_run(accuracy=[0.1, 0.1], loss=[1.0, 1e9], manifest={"versions": {"torch": "1"}})],
        "B": [made_up_run(accuracy=[0.1, 0.5], loss=[1.0, 0.5], manifest={"versions": {"torch": "2"}})],
    }
    received = []
    report = report_of_cases([Case(each, groups=groups) for each in scenarios], received.append)
    assert "torch" in received[0]
    assert report.warnings == received
    assert "group A: diverged" in report.warnings[-1]
    assert "group A: diverged" in report.text("markdown")


def test_a_function_of_the_user_gets_plain_texts(tmp_path):
    for seed in (0, 1):
        write_run(tmp_path / str(seed), seed=seed, manifest={"versions": {"torch": str(seed)}})
    groups = {"A": [made_up_run(accuracy=[0.5])], "B": [made_up_run(seed=1, loss=[0.5])]}
    tried = [Candidate({"local.lr": each}, [made_up_run(accuracy=[each])]) for each in (0.1, 0.2)]
    calls = [
        lambda warn: make_report(tmp_path, warn=warn),
        lambda warn: as_groups(tmp_path, warn),
        lambda warn: group(load_all([tmp_path]), warn),
        lambda warn: prefer_evaluated(groups, warn, "accuracy"),
        lambda warn: find_baselines(groups, "A", warn),
        lambda warn: warn(*choose("A", tried, Criterion("accuracy", True), warn).edge_warnings),
    ]
    for call in calls:
        received = []
        call(received.append)
        assert set(map(type, received)) == {str}


def test_the_summary_has_the_worst_warning_of_a_kind():
    def case(name, step):
        """B reaches the target at 100 s, one ``step`` after its last evaluation, and so may be ahead of A."""
        about = {"accuracy": [0.1, 0.2, 0.9], "version": [0, 1, 2], "config": {"eval_seconds": 1}}
        times = {"A": [0, 94, 95], "B": [0, 100 - step, 100]}
        groups = {label: [made_up_run(time=each, **about)] for label, each in times.items()}
        return Case(name, groups=groups, targets=[0.5])

    report = report_of_cases([case("Mild", 12), case("Bad", 31), case("Medium", 20)])
    assert "Bad: group B: evaluations are rare, so its time to 0.5 may be up to 31 %" in report._opening.warnings[0]
    losses = {"Once": [1e9, 0.5], "Twice": [1e9, 1e9]}
    groups = {
        label: [made_up_run(seed=seed, accuracy=[0.1, 0.1], loss=[1.0, end]) for seed, end in enumerate(ends)]
        for label, ends in losses.items()
    }
    assert make_report(groups)._opening.warnings[0].startswith("group Twice: diverged")


def test_a_record_keeps_which_warning_is_the_worst(tmp_path):
    StudyRecord([Warned("mild", "topic", severity=0.1), Warned("bad", "topic", severity=0.5)]).write(tmp_path)
    assert counted_warnings(StudyRecord.read(tmp_path).warnings) == ["bad (2 such warnings)"]


def test_an_error_follows_the_warnings_that_may_explain_it(tmp_path, capsys):
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "manifest.json").write_text("{")
    with pytest.raises(Exception, match="run"):
        make_report(tmp_path)
    assert capsys.readouterr().err.count("left out") == 2
