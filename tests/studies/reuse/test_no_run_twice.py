"""A study copies the finished runs of its base, and continues costly runs when its budget grows."""

from __future__ import annotations

import errno
import json
import shutil
import sys
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest
from support import hashes

import fedsim
from fedsim.report import make_report
from fedsim.runs.grouping.cases import AFTER_BASE
from fedsim.runs.storage import final_states
from fedsim.runs.storage.checkpoint import CheckpointFolder
from fedsim.runs.storage.recorder import Recorder
from fedsim.strategies.fedavg import FedAvg
from fedsim.studies.reuse.kept_states import keeping_states
from fedsim.studies.running.launch import Launch
from fedsim.sweeps.on_ray.cluster_run import ClusterRun
from fedsim.sweeps.on_ray.node_run import Ended, read_files
from fedsim.sweeps.one_run.inputs import Inputs
from fedsim.sweeps.one_run.members import MemberRunner

CODE = """
import os
from fedsim.strategies.fedavg import FedAvg

SCALE = int(os.environ.get("COUNTED_SCALE", 1))
OPTIONS = {"activation": os.environ.get("COUNTED_TEXT", "relu")}

class Counted(FedAvg):
    def __init__(self, local, seed=0, name="ours"):
        super().__init__(local)
        self.seed, self.tag = seed, name

    def aggregate(self, fed, replies):
        with open("rounds", "a") as file:
            print(self.tag, self.seed, fed.round, file=file)
        return super().aggregate(fed, replies)
"""
SETTINGS = {"problem": "quadratic", "clients": 4, "cohort": 2, "strategy": "counted"}
STUDY = {"settings": SETTINGS, "budget": {"rounds": 4}, "seeds": [0], "methods": {"Ours": {}}}
ON_BASE = {"base": "main/chosen.yaml"}
VARIANT = {"Variant": {"like": "Ours", "strategy.name": "variant", "local.steps": 1}}
COSTLY = "checkpoint.events=3"
REAL_LAUNCH = Launch.__call__


def run_here(_, runs, folder, columns, pause=None):
    """Hydra's launchers take longer than these runs."""
    runner = MemberRunner(verbose=False, pause=pause, keeping_states=keeping_states(runs, folder))
    for run in runs:
        runner.run(run.config, run.choices, folder / run.name)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr("fedsim.report.base.BaseReport.write", lambda *_, **__: None)
    monkeypatch.setattr("fedsim.studies.folder.result.write_figures", lambda *_, **__: None)
    monkeypatch.setattr(Launch, "__call__", run_here)
    monkeypatch.setattr(final_states, "LEAST_FREE", 0)
    Path("counted.py").write_text(CODE)
    Path("counted.yaml").write_text("_target_: counted.Counted\nseed: ${seed}\n")
    yield
    sys.modules.pop("counted", None)


def compare(study, *words, out="main", **options):
    Path("rounds").write_text("")
    return fedsim.compare(study, *words, out=out, trust=True, **options)


def trained():
    """Return the rounds of the last command, without those of the tuning."""
    return [line for line in Path("rounds").read_text().splitlines() if line.split()[1] != "100"]


def results(result):
    return {label: [hashes(run) for run in runs] for label, runs in result.groups.items()}


def states(folder="main"):
    return sorted(Path(folder).rglob("checkpoint-*"))


def stamps(folder):
    return {path: path.lstat().st_mtime_ns for path in Path(folder).rglob("*")}


