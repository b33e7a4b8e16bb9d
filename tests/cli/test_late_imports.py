"""What takes long to import waits until it is asked for: one fresh process, from the bare command line to a run."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

STAGES = """
import contextlib, json, sys
SLOW = ("torch", "matplotlib", "scipy", "pyarrow", "pandas", "ray", "flwr", "tensorboard")
loaded = {}

def look(stage):
    loaded[stage] = [name for name in SLOW if name in sys.modules]

import fedsim.cli.main
for command in (*fedsim.cli.main.COMMANDS, "superlink", "supernode"):
    with contextlib.suppress(SystemExit):
        fedsim.cli.main.main([command, "--help"])
for words in (["list"], ["list", "studies"], ["data"]):
    assert fedsim.cli.main.main(words) == 0
look("command line")
fedsim.simulate, fedsim.Classification
look("in python")
fedsim.cli.main.main(["run", "problem=quadratic", "clients=8", "cohort=2", "rounds=4", "strategy=fedbuff", "out=run"])
look("inline run")
import torch
from torch.utils.data import TensorDataset
from fedsim.data.partitions import Natural
from fedsim.strategies.fedavg import FedAvg
x, y = torch.randn(20, 3), torch.arange(20) % 2
data = fedsim.Dataset.from_clients([TensorDataset(x, y)] * 2, [TensorDataset(-x, y)] * 2)
problem = fedsim.Classification(data, partition=Natural())
fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=1), clients=2, cohort=2, out="sites")
look("run with sites")
print(json.dumps(loaded))
"""


@pytest.fixture(scope="module")
def loaded(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[str]]:
    """What has been imported after each stage."""
    folder = tmp_path_factory.mktemp("late")
    done = subprocess.run([sys.executable, "-c", STAGES], cwd=folder, capture_output=True, text=True, check=True)
    assert Path(folder / "run/manifest.json").exists()
    found: dict[str, list[str]] = json.loads(done.stdout.splitlines()[-1])
    return found


def test_help_and_lists_import_nothing_slow(loaded: dict[str, list[str]]) -> None:
    assert loaded["command line"] == []


@pytest.mark.parametrize("stage", ["in python", "inline run"])
def test_inline_never_imports_ray(loaded: dict[str, list[str]], stage: str) -> None:
    assert "ray" not in loaded[stage]
    assert "flwr" not in loaded[stage]


@pytest.mark.parametrize("stage", ["inline run", "run with sites"])
def test_a_run_is_written_without_pandas(loaded: dict[str, list[str]], stage: str) -> None:
    assert "pandas" not in loaded[stage]


def test_tensorboard_is_not_imported_unless_asked_for(loaded: dict[str, list[str]]) -> None:
    assert "tensorboard" not in loaded["inline run"]
    assert "pyarrow" in loaded["inline run"]  # so a look does see what is there
