"""A stopped run that cannot go on soundly stays as it is, and a new run starts from its model."""

import json
import shlex
import shutil
import signal
from pathlib import Path

import pandas as pd
import pytest
import torch
from support.releases import unpacked
from support.stored_runs import COMMANDS, simulate, stopped_command

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import Interrupted
from fedsim.core.records.release_keys import EXACT_SUMS
from fedsim.formats.from_2 import from_2
from fedsim.runs import load_all
from fedsim.strategies.scaffold import Scaffold


@pytest.fixture
def stopped(tmp_path, monkeypatch):
    """Copies a stopped run of a release and its table to the current folder."""
    monkeypatch.chdir(tmp_path)

    def copy(release, name):
        for table in unpacked(release).glob("*.csv"):
            shutil.copy(table, ".")
        return Path(shutil.copytree(unpacked(release) / "stopped" / name, "my run"))

    return copy


def contents(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def change_table():
    table = pd.read_csv("table.csv")
    table.loc[0, "a"] = 0.125
    table.to_csv("table.csv", index=False)


def refused(run, capsys, *flags):
    """Return the words of the command that a refused resume prints."""
    before = contents(run)
    capsys.readouterr()
    assert main(["resume", str(run), *flags]) == 2
    message = capsys.readouterr().err.splitlines()[-1]
    assert contents(run) == before
    assert "overwrite" not in message
    return shlex.split(message.rpartition("with: fedsim ")[2])


@pytest.mark.parametrize("name", ["table", "batch_norm", "buffered_state", "narrow", "distilled"])
def test_with_other_data_the_printed_command_starts_from_the_last_model(name, stopped, capsys):
    run = stopped("0.13.0", name)
    rounds = fedsim.load(run).summary["round"]
    assert main(["run", *COMMANDS[name].split(), f"rounds={rounds}", "out=twin"]) == 0
    change_table()
    command = refused(run, capsys, "--allow-changes")
    torch.testing.assert_close(fedsim.load("my run_model").model, fedsim.load("twin").model, rtol=1e-4, atol=1e-5)
    assert Path("my run_model/encoding.json").read_bytes() == (run / "encoding.json").read_bytes()
    assert main(command) == 0
    new = fedsim.load("my run_continued")
    assert new.finished
    assert new.settings["strategy"] == fedsim.load(run).settings["strategy"]


def test_the_folder_predicts_but_is_no_run_of_a_report(stopped, capsys):
    run = stopped("0.13.0", "table")
    change_table()
    assert refused(run, capsys) == refused(run, capsys)
    assert len(fedsim.load("my run_model").predict(pd.read_csv("table.csv"))) == 96
    assert [each.path for each in load_all(["."], unfinished=True)] == [run]


def test_a_folder_of_the_user_is_not_replaced(stopped, capsys):
    run = stopped("0.13.0", "table")
    change_table()
    Path("my run_model").mkdir()
    assert "my run_model2/model.safetensors" in " ".join(refused(run, capsys))
    assert not contents("my run_model")


@pytest.mark.parametrize(("release", "has_other_data"), [("0.3.0", False), ("0.13.0", True)])
def test_the_privacy_that_dp_sgd_has_spent_still_counts(release, has_other_data, stopped, capsys):
    run = stopped(release, "examples")
    if has_other_data:
        change_table()
    command = refused(run, capsys, "--allow-changes")
    assert main([*command, "rounds=0"]) == 0
    guarantee = fedsim.load("my run_continued").guarantee
    assert guarantee.epsilon == pytest.approx(fedsim.load(run).guarantee.epsilon)
    assert "the initial model" not in guarantee.not_covered


def test_the_privacy_of_clients_still_counts(tmp_path, stopped, capsys):
    stopped("0.13.0", "table")
    words = f"{COMMANDS['momentum']} privacy=gaussian strategy.weighting=uniform"
    stopped_command(f"{words} out=private")
    change_table()
    assert main(["resume", "private"]) == 2
    assert not Path("private_model").exists()  # the user may only have taken the wrong file
    assert main(refused(Path("private"), capsys, "--allow-changes")) == 0
    assert main(["run", *words.split(), f"rounds={fedsim.load('private').summary['round']}", "out=first"]) == 0
    assert main(["run", *words.split(), "initial=first/model.safetensors", "out=whole"]) == 0
    assert fedsim.load("private_continued").guarantee.epsilon == pytest.approx(fedsim.load("whole").guarantee.epsilon)


def test_a_run_whose_messages_bypassed_the_noise_has_a_false_epsilon(stopped, capsys):
    run = stopped("0.2.0", "private")
    events = run / "events.parquet/part-000000.parquet"
    assert fedsim.load(run).guarantee.caveat is None
    (run / "links.parquet").mkdir()
    links = pd.read_parquet(unpacked("0.2.0") / "complete/peers/links.parquet")
    links.to_parquet(run / "links.parquet" / events.name)
    assert "does not cover" in fedsim.load(run).guarantee.caveat
    assert main(refused(run, capsys, "--allow-changes")) == 0
    assert "messages" in fedsim.load("my run_continued").guarantee.caveat


def test_a_program_is_told_its_call(stopped):
    run = stopped("0.3.0", "python_examples")
    before = contents(run)
    with pytest.raises(fedsim.ConfigError, match=r"simulate\(\.\.\., initial='my run_model/model.safetensors', out="):
        simulate("python_examples", out=run, resume=True, allow_changes=True)
    assert contents(run) == before
    assert simulate("python_examples", initial="my run_model/model.safetensors").guarantee.earlier_runs == 1


def test_a_run_whose_server_may_have_drifted_gives_up_its_model(tmp_path):
    def run(**more):
        settings = {"stop": fedsim.Stop(rounds=5), "clients": 2, "cohort": 2, "compression": fedsim.TopK()}
        return fedsim.simulate(Scaffold(), fedsim.Quadratic(), out=tmp_path / "run", **settings, **more)

    def interrupt(sim):
        if sim.round == 2:
            raise Interrupted("test", signal.SIGINT)

    with pytest.raises(Interrupted):
        run(observer=interrupt)
    path = tmp_path / "run/checkpoint/identity.json"
    identity = json.loads(path.read_text())
    del identity[EXACT_SUMS]
    path.write_text(json.dumps(identity))
    with pytest.raises(fedsim.ConfigError, match=r"may have left lasting errors.*its model is in"):
        run(resume=True, allow_changes=True)


@pytest.mark.parametrize(
    ("change", "clock", "is_exact"),
    [
        ({}, "virtual", True),
        ({}, "wall", False),
        ({"compression": {"feedback": "none"}}, "virtual", False),
        ({"round": {"stragglers": "late"}}, "virtual", False),
        ({"strategy": {"_target_": "mine.Defence"}}, "virtual", False),
    ],
)
def test_an_earlier_server_has_exact_sums_with_error_feedback_and_without_rejections(change, clock, is_exact):
    config = {"strategy": {"_target_": "fedsim.strategies.scaffold.Scaffold"}, "compression": {"feedback": "error"}}
    assert (EXACT_SUMS in from_2(config | change, {"clock": clock, "settings": {}})[1]) == is_exact
