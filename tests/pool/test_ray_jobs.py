"""Ray as it is deployed: jobs, a head without cores, nodes that an autoscaler starts, and machines outside."""

from __future__ import annotations

import json
import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from support.clusters import in_namespaces

import fedsim
from fedsim.cli.main import main
from fedsim.pool import InlinePool, nodes
from fedsim.pool.job import JOB_VARIABLE, job_address, planning_for_cluster
from fedsim.runs import load_all

WORK = {
    "job_method.py": """
import fedsim
class Step(fedsim.Synchronous):
    def aggregate(self, fed, replies):
        from job_rates import RATE
        return fed.model + RATE * fedsim.mean_update(replies, "samples")
""",
    "job_rates.py": "RATE = 0.7\n",
    "job_model.py": "from torch import nn\ndef make(): return nn.Sequential(nn.BatchNorm1d(1), nn.Linear(1, 2))\n",
    "step.yaml": "_target_: job_method.Step\n",
    "conf/model/made.yaml": "_target_: job_model.make\n",
    "rows.csv": "x,label\n" + "".join(f"{row % 7 / 4},{row % 7 > 3}\n" for row in range(60)),
    "study.yaml": "budget: {rounds: 2}\nseeds: [0]\nmethods: {Ours: {strategy: step}, Plain: {strategy: fedavg}}\n",
}
SETTINGS = "model=made data=table data.path=rows.csv data.label=label partition=iid clients=2 cohort=2 rounds=2"


@pytest.fixture
def work(tmp_path: Path) -> Path:
    for name, text in WORK.items():
        (tmp_path / "work" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "work" / name).write_text(text)
    return tmp_path / "work"


def test_an_address_in_the_environment_is_no_job(monkeypatch: pytest.MonkeyPatch, closed_address: str) -> None:
    monkeypatch.setenv("RAY_ADDRESS", closed_address)
    assert job_address() is None
    monkeypatch.setenv(JOB_VARIABLE, "{}")
    assert job_address() == closed_address


@pytest.fixture
def job_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (folder := tmp_path / "working_dir_files" / "copy").mkdir(parents=True)
    monkeypatch.chdir(folder)
    monkeypatch.setenv(JOB_VARIABLE, "{}")
    return folder


def test_a_run_in_a_job_says_where_it_trains(
    job_folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "lasting").mkdir()
    (job_folder / "link").symlink_to(tmp_path / "lasting")
    for out in (tmp_path / "lasting/one", "link/two"):
        assert main(["run", "problem=quadratic", "rounds=1", f"out={out}"]) == 0
        assert "add pool=ray to use the cluster" in capsys.readouterr().err


