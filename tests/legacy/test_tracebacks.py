"""A program that uses no old name has no frame of `legacy` in its tracebacks, and loads no table of old names."""

from __future__ import annotations

import importlib
import subprocess
import sys
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch

import fedsim
from fedsim.plots.curves import metric_against
from fedsim.strategies.afa import AfaCs
from fedsim.strategies.fedavg import FedAvg

LEGACY = str(Path(fedsim.__file__).with_name("legacy"))


def fail(*args: Any, **kwargs: Any) -> Any:
    raise ZeroDivisionError


class FailingHook(FedAvg):
    def on_reply(self, fed: Any, reply: Any) -> None:
        fail()


class WrongDispatch(fedsim.Strategy):
    def schedule(self, fed: Any) -> None:
        fed.dispatch([0], stepps=1)

    def on_reply(self, fed: Any, reply: Any) -> None:
        pass


class FailingModule(torch.nn.Linear):
    forward = fail


@dataclass
class FailingRule(fedsim.LocalSGD):
    def __post_init__(self) -> None:
        fail()


class OwnName(fedsim.Classification):
    @property
    def server_examples(self) -> Any:  # type: ignore[override]
        return fail()


def simulate(strategy: Any, problem: Any = None) -> None:
    fedsim.simulate(strategy, problem or fedsim.Quadratic(), stop=fedsim.Stop(rounds=1), clients=2, cohort=2)


def on_arrays(model: Any) -> Any:
    return fedsim.Classification((torch.rand(40, 3), torch.arange(40) % 2), model, fedsim.data.Iid())


MISTAKES: dict[str, Callable[[], Any]] = {
    "value in a constructor": lambda: fedsim.LocalSGD(lr=-1),
    "inherited constructor": lambda: AfaCs(nothing=1),
    "constructor of a user": FailingRule,
    "keyword of a strategy": lambda: FedAvg(nothing=1),
    "keyword of a watched class": lambda: fedsim.System(nothing=1),
    "keyword of a problem": lambda: fedsim.Classification(nothing=1),
    "keyword of a method": lambda: fedsim.LocalSGD().replace(nothing=1),
    "keyword of simulate": lambda: fedsim.simulate(FedAvg(), nothing=1),
    "keyword of dispatch": lambda: simulate(WrongDispatch()),
    "keyword of a subclass": lambda: type("Mine", (FedAvg,), {}, nothing=1),
    "arguments of Run": fedsim.Run,
    "arguments of a figure": metric_against,
    "missing run": lambda: fedsim.load("nothing"),
    "hook": lambda: simulate(FailingHook()),
    "module": lambda: simulate(FedAvg(), on_arrays(FailingModule(3, 2))),
    "property with a name of ours": lambda: OwnName().server_examples,
    "attribute of fedsim": lambda: fedsim.nothing,
    "attribute of a package": lambda: fedsim.data.nothing,
    "attribute of a module": lambda: importlib.import_module("fedsim.core.checks").nothing,
    "attribute of a round": lambda: fedsim.Round().nothing,
    "missing name": lambda: exec("from fedsim.strategy import nothing"),
    "missing module": lambda: importlib.import_module("fedsim.nothing"),
}


def printed(action: Callable[[], Any]) -> str:
    with pytest.raises(Exception) as caught:  # noqa: PT011
        action()
    return "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("name", MISTAKES)
def test_an_error_has_no_frame_of_legacy(name: str) -> None:
    text = printed(MISTAKES[name])
    assert __file__ in text
    assert LEGACY not in text


def test_the_frames_on_both_sides_of_a_wrapper_are_kept() -> None:
    text = printed(MISTAKES["hook"])
    assert all(f"in {name}\n" in text for name in ("<lambda>", "simulate", "on_reply", "fail"))


def test_a_failing_import_within_fedsim(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "broken.py").write_text("import a_missing_package\n")
    monkeypatch.setattr(fedsim.data, "__path__", [*fedsim.data.__path__, str(tmp_path)])
    text = printed(lambda: importlib.import_module("fedsim.data.broken"))
    assert "broken.py" in text
    assert LEGACY not in text


def test_a_run_of_a_newer_format(tmp_path: Path) -> None:
    (tmp_path / "manifest.json").write_text('{"format": 99}')
    (tmp_path / "config.yaml").write_text("{}")
    text = printed(lambda: fedsim.load(tmp_path))
    assert "upgrade fedsim" in text
    assert LEGACY not in text


def test_the_command_line(tmp_path: Path) -> None:
    code = "from fedsim.strategies.fedavg import FedAvg\nclass Mine(FedAvg):\n    def aggregate(self, *_): 1 / 0\n"
    (tmp_path / "mine.py").write_text(code)
    command = [sys.executable, "-m", "fedsim", "run", "problem=quadratic", "strategy._target_=mine.Mine", "rounds=1"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    text = done.stderr + "".join(each.read_text() for each in tmp_path.rglob("run.log"))
    assert "Traceback" in text
    assert "mine.py" in text
    assert LEGACY not in text


def test_the_tables_of_old_names_are_loaded_on_first_use(tmp_path: Path) -> None:
    code = """
import sys, fedsim.simulation.engine
class Mine(fedsim.Strategy): pass
assert not {"fedsim.legacy.names", "fedsim.legacy.lookup", "fedsim.legacy.choices"} & sys.modules.keys()
from fedsim.strategies.fedavg import FedAvg
fedsim.simulate(FedAvg(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=1), out="run")
assert not [each for each in sys.modules if each.startswith(("fedsim.legacy.old_", "fedsim.legacy.lookup"))]
assert fedsim.flag is fedsim.check_bool
"""
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)