@pytest.mark.parametrize("out", ["main", "revision"])
def test_a_paper_trains_no_round_of_a_final_run_twice(out, monkeypatch):
    monkeypatch.setattr(Launch, "__call__", REAL_LAUNCH)
    words = COSTLY, "hydra/launcher=basic"
    paper = STUDY | {"methods": {"Ours": {"grid": {"local.lr": [0.001, 0.1]}}}}
    compare(paper, *words)
    rounds = Counter(trained())
    assert [path.parts[1] for path in states()] == ["final"]
    compare(ON_BASE | {"methods": VARIANT}, *words, out="ablation")
    rounds.update(trained())
    changes = {"seeds": [0, 1, 2], "budget": {"rounds": 6}, "methods": {"New": {"strategy.name": "new"}}}
    whole = paper | changes | {"methods": paper["methods"] | changes["methods"]}
    revised = compare(whole if out == "main" else ON_BASE | changes, *words, out=out)
    rounds.update(trained())
    assert (set(rounds.values()), len(rounds)) == ({1}, 2 * 3 * 6 + 4)
    monkeypatch.setattr(Launch, "__call__", run_here)
    assert results(revised) == results(compare(whole, out="fresh"))


def test_copies_have_no_checkpoints_and_outlive_a_base_that_is_only_read(capsys):
    main, before = results(compare(STUDY, COSTLY)), stamps("main")
    Path("between.yaml").write_text(json.dumps(ON_BASE))
    study = {"base": "between.yaml"}
    assert "would reuse 1: from the base" in str(compare(study, out="copy", dry_run=True))
    assert not Path("copy").exists()
    assert (results(compare(study, out="copy")), trained(), states("copy")) == (main, [], [])
    assert "1 run copied from the base" in capsys.readouterr().err
    compare(study, "overwrite=true", out="other")
    assert (len(trained()), stamps("main")) == (4, before)
    shutil.rmtree("main")
    assert (results(compare("copy/study.yaml", out="copy")), trained()) == (main, [])


def assert_starts_again(study, words, out, reason, capsys):
    (intent,) = compare(study, *words, out=out, dry_run=True).runs.values()
    assert intent.action == "start"
    assert reason in intent.reason
    capsys.readouterr()
    compare(study, *words, out=out)
    assert trained()[0] == "ours 0 1"
    assert intent.reason in capsys.readouterr().err


@pytest.mark.parametrize(
    ("entry", "reason"),
    [
        ({"data_sha256": "0"}, "the data"),
        ({"code_sha256": "0"}, "the code of fedsim"),
        ({"versions": {"torch": "1.0"}}, "torch 1.0"),
        ({"instruction_set": "OTHER"}, "instruction_set OTHER"),
        ({"config_sha256": "0"}, "config.yaml was edited"),
        ({"changed_on_resume": ["code"]}, "resumed with other code"),
    ],
)
def test_a_run_of_the_base_with_another_origin_is_trained(entry, reason, capsys):
    (run,) = compare(STUDY).groups["Ours"]
    (run.path / "manifest.json").write_text(json.dumps(run.manifest | entry))
    assert_starts_again(ON_BASE, [], "new", reason, capsys)


@pytest.mark.parametrize(("name", "text", "rounds"), [("summary.json", "[", 4), ("checkpoint/identity.json", "{}", 6)])
def test_a_damaged_run_of_the_base_is_trained(name, text, rounds):
    (run,) = compare(STUDY, COSTLY).groups["Ours"]
    (run.path / name).write_text(text)
    compare(ON_BASE, f"rounds={rounds}", out="new")
    assert len(trained()) == rounds


@pytest.mark.parametrize("rounds", [4, 6])
def test_edited_code_and_other_values_in_it_are_not_mixed_with_the_base(rounds, capsys, monkeypatch):
    compare(STUDY, COSTLY)
    monkeypatch.setenv("COUNTED_SCALE", "2")
    sys.modules.pop("counted", None)
    assert_starts_again(ON_BASE, [f"rounds={rounds}"], "scaled", "SCALE", capsys)
    Path("counted.py").write_text(CODE + "\nEDIT = 1")
    assert_starts_again(ON_BASE, [f"rounds={rounds}"], "edited", "the code of counted.py", capsys)


@pytest.fixture
def set_text(monkeypatch):
    def set_text(text):
        monkeypatch.setenv("COUNTED_TEXT", text)
        sys.modules.pop("counted", None)

    return set_text


