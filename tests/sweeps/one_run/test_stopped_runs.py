"""A run that is stopped from outside has not failed, in sweeps and studies, with any launcher."""

from __future__ import annotations

import csv
import json
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support import hashes

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError, FedsimError, Interrupted
from fedsim.runs.loading import IDENTITY_FILE
from fedsim.strategies.fedavg import FedAvg

DISTURBED = """
import errno, os, signal, time
from pathlib import Path
from fedsim.strategies.fedavg import FedAvg

def warn_and_wait(command):
    received = []
    handler = signal.signal(signal.SIGTERM, lambda *arguments: received.append(handler(*arguments)))
    os.kill(command, signal.SIGUSR1)
    for _ in range(3000):
        time.sleep(0 if received else 0.01)

class Disturbed(FedAvg):
    '''In round 2 of the rate 0.1, each line of the file `events` happens once.'''

    def aggregate(self, fed, replies):
        rate = self.jobs["train"].lr
        with open("rounds", "a") as file:
            print(rate, fed.round, file=file)
        if rate == 0.1 and fed.round == 2 and (events := Path("events").read_text().splitlines()):
            Path("events").write_text("\\n".join(events[1:]))
            exec(events[0])
        if rate > 1:
            raise ValueError(f"rate {rate}")
        return super().aggregate(fed, replies)
"""
FULL_DISK = "raise OSError(errno.ENOSPC, 'No space left on device')"
KILL, TERMINATE = (f"signal.raise_signal(signal.{name})" for name in ("SIGKILL", "SIGTERM"))
HERE, SUBMITIT = "hydra/launcher=basic", "hydra/launcher=submitit_local"
SETTINGS = {"problem": "quadratic", "clients": 4, "cohort": 2}
SWEEP = [*(f"{key}={value}" for key, value in SETTINGS.items()), "rounds=4", "strategy=disturbed", "out=sweep"]
RATES = "local.lr=0.1,0.001"
METHODS = {name: {"strategy": name, "grid": {"local.lr": [0.001, 0.1]}} for name in ("fedavg", "disturbed")}
STUDY = {"settings": SETTINGS, "budget": {"rounds": 4}, "seeds": [0], "methods": METHODS}


@pytest.fixture(autouse=True)
def own_strategy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("disturbed.py").write_text(DISTURBED)
    Path("disturbed.yaml").write_text("_target_: disturbed.Disturbed\n")
    happen()
    yield
    sys.modules.pop("disturbed", None)


def happen(*events: str) -> None:
    Path("events").write_text("\n".join(events))


def rounds() -> list[str]:
    return Path("rounds").read_text().splitlines()


def statuses() -> dict[str, str]:
    with open("sweep/index.csv") as file:
        return {row["local.lr"]: row["status"] for row in csv.DictReader(file)}


def move_to_another_processor(pattern: str, **more: str) -> Path:
    (file,) = Path().glob(f"{pattern}/{IDENTITY_FILE}")
    file.write_text(json.dumps(json.loads(file.read_text()) | {"instruction_set": "OTHER", **more}))
    return file.parents[1]


def test_a_full_disk_stops_a_sweep_without_a_failure(capsys: pytest.CaptureFixture[str]) -> None:
    happen(FULL_DISK)
    with pytest.raises(FedsimError, match=r"stopped \(No space left on device\).*same command again with out=sweep"):
        fedsim.sweep(*SWEEP, "local.lr=0.1", HERE)
    assert "repeat it alone" not in capsys.readouterr().err


@pytest.mark.parametrize("launcher", [HERE, "hydra/launcher=fedsim"])
def test_a_study_makes_no_choice_until_its_stopped_run_is_complete(launcher: str) -> None:
    happen(FULL_DISK)
    study = STUDY | {"methods": {"disturbed": METHODS["disturbed"]}}
    with pytest.raises(FedsimError, match=r"same command again with out=study \("):
        fedsim.compare(study, launcher, out="study")
    assert not {"final", "report.md"} & set(os.listdir("study"))
    result = fedsim.compare(study, launcher, out="study")
    assert (result.chosen, result.failed) == ({"disturbed": {"local.lr": 0.1}}, [])


@pytest.mark.parametrize(("events", "status"), [([TERMINATE], "complete"), ([KILL] * 3, "failed")])
def test_a_killed_run_is_tried_once_more_alone(events: list[str], status: str) -> None:
    happen(*events)
    fedsim.sweep(*SWEEP, "local.lr=0.1,0.01,0.001", jobs=2)
    assert statuses() == {"0.1": status, "0.01": "complete", "0.001": "complete"}
    assert rounds().count("0.1 2") == min(len(events), 2)
    assert [each.split()[0] for each in rounds()[-2:]] == ["0.1", "0.1"]


