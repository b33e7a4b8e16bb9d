"""The guide's line for Slurm finishes a study whose jobs are cancelled, with the results of an undisturbed one."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pandas as pd
import pytest
from support import manual
from support.slurm import Slurm, running_slurm, wait_until

from fedsim.cli.main import main

STUDY = """
settings: {data: digits, clients: 6, cohort: 3, model: logistic, local.steps: 5}
budget: {rounds: 300}
seeds: [0, 1]
methods:
  FedAvg: {strategy: fedavg, grid: {local.lr: [0.001, 0.1]}}
  FedBuff: {strategy: fedbuff, strategy.buffer_size: 2}
"""


def submit(slurm: Slurm, count: int) -> list[str]:
    """Submit the guide's line, cancel all but its first jobs, and return their names."""
    array = slurm.shell(manual.command_with("sbatch ", "docs/how-to/scale.md")).split()[-1]
    slurm.shell(f"scancel '{array}_[{count + 1}-99]'")
    return [f"{array}_{number + 1}" for number in range(count)]


def starts() -> int:
    """Return how often runs have started or resumed."""
    logs = Path("runs/study").glob("*/*/run.log")
    return sum(len(re.findall("run begins|run resumed", each.read_text())) for each in logs)


def cancel_during_a_run(slurm: Slurm, job: str, flags: str) -> None:
    wait_until(Path(f"slurm-{job}.out").exists, f"the start of {job}")
    before = starts()
    wait_until(lambda: starts() > before, f"a run of {job}")
    slurm.shell(f"scancel {flags} {job}")


def signal_a_job(slurm: Slurm, flags: str) -> str:
    """Return a job that has got a signal. It is submitted alone: scancel fails on an array with pending jobs."""
    (job,) = submit(slurm, 1)
    cancel_during_a_run(slurm, job, flags)
    wait_until(lambda: not slurm.shell("squeue -h"), f"the end of {job}")
    return job


def test_cancelled_jobs_give_the_table_of_an_undisturbed_study(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("TMPDIR", str(temporary := tmp_path_factory.mktemp("node")))
    Path("study.yaml").write_text(STUDY)
    with running_slurm(tmp_path_factory.mktemp("slurm")) as slurm:
        warned = signal_a_job(slurm, "--batch --signal=USR1")
        killed = signal_a_job(slurm, "--full --signal=ALRM")  # for KILL, Slurm would send SIGTERM first
        assert list(temporary.glob("fedsim-data-*"))
        cancelled, last, spare = submit(slurm, 3)
        cancel_during_a_run(slurm, cancelled, "")
        wait_until(lambda: not slurm.shell("squeue -h"), "the end of all jobs")
        states = slurm.shell(f"squeue -h -t all -j {last},{spare} -o %T").split()
    logs = {job: Path(f"slurm-{job}.out").read_text() for job in (warned, cancelled, killed, last, spare)}
    assert states == ["COMPLETED"] * 2, logs
    assert all("run the same command again" in logs[job] for job in (warned, cancelled)), logs
    assert not list(temporary.glob("fedsim-data-*"))

    assert main(["compare", "study.yaml", "out=undisturbed"]) == 0
    assert Path("runs/study/report.csv").read_text() == Path("undisturbed/report.csv").read_text()
    for stage in ("tuning", "final"):
        ours, expected = (
            pd.read_csv(f"{each}/{stage}/index.csv", index_col="member").drop(columns=["wall_seconds", "path"])
            for each in ("runs/study", "undisturbed")
        )
        pd.testing.assert_frame_equal(ours, expected, check_like=True, check_exact=True)