@pytest.mark.parametrize(("study", "out", "rounds"), [(ON_BASE, "new", 4), (ON_BASE, "new", 6)])
def test_other_strings_prevent_copies_unless_changes_are_allowed(study, out, rounds, set_text, capsys, monkeypatch):
    compare(STUDY, COSTLY)
    before, words = states(), [f"rounds={rounds}"]
    monkeypatch.setattr(final_states, "ALL_STATES", 1)  # so that superseded states would give way
    set_text("tanh")
    reason = "(the string counted.OPTIONS.activation); if this affects no result, add --allow-changes"
    assert_starts_again(study, words, out, reason, capsys)
    assert states() == before
    assert not [path for path in Path(out).rglob("*.*") if path.is_file() and b"tanh" in path.read_bytes()]
    shutil.rmtree(compare(study, *words, out=out).groups["Ours"][0].path)
    compare(study, *words, out=out, allow_changes=True)
    assert len(trained()) == rounds - 4


@pytest.mark.parametrize(
    ("lines", "counts"),
    [
        ("VALUE = TEXT", True),
        ("VALUE = [1, TEXT]", True),
        ("VALUE = {'model': {'activation': TEXT}}", True),
        ("import argparse; VALUE = argparse.Namespace(activation=TEXT)", True),
        ("import dataclasses\n@dataclasses.dataclass\nclass Options: activation: str = TEXT", True),
        ("import pathlib; VALUE = pathlib.Path(TEXT)", True),
        ("import pathlib; VALUE = [pathlib.Path(TEXT)]", True),
        ("import enum; VALUE = enum.Enum('Activation', 'relu tanh')[TEXT]", True),
        ("if TEXT == 'tanh': VALUE = 'new'", True),
        ("_VALUE = TEXT", False),
        ("VALUE = {'_out': TEXT}", False),
    ],
)
def test_which_strings_count(lines, counts, set_text):
    Path("options.py").write_text("import os\n" + lines.replace("TEXT", "os.environ['COUNTED_TEXT']"))
    Path("counted.py").write_text("import options" + CODE.replace("OPTIONS", "_OPTIONS"))
    try:
        set_text("relu")
        compare(STUDY)
        set_text("tanh")
        del sys.modules["options"]
        (intent,) = compare(ON_BASE, out="new", dry_run=True).runs.values()
    finally:
        sys.modules.pop("options", None)
    assert (intent.action == "start") == ("the string options." in intent.reason) == counts