def test_a_sweep_saves_its_runs_before_the_programs_handler_and_then_goes_on() -> None:
    happen(f"warn_and_wait({os.getpid()})")
    saved = []
    before = signal.signal(signal.SIGUSR1, lambda *_: saved.extend(Path("sweep").glob("*/checkpoint/checkpoint-*")))
    try:
        (run,) = fedsim.sweep(*SWEEP, "local.lr=0.1")
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert saved
    assert len(rounds()) == len(set(rounds()))
    assert hashes(run) == hashes(fedsim.sweep(*SWEEP[:-1], "local.lr=0.1", HERE, out="whole")[0])


def test_another_processor_makes_the_waiting_runs_of_a_sweep(capsys: pytest.CaptureFixture[str]) -> None:
    happen(TERMINATE)
    assert main(["run", "-m", *SWEEP, RATES, HERE]) == 128 + signal.SIGTERM
    stopped = move_to_another_processor("sweep/*")
    assert main(["run", "-m", *SWEEP, RATES]) == 1
    assert statuses() == {"0.1": "stopped", "0.001": "complete"}
    last = capsys.readouterr().err.splitlines()[-1]
    assert all(each in last for each in (str(stopped), "--constraint", "delete"))
    move_to_another_processor("sweep/*", python="2.7")
    with pytest.raises(ConfigError, match="--allow-changes"):
        fedsim.sweep(*SWEEP, RATES)


@pytest.mark.parametrize("prune", [False, True])
def test_another_processor_completes_the_other_methods_of_a_study(prune: bool) -> None:
    happen(TERMINATE)
    methods = {name: METHODS[name] | {"grid": {"local.lr": [0.1, 0.01, 0.001]}} for name in ("disturbed", "fedavg")}
    study = STUDY | {"methods": methods, "budget": {"rounds": 16}, "tuning": {"prune": prune}}
    with pytest.raises(Interrupted):
        fedsim.compare(study, HERE, out="study")
    stopped = move_to_another_processor("study/tuning/*")
    with pytest.raises(FedsimError, match=r"out=study \(.*--constraint"):
        fedsim.compare(study, HERE, out="study")
    assert [each.parent.name.split("_")[0] for each in Path("study/final").glob("*/manifest.json")] == ["fedavg"]
    assert not Path("study/report.md").exists()
    shutil.rmtree(stopped)
    assert fedsim.compare(study, HERE, out="study").chosen == {name: {"local.lr": 0.1} for name in methods}


@pytest.mark.parametrize("launcher", [HERE, SUBMITIT])
def test_a_launcher_shows_an_error_once_with_the_users_line(launcher: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "-m", *SWEEP, "local.lr=2,3", launcher]) == 1
    error = capsys.readouterr().err
    assert error.count('raise ValueError(f"rate {rate}")') == 1
    assert "2 runs failed with the error of lr2" in error


def test_a_single_run_in_this_process_raises_its_error_for_the_debugger() -> None:
    with pytest.raises(ValueError, match="rate 2"):
        fedsim.sweep(*SWEEP, "local.lr=2", HERE)


def test_a_killed_job_is_repeated_and_a_cancelled_one_is_one_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("submitit.Job._results_timeout_s", 1)  # it waits 15 s for the result of a lost job
    happen(KILL, "signal.raise_signal(signal.SIGINT)")  # as submitit cancels a local job
    assert main(["run", "-m", *SWEEP, "local.lr=0.1", SUBMITIT]) == 1
    error = capsys.readouterr().err
    assert "tried once more" in error
    assert "stopped (a signal to the job); to continue, run the same command again" in error.splitlines()[-1]
    assert "Traceback" not in error


@pytest.fixture
def submitit_handler(signals: None) -> Any:
    """Handle SIGTERM as a job of submitit does."""
    from submitit.core.job_environment import SignalHandler

    handler = SignalHandler(None, None, None).bypass
    signal.signal(signal.SIGTERM, handler)
    return handler


def test_sigterm_saves_the_run_of_a_submitit_job_which_goes_on(submitit_handler: Any) -> None:
    saved = {}

    def preempt(sim: Any) -> None:
        if sim.round == 2 and 2 not in saved:
            signal.raise_signal(signal.SIGTERM)
        saved[sim.round] = any(Path("run").glob("checkpoint/checkpoint-*"))

    run = fedsim.simulate(FedAvg(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=4), out="run", observer=preempt)
    assert (saved[1], saved[3], run.finished) == (False, True, True)
    assert signal.getsignal(signal.SIGTERM) == submitit_handler


