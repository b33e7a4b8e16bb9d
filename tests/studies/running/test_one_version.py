"""A row of a study comes from one version of the user's code and data, also on a cluster."""

from __future__ import annotations

import hashlib
import json
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml
from support.nodes import returned_by_a_node

import fedsim
from fedsim.configuration.assemble import Assembly
from fedsim.runs import is_complete, load_all
from fedsim.studies import StudyResult
from fedsim.studies.definition.file import read_study
from fedsim.studies.planning.plan import Plan, PlannedRun
from fedsim.studies.running.launch import Launch, folders_of
from fedsim.sweeps.on_ray.cluster_run import ClusterRun
from fedsim.sweeps.on_ray.node_run import Command, execute, read_files
from fedsim.sweeps.on_ray.shared_folder import offering
from fedsim.sweeps.one_run.inputs import Inputs
from fedsim.sweeps.one_run.members import MemberRunner

METHOD = """
import fedsim
class Step(fedsim.Synchronous):
    def aggregate(self, fed, replies):
        from edited_parts.rates import RATE
        return fed.model + 0.5 * RATE * fedsim.mean_update(replies, "samples")
"""
FILES = {
    "edited_method.py": METHOD,
    "edited_parts/rates.py": "RATE = 0.5\n",
    "edited_model.py": "from torch import nn\ndef make(): return nn.Sequential(nn.Dropout(0.5), nn.Linear(1, 2))\n",
    "edited_loss.py": "def loss(out, y): return -0.5 * out.log_softmax(1).gather(1, y[:, None])[:, 0]\n",
    "step.yaml": "_target_: edited_method.Step\n",
    "conf/model/made.yaml": "_target_: edited_model.make\n",
    "rows.csv": "x,label\n" + "".join(f"{row % 7 / 4},{row % 7 > 3}\n" for row in range(60)),
}  # fmt: skip
TABLE = {"data": "table", "data.path": "rows.csv", "data.label": "label", "partition": "iid", "clients": 2, "cohort": 2}
OWN = {"strategy": "step", "model": "made", "problem.loss": {"_target_": "edited_loss.loss"}}


def forget_modules() -> None:
    for name in [name for name in sys.modules if name.startswith("edited_")]:
        del sys.modules[name]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The user's files. Runs are made in this process, and no figures are drawn."""

    def launch(self: Launch, runs: Sequence[PlannedRun], folder: Path, columns: Sequence[str]) -> None:
        for run, path in zip(runs, folders_of(runs, folder).values(), strict=True):
            if not is_complete(path):
                forget_modules()
                Assembly({**run.config, "out": str(path)}, run.choices).run()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr(Launch, "__call__", launch)
    monkeypatch.setattr(StudyResult, "write", lambda *_: None)
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    yield
    forget_modules()


def study(**methods: Any) -> dict[str, Any]:
    return {"settings": TABLE, "budget": {"rounds": 1}, "seeds": [0], "methods": methods or {"Ours": OWN}}


def edit(name: str) -> str:
    """Change a number in a file, and return the new hash."""
    Path(name).write_text(Path(name).read_text().replace("0.5", "0.25"))
    forget_modules()
    return hashlib.sha256(Path(name).read_bytes()).hexdigest()


def test_runs_are_made_again_after_an_edit(capsys: pytest.CaptureFixture[str]) -> None:
    both = study(Ours=OWN, Plain={})
    before = fedsim.compare(both, out="out").groups
    names = [name for name in FILES if name.endswith(".py")]
    hashes = {name: edit(name) for name in names}
    after = fedsim.compare(both, out="out")
    (ours,), (kept,) = after.groups["Ours"], load_all(["out/.outdated"])
    assert ours.manifest["own_code"] == hashes
    assert ours.manifest["model_sha256"] != kept.manifest["model_sha256"]
    assert kept.manifest == before["Ours"][0].manifest
    assert after.groups["Plain"][0].manifest == before["Plain"][0].manifest
    assert f"1 run used another version of {', '.join(sorted(names))}; moved to" in capsys.readouterr().err
    assert not [line for line in after.report.warnings if "version" in line or "code" in line]
    assert len(load_all(["out"])) == 2


def test_with_allow_changes_they_are_kept_and_the_report_says_so() -> None:
    (first,) = fedsim.compare(study(), out="out").groups["Ours"]
    edit("edited_loss.py")
    result = fedsim.compare(study(), "seed=0,1", "strategy=fedbuff", out="out", allow_changes=True)
    assert result.groups["Ours"][0].manifest == first.manifest
    assert "1 run used another version of edited_loss.py" in result.report.text("markdown")
    assert "strategy=fedbuff: has no effect" in result.report.text("markdown")


def test_runs_of_another_fedsim_are_kept_with_a_warning() -> None:
    (first,) = fedsim.compare(study(), out="out").groups["Ours"]
    older = {key: value for key, value in first.manifest.items() if key != "own_code"}
    older |= {"fedsim": "0.1.0", "code_sha256": "0" * 64}
    (first.path / "manifest.json").write_text(json.dumps(older))
    edit("edited_loss.py")
    result = fedsim.compare(study(), out="out")
    assert result.groups["Ours"][0].manifest == older
    assert "runs are from an earlier release" in result.report.text("csv")


@pytest.mark.parametrize(("name", "named"), [("edited_parts/rates.py", "rates.py"), ("rows.csv", "the data")])
def test_a_run_from_a_node_with_other_files_is_rejected(name: str, named: str) -> None:
    plan = Plan(read_study(study(), {}), [], trust=True, rerun=True)
    (planned,) = plan.runs(plan.study.methods[0], {}, [0])
    assert returned_by_a_node(Path("run"), planned.config, planned.choices)
    job = ClusterRun(Path("run"), planned.config, planned.choices).job(Inputs(), with_files=False)
    before = read_files(Path("run"))
    edit(name)
    with offering(Path()) as lock:
        ended = execute(Command(MemberRunner(), lock), job, shares_folder=True)
    assert f"{named}; copy yours to all nodes" in ended.failure.message
    assert read_files(Path("run")) == before


HEAD_IS_KILLED = """
import os, pathlib, sys, threading, time
from ray.cluster_utils import Cluster
from fedsim.cli.main import main
from fedsim.pool.connection import without_dashboard
from fedsim.sweeps.on_ray import cluster

with without_dashboard():
    ray = Cluster(initialize_head=True, head_node_args={"num_cpus": 1, "include_dashboard": False})

def kill():
    while not pathlib.Path("began").exists():
        time.sleep(0.1)
    ray.head_node.kill_gcs_server()

threading.Thread(target=kill, daemon=True).start()
cluster.CHECK_SECONDS = 0.2
os.environ["RAY_ADDRESS"] = ray.address
status = main(["compare", "study.yaml", "seed=3", "--trust", "--address", "auto"])
ray.shutdown()
sys.exit(status)
"""


@pytest.mark.xdist_group("ray")
def test_a_study_ends_with_its_command_if_the_head_is_gone() -> None:
    Path("edited_parts/rates.py").write_text("import time\nopen('began', 'w').close()\ntime.sleep(1000)\n")
    Path("study.yaml").write_text(yaml.safe_dump(study()))
    done = subprocess.run(
        [sys.executable, "-c", HEAD_IS_KILLED], capture_output=True, text=True, check=False, timeout=600
    )
    assert done.returncode == 1, done.stderr
    command = shlex.split(done.stderr.partition("continue with: ")[2].splitlines()[0])
    assert command == ["fedsim", "compare", "study.yaml", "seed=3", "--out=runs/study", "--address=auto", "--trust"]