def test_a_run_that_went_on_with_another_string_is_no_source(set_text, capsys):
    with mock.patch.object(Recorder, "finish", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        compare(STUDY, COSTLY)
    set_text("tanh")
    compare(STUDY, COSTLY, allow_changes=True)
    assert trained() == []
    for text in ("relu", "tanh"):
        set_text(text)
        assert_starts_again(ON_BASE, [], text, "the string counted.OPTIONS.activation", capsys)


def test_a_run_without_the_hash_of_its_strings_is_copied(set_text):
    (run,) = compare(STUDY).groups["Ours"]
    (run.path / "manifest.json").write_text(json.dumps({k: v for k, v in run.manifest.items() if k != "own_texts"}))
    set_text("tanh")
    compare(ON_BASE, out="new")
    assert trained() == []


@pytest.mark.parametrize("reads", [False, True])
def test_a_stopped_run_of_an_included_method_is_continued_unless_it_has_read_its_limit(reads, monkeypatch):
    def aggregate(self, fed, replies):
        assert not reads or fed.round_limit
        return fed.model

    monkeypatch.setattr(FedAvg, "aggregate", aggregate)  # as after an edit in a clone
    for _ in range(2):  # a resume writes the identity again
        with mock.patch.object(Recorder, "finish", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
            compare(STUDY, COSTLY, "strategy=fedavg")
        (intent,) = compare(STUDY, "strategy=fedavg", "rounds=6", dry_run=True).runs.values()
        assert (intent.action == "start") == ("fed.round_limit" in intent.reason) == reads


@pytest.mark.parametrize("name", ["..", ".", "metrics.parquet", "manifest.json", "notes"])
def test_links_in_the_base_are_not_followed(name, capsys):
    (run,) = compare(STUDY).groups["Ours"]
    (run.path / "notes").write_text("private")
    linked = (run.path / name).resolve()
    linked.symlink_to(linked.rename("elsewhere").absolute())
    compare(ON_BASE, out="new")
    assert bool(trained()) == ("with links are not used" in capsys.readouterr().err) == (name != "notes")
    assert not [path for path in Path("new").rglob("*") if path.is_symlink() or path.name == "notes"]


def test_an_interrupted_copy_leaves_nothing_and_a_failed_one_is_trained():
    compare(STUDY)
    with mock.patch("fedsim.studies.reuse.copies.sync", side_effect=[None, KeyboardInterrupt, OSError("unreadable")]):
        with pytest.raises(KeyboardInterrupt):
            compare(ON_BASE, out="new")
        assert not any(Path("new/final").iterdir())
        compare(ON_BASE, out="new")
    assert len(trained()) == 4


def test_a_new_claim_about_runs_of_the_base_stays_marked_until_they_are_trained():
    def marks(report):
        return [list(each.claim.changed) for each in report.claims]

    claim = {"text": "Better", "method": "Ours", "against": "Variant", "by": "late"}
    compare(STUDY | {"methods": STUDY["methods"] | VARIANT, "claims": claim}, COSTLY)
    assert marks(compare(ON_BASE, out="inherited").report) == [[]]
    methods = {"A": {"local.steps": 2, "strategy.name": "ours"}, "B": {"local.steps": 3, "strategy.name": "ours"}}
    study = ON_BASE | {"methods": methods, "claims": [claim | {"method": "A"}, claim | {"method": "A", "against": "B"}]}
    assert marks(compare(study | {"budget": {"rounds": 5}}, out="longer").report) == [[AFTER_BASE], []]
    for _ in range(2):
        assert marks(compare(study, out="new").report) == marks(make_report("new")) == [[AFTER_BASE], []]
    assert "Claim undecided, but stated after the results" in make_report("new").verdict[0]
    assert marks(compare(study, "overwrite=true", out="new").report) == [[], []]


def test_a_kept_state_changes_no_result_and_its_space_is_named_once(capsys):
    kept, _, plain = compare(STUDY, COSTLY), compare(STUDY, COSTLY), compare(STUDY, out="plain")
    assert (results(kept), len(states()), states("plain")) == (results(plain), 1, [])
    assert kept.groups["Ours"][0].path.name == plain.groups["Ours"][0].path.name
    assert capsys.readouterr().err.count("checkpoint.keep_final=false") == 1


@pytest.mark.parametrize("word", ["checkpoint.keep_final=false", "experiment=frugal", "checkpoint=stateless"])
def test_a_continued_run_obeys_a_given_false(word):
    Path("frugal.yaml").write_text("checkpoint.keep_final: false")
    Path("conf/checkpoint").mkdir(parents=True)
    Path("conf/checkpoint/stateless.yaml").write_text("_target_: fedsim.CheckpointSchedule\nkeep_final: false")
    compare(STUDY, COSTLY)
    before = states()
    compare(STUDY, word, COSTLY, "rounds=6")
    assert (trained(), states()) == (["ours 0 5", "ours 0 6"], before)


@pytest.mark.parametrize(("limit", "value"), [("LARGEST_STATE", 100), ("ALL_STATES", 100), ("LEAST_FREE", 10**18)])
def test_new_and_continued_runs_obey_the_limits(limit, value, monkeypatch):
    compare(STUDY, COSTLY)
    monkeypatch.setattr(final_states, limit, value)
    compare(ON_BASE, "rounds=6", "seed=0,1", out="new")
    assert (len(trained()), states("new"), len(states())) == (2 + 6, [], 1)


@pytest.mark.parametrize("end_together", [False, True])
def test_all_runs_share_the_space_and_superseded_states_give_way(end_together, monkeypatch):
    compare(STUDY, COSTLY)
    monkeypatch.setattr(final_states, "ALL_STATES", 2.5 * states()[0].stat().st_size)
    if end_together:
        monkeypatch.setattr(final_states, "has_room", lambda *_: True)
    for rounds, code, count in ((4, CODE, 8), (6, CODE, 2 + 2 + 6), (6, CODE + "\nEDIT = 1", 18)):
        Path("counted.py").write_text(code)
        runs = compare(STUDY, COSTLY, "seed=0,1,2", f"rounds={rounds}").groups["Ours"]
        assert (len(trained()), [path.parents[1] for path in states()]) == (count, [run.path for run in runs[:2]])


def test_the_files_of_clients_count_for_the_size_of_a_state(monkeypatch):
    words = COSTLY, "strategy=scaffold", "problem.dimension=600", "checkpoint.client_gigabytes=0"
    compare(STUDY, *words)
    monkeypatch.setattr(final_states, "LARGEST_STATE", states()[0].stat().st_size + 2000)
    compare(STUDY, *words, out="limited")
    assert not states("limited")


def test_a_state_that_cannot_be_written_fails_no_run():
    compare(STUDY, COSTLY)
    before = states()
    with mock.patch.object(CheckpointFolder, "write", side_effect=OSError(errno.ENOSPC, "full")) as write:
        result = compare(STUDY, "rounds=6")
    assert (write.call_count, result.failed, states()) == (1, [], before)


def test_a_run_that_is_stopped_after_its_last_round_keeps_its_state():
    with mock.patch.object(Recorder, "finish", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        compare(STUDY, COSTLY)
    compare(STUDY, COSTLY)
    assert (trained(), len(states())) == ([], 1)


def test_a_copy_waits_for_its_budget_beside_its_original():
    compare(STUDY, COSTLY)
    with mock.patch.object(Launch, "__call__", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        compare(STUDY, "rounds=6")
    varied = {key: each for key, each in STUDY.items() if key != "budget"} | {"vary": {"rounds": [4, 6]}}
    result = compare(varied)
    assert trained() == ["ours 0 5", "ours 0 6"]
    assert results(result) == results(compare(varied, out="fresh"))


@pytest.mark.parametrize(
    ("words", "reason"),
    [([], "checkpoint.keep_final=true"), ([COSTLY, "schedule=cosine"], "(schedule.rounds)"), ([COSTLY], "damaged")],
)
def test_a_study_and_its_dry_run_say_why_shorter_runs_start_again(words, reason, capsys):
    compare(STUDY, *words)
    if reason == "damaged":
        states()[0].write_bytes(b"0" * 100)
    assert_starts_again(STUDY, [*words, "rounds=6"], "main", reason, capsys)


def test_a_larger_budget_on_copies_points_to_the_study_that_has_their_states(capsys):
    compare(STUDY, COSTLY)
    compare(ON_BASE, out="copy")
    assert_starts_again({"base": "copy/chosen.yaml"}, ["rounds=6"], "longer", "the study that trained them", capsys)
    compare(ON_BASE, "rounds=6", out="copy")
    assert trained() == ["ours 0 5", "ours 0 6"]


@pytest.mark.parametrize("fits", [True, False])
def test_the_limits_hold_for_a_run_that_a_node_sends_back(fits, monkeypatch):
    (run,) = compare(STUDY, COSTLY, "strategy=fedavg").groups["Ours"]
    if not fits:
        monkeypatch.setattr(final_states, "ALL_STATES", 1.5 * states()[0].stat().st_size)
    remote = ClusterRun(run.path.with_name("remote"), run.config, run.manifest["choices"])
    remote.receive(Ended(files=read_files(run.path)), Inputs())
    assert (fedsim.load(remote.path).finished, bool(states(remote.path))) == (True, fits)