@pytest.mark.usefixtures("submitit_handler")
def test_sigterm_stops_a_sweep_with_any_other_handler_than_submitits() -> None:
    happen(TERMINATE, TERMINATE)
    assert main(["run", "-m", *SWEEP, "local.lr=0.1", HERE]) == 0
    signal.signal(signal.SIGTERM, lambda *_: None)
    assert main(["run", "-m", *SWEEP, "local.lr=0.1", HERE, "overwrite=true"]) == 128 + signal.SIGTERM


@pytest.mark.parametrize("pool", [[], ["pool=ray", "pool.workers=1"]], ids=["inline", "ray"])
def test_a_preempted_job_is_requeued_and_repeats_no_round(pool: list[str]) -> None:
    processes = "(psutil.Process(), *psutil.Process().children(recursive=True))"
    happen(f"import psutil; [each.terminate() for each in {processes}]")
    last = "        return super()"
    requeue = "        if fed.round == 3 and 'SUBMITIT_FOLDER' in os.environ: signal.raise_signal(signal.SIGUSR2)\n"
    Path("disturbed.py").write_text(DISTURBED.replace(last, requeue + last))
    (run,) = fedsim.sweep(*SWEEP, "local.lr=0.1", SUBMITIT, *pool)
    assert "run resumed" in (run.path / "run.log").read_text()
    assert len(rounds()) == 4
    assert hashes(run) == hashes(fedsim.sweep(*SWEEP[:-1], "local.lr=0.1", HERE, out="whole")[0])


@pytest.fixture
def submitted(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The numbers of the jobs that submitit gets. They run in this process."""
    from submitit import DebugJob

    numbers = []

    def submit(executor: Any, calls: list[Any]) -> list[Any]:
        numbers.extend(each.args[2] for each in calls)
        return [DebugJob(executor.folder, each) for each in calls]

    monkeypatch.setattr("submitit.LocalExecutor._internal_process_submissions", submit)
    monkeypatch.setattr("hydra.core.singleton.Singleton.set_state", lambda _: None)  # it imports all plugins anew
    return numbers


def test_only_incomplete_runs_get_jobs_and_keep_their_numbers(submitted: list[int]) -> None:
    words = [*SWEEP, "seed=${hydra:job.num}"]
    happen(FULL_DISK)
    with pytest.raises(FedsimError, match="stopped"):
        fedsim.sweep(*words, RATES, HERE)
    runs = fedsim.sweep(*words, f"{RATES},0.01", SUBMITIT)
    assert submitted == [0, 2]
    assert {run.path.name: run.config["seed"] for run in runs} == {"lr0.1": 0, "lr0.001": 1, "lr0.01": 2}


@pytest.mark.parametrize(("change", "jobs"), [("rounds=4", []), ("rounds=6", [0, 1]), ("overwrite=true", [0, 1])])
def test_a_complete_run_gets_a_job_if_it_has_work_left(change: str, jobs: list[int], submitted: list[int]) -> None:
    words = [*SWEEP, RATES, "checkpoint.keep_final=true"]
    fedsim.sweep(*words, HERE)
    assert len(fedsim.sweep(*words, change, SUBMITIT)) == 2
    assert submitted == jobs


@pytest.mark.parametrize("prune", [False, True])
def test_a_repeated_study_submits_nothing(prune: bool, submitted: list[int]) -> None:
    methods = {"fedavg": {"strategy": "fedavg", "grid": {"local.lr": [0.1, 0.01, 0.001]}}}
    study = STUDY | {"methods": methods, "budget": {"rounds": 16}, "tuning": {"prune": prune}}
    first = fedsim.compare(study, HERE, out="study")
    assert fedsim.compare(study, SUBMITIT, out="study").chosen == first.chosen
    assert submitted == []


def test_a_repeated_search_takes_its_scores_from_the_stored_runs(submitted: list[int]) -> None:
    words = [*SWEEP, "hydra/sweeper=optuna", "hydra.sweeper.n_trials=2", "local.lr=interval(0.01,0.09)"]
    results = Path("sweep/optimization_results.yaml")
    fedsim.sweep(*words, HERE)
    first = results.read_text()
    fedsim.sweep(*words, SUBMITIT)
    assert (submitted, results.read_text()) == ([], first)


@pytest.mark.parametrize("launcher", ["hydra/launcher=fedsim", "+hydra.job.env_set.A=b", SUBMITIT])
def test_a_retry_continues_the_run_that_has_overwritten_the_old_one(launcher: str) -> None:
    (old,) = fedsim.sweep(*SWEEP, "local.lr=0.1", HERE)
    Path("rounds").unlink()
    happen(KILL)
    (new,) = fedsim.sweep(*SWEEP, "local.lr=0.1", "checkpoint.events=1", "overwrite=true", launcher)
    assert [each.split()[1] for each in rounds()] == ["1", "2", "2", "3", "4"]
    assert hashes(new) == hashes(old)
