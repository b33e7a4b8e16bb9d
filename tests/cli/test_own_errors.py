"""An exception in the user's code is reported with its lines, wherever the code runs."""

from __future__ import annotations

import io
import pickle
import re
import shlex
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console
from support.nodes import returned_by_a_node

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.command_line import compose_command
from fedsim.core.errors import user_traceback
from fedsim.runs.monitoring.progress import LiveProgress

CODE = """import fedsim
from fedsim.strategies.fedavg import FedAvg
def helper(x):
    return x + x[:, :3]
class Steps(fedsim.LocalSGD):
    def direction(self, ctx, x, batch):
        return helper(x)
class Slip(FedAvg):
    def __init__(self, local=None, early=0):
        self.early = fedsim.check_number("early", early, minimum=0)
        super().__init__(Steps.wrapping(local))
        early and helper(None)
"""
WORDS = ["strategy=slip", "problem=quadratic", "clients=4", "cohort=2", "rounds=2", "out=out"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    Path("slip.py").write_text(CODE)
    Path("slip.yaml").write_text("_target_: slip.Slip\n")
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("slip", None)


def lines_in(text: str) -> list[int]:
    return [int(each) for each in re.findall(r'slip.py"?, line (\d+)', text)]


def test_a_run_shows_only_her_frames(capsys: Any) -> None:
    assert main(["run", *WORDS]) == 1
    said = capsys.readouterr().err
    assert lines_in(said) == lines_in(Path("out/run.log").read_text()) == [7, 4]
    assert said.count("File ") == 2
    assert "return x + x[:, :3]" in said


def test_an_error_before_the_run_names_her_lines(capsys: Any) -> None:
    assert main(["run", *WORDS, "strategy.early=1"]) == 2
    assert capsys.readouterr().err.endswith("(in your code: slip.py line 12, slip.py line 4)\n")


def test_a_setting_that_her_class_rejects_names_no_line(capsys: Any) -> None:
    assert main(["run", *WORDS, "strategy.early=-1"]) == 2
    assert "slip.py" not in capsys.readouterr().err


def test_a_dropped_task_names_her_line() -> None:
    main(["run", *WORDS, "faults.on_error=drop"])
    assert "slip.py, line 4, in helper: a task is lost" in Path("out/run.log").read_text()


@pytest.mark.usefixtures("cluster", "no_task_is_short")
def test_a_ray_worker_sends_her_frames(capsys: Any) -> None:
    assert main(["run", *WORDS, "pool=ray", "pool.workers=1"]) == 1
    assert lines_in(capsys.readouterr().err) == lines_in(Path("out/run.log").read_text()) == [7, 4]


def test_frames_survive_pickling() -> None:
    with pytest.raises(fedsim.SimulationError) as caught:
        fedsim.simulate(import_module("slip").Slip(), fedsim.Quadratic(), clients=2)
    assert lines_in(user_traceback(pickle.loads(pickle.dumps(caught.value)))) == [7, 4]


def test_a_run_on_a_cluster_returns_her_frames(capsys: Any) -> None:
    assert not returned_by_a_node(Path("member"), *compose_command(WORDS, ""))
    assert lines_in(capsys.readouterr().err) == [7, 4]


def test_a_failed_member_prints_a_command_that_repeats_it(capsys: Any) -> None:
    assert main(["run", "-m", "strategy=slip,fedbuff", "strategy.buffer_size=2", *WORDS[1:], "seed=3", "-j", "1"]) == 1
    said = capsys.readouterr().err
    (command,) = re.findall("to repeat it alone: fedsim (.*)", said)
    assert main(shlex.split(command)) == 1
    assert lines_in(said) == lines_in(capsys.readouterr().err) == [7, 4]
    assert fedsim.load("runs")[0].manifest["config_sha256"] == fedsim.load("out/slip").manifest["config_sha256"]


def test_a_class_of_a_study_is_repeated_in_this_process(capsys: Any) -> None:
    kind = import_module("slip").Slip
    study = {"methods": {"Mine": {"strategy": kind}}, "budget": {"rounds": 1}, "seeds": [0]}
    with pytest.raises(fedsim.FedsimError, match="all have failed"):
        fedsim.compare(study, *WORDS[1:4], out="study", jobs=1)
    (call,) = re.findall("to repeat it alone: (.*)", capsys.readouterr().err)
    with pytest.raises(fedsim.SimulationError, match="Steps raised RuntimeError"):
        eval(call, {"fedsim": fedsim, "Slip": kind})


def test_the_debugger_stops_in_her_frame_and_quits_at_once(capsys: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("slip.py").write_text(CODE.replace("    return x + x[:, :3]", "    breakpoint()\n    return x"))
    monkeypatch.setattr(sys, "stdin", io.StringIO("quit\ny\n"))
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    with LiveProgress("run", Console(file=io.StringIO(), force_terminal=True)):
        assert main(["run", *WORDS]) == 130
    assert capsys.readouterr().out.count(")helper()") == 1
    assert sys.breakpointhook is sys.__breakpointhook__


@pytest.mark.parametrize(("result", "named"), [("None", "NoneType"), ("x[:, :3]", "[1, 3]")])
def test_a_wrong_result_names_her_method(result: str, named: str, capsys: Any) -> None:
    Path("slip.py").write_text(CODE.replace("x + x[:, :3]", result))
    assert main(["run", *WORDS]) == 1
    assert re.search(rf"direction\(\) must return a tensor like x, .* got {re.escape(named)}", capsys.readouterr().err)


def test_an_installed_rule_shows_its_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("site-packages").mkdir()
    Path("slip.py").rename("site-packages/slip.py")
    monkeypatch.syspath_prepend(Path("site-packages").resolve())
    with pytest.raises(fedsim.SimulationError) as caught:
        fedsim.simulate(import_module("slip").Slip(), fedsim.Quadratic(), clients=2)
    for error in (caught.value, pickle.loads(pickle.dumps(caught.value))):
        assert lines_in(user_traceback(error)) == [7, 4]


def test_a_missing_upload_names_the_others() -> None:
    server = "    def aggregate(self, fed, replies):\n        return replies[0]['detla']\n"
    Path("slip.py").write_text(CODE.replace("x + x[:, :3]", "x") + server)
    with pytest.raises(KeyError, match="did you mean 'delta'"):
        main(["run", *WORDS])


@pytest.mark.parametrize(("name", "warnings"), [("drift", 0), ("drifts", 1), ("own", 0)])
def test_a_state_that_no_client_has_is_named_once(name: str, warnings: int) -> None:
    server = f"    def metrics(self, fed):\n        return {{'count': len(fed.client_states('{name}'))}}\n"
    Path("slip.py").write_text(CODE.replace("return helper(x)", "ctx.state['drift'] = x + 0; return x") + server)
    assert main(["run", *WORDS]) == 0
    log = Path("out/run.log").read_text()
    assert log.count("fed.client_states") == log.count("did you mean 'drift'") == warnings