@pytest.mark.parametrize("out", [[], ["out=here"], ["out=."]])
@pytest.mark.parametrize("command", ["run", "run -m seed=0,1", "run -m hydra/launcher=basic", "compare ../study.yaml"])
def test_a_job_writes_nothing_to_its_working_folder(
    command: str, out: list[str], job_folder: Path, capsys: pytest.CaptureFixture[str], closed_address: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    monkeypatch.setenv("RAY_ADDRESS", closed_address)
    Path("../study.yaml").write_text("budget: {rounds: 1}\nseeds: [0]\nmethods: {Plain: {strategy: fedavg}}\n")
    assert main([*command.split(), "problem=quadratic", "rounds=1", *out]) == 2
    assert "which Ray deletes" in capsys.readouterr().err
    assert not list(job_folder.iterdir())


def test_nor_does_a_program_start_or_continue_a_run_there(job_folder: Path, tmp_path: Path) -> None:
    def run(rounds: int, **more: Any) -> None:
        keep, stop = fedsim.CheckpointSchedule(keep_final=True), fedsim.Stop(rounds=rounds)
        fedsim.simulate(fedsim.Asynchronous(), fedsim.Quadratic(), stop=stop, checkpoint=keep, **more)

    run(1, out=tmp_path / "lasting")
    (tmp_path / "lasting").rename("uploaded")
    for arguments in ({"out": "new"}, {"out": "uploaded", "resume": True}):
        with pytest.raises(fedsim.ConfigError, match="which Ray deletes"):
            run(2, **arguments)


def test_a_gpu_is_only_required_where_a_run_trains(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    with planning_for_cluster():
        pool = InlinePool(device="cuda")
    with pytest.raises(fedsim.ConfigError, match=r"^pool.device=cuda: torch finds no GPU here"):
        fedsim.simulate(fedsim.Asynchronous(), pool=pool)
    with pytest.raises(fedsim.ConfigError, match="torch finds no GPU here"):
        InlinePool(device="cuda")


def test_the_wait_for_a_node_is_shown_each_minute_and_ends(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock, node = SimpleNamespace(monotonic=lambda: now), {"Alive": True, "Resources": {"CPU": 4, "GPU": 1}}
    monkeypatch.setattr(nodes, "time", clock)
    others = [{"Alive": True, "Resources": {"CPU": 8}}, {"Alive": True, "Resources": {"GPU": 8}}]
    wait = nodes.NodeWait(SimpleNamespace(nodes=lambda: [node, *others]), gpus=1)
    for now, node["Alive"] in ((0, False), (30, False), (590, False), (595, True), (700, False), (1299, False)):  # noqa: B007
        assert wait.has_node() == node["Alive"]
    assert re.findall(r"node with 1 CPU and 1 GPU: (\d+) of at most 600 s", caplog.text) == ["0", "590", "0", "599"]
    now = 1300
    with pytest.raises(fedsim.ConfigError, match="had no node with 1 CPU and 1 GPU for 600 s"):
        wait.has_node()
    monkeypatch.setenv(nodes.WAIT_VARIABLE, "long")
    with pytest.raises(fedsim.ConfigError, match=r"^FEDSIM_WAIT_SECONDS=long: must be"):
        nodes.NodeWait(None, gpus=0)


@pytest.mark.xdist_group("ray")
def test_jobs_use_their_cluster_and_give_the_results_of_one_process(work: Path) -> None:
    pytest.importorskip("opencensus", reason="the job server needs ray[default]")
    folder = work.parent
    in_namespaces(
        f"""
        tasks = lambda: len(open("tasks.txt").readlines())
        start_cluster(CPU=1)
        output = submit("fedsim run pool=ray strategy=step {SETTINGS} out={folder}/run")
        assert "waiting for a Ray node with 1 CPU" in output, output
        submit("fedsim run -m strategy=step,fedavg {SETTINGS} out={folder}/sweep")
        assert tasks() == 2
        submit("fedsim compare study.yaml --trust {SETTINGS} out={folder}/study")
        assert tasks() == 4
        status, output = shell("cd work && fedsim run -m --jobs 1 strategy=step,fedavg {SETTINGS} out=../alone")
        assert status == 0 and tasks() == 4, output
        """,
        folder,
        job_server=True,
    )

    def hashes(name: str) -> set[tuple[str, str]]:
        return {(run.manifest["model_sha256"], run.manifest["events_sha256"]) for run in load_all([folder / name])}

    assert hashes("sweep") == hashes("study") == hashes("alone") > hashes("run") != set()
    assert json.loads((folder / "run/manifest.json").read_text())["pool"]["workers"]


@pytest.mark.xdist_group("ray")
def test_a_gpu_study_gets_a_node_and_a_process_for_each_run(work: Path) -> None:
    """The GPU is only declared, so each run fails on its node."""
    if torch.cuda.is_available():
        pytest.skip("needs a head without a GPU")
    (work / "study.yaml").write_text("budget: {rounds: 1}\nseeds: [0, 1]\nmethods: {Plain: {model: cnn}}\n")
    in_namespaces(
        """
        start_cluster(CPU=1, GPU=1)
        command = f"fedsim compare study.yaml pool.device=cuda --address {ADDRESS}"
        status, output = shell(command)
        assert "waiting for a Ray node with 1 CPU and 1 GPU" in output, output
        processes, gpus = zip(*map(str.split, open("tasks.txt")))
        assert len(set(processes)) == 2 and gpus == ("0", "0"), output

        command = f"fedsim run pool=ray pool.address={ADDRESS} pool.device=cuda pool.gpus_per_worker=2 out=never"
        status, output = shell(f"FEDSIM_WAIT_SECONDS=3 {command}")
        assert status == 2 and "had no node with 1 CPU and 2 GPU for 3 s" in output.splitlines()[-1], output
        assert not os.path.exists("never")
        """,
        work,
    )


@pytest.mark.xdist_group("ray")
def test_a_machine_that_is_no_node_gets_a_command_that_works(tmp_path: Path) -> None:
    in_namespaces(
        """
        import shlex
        start_cluster(CPU=1)

        def elsewhere(command):  # sees the ports of the cluster, but neither its sockets nor its processes
            command = f"mount -t tmpfs none $RAY_TMPDIR/ray && {command}"
            return shell(f"unshare -mpf --mount-proc sh -c {shlex.quote(command)}")

        run = f"fedsim run problem=quadratic rounds=2 pool=ray pool.address={ADDRESS}"
        status, output = elsewhere(run)
        assert status == 2 and len(output.splitlines()) == 1, output
        join = f"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=1 {output.split('`')[1]} {ports(21000)}"
        status, output = elsewhere(f"{join} --node-ip-address=127.0.0.2 && {run}")
        assert status == 0, output
        """,
        tmp_path,
    )


TALK = """
import os, time, warnings
import fedsim

class Talk(fedsim.LocalSGD):
    def finish(self, ctx, x):
        if "RAY_JOB_ID" in os.environ:
            print("printed by a worker")
            warnings.warn("warned by a worker")
        time.sleep(0.5)
        return super().finish(ctx, x)
"""


@pytest.mark.xdist_group("ray")
def test_a_private_ray_starts_under_uv_and_shows_the_output_of_clients(tmp_path: Path) -> None:
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "paper"\nversion = "0.1"\n')
    (tmp_path / "talk.py").write_text(TALK)
    (tmp_path / "conf/local").mkdir(parents=True)
    (tmp_path / "conf/local/talk.yaml").write_text("_target_: talk.Talk\n")
    with (tmp_path / "images.bin").open("wb") as file:
        file.truncate(600 * 2**20)  # more than Ray uploads
    in_namespaces(
        """
        os.environ.update(UV_PROJECT_ENVIRONMENT=sys.prefix, UV_NO_SYNC="1", UV_OFFLINE="1")
        settings = "problem=quadratic local=talk clients=2 cohort=2 rounds=6 pool=ray pool.workers=1"
        status, output = shell(f"uv run fedsim run {settings}")
        assert status == 0 and "printed by a worker" in output.splitlines(), output
        assert "UserWarning: warned by a worker" in output, output
        """,
        tmp_path,
    )
