"""All commands see the same edits since a run was stored. They differ only in what they do about them."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
from support.stored_runs import stopped_command

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.compose import compose_run
from fedsim.core.messages.repeats import shown_texts
from fedsim.studies import StudyResult
from fedsim.sweeps.on_ray import node_run
from fedsim.sweeps.on_ray.cluster_run import ClusterRun
from fedsim.sweeps.one_run.inputs import Inputs

FILES = {
    "ours.yaml": "_target_: crossed_method.Ours",
    "crossed_method.py": """
import importlib
import os
import fedsim
import crossed_config

class Ours(fedsim.Synchronous):
    def aggregate(self, fed, replies):
        factor = 1.0 * crossed_config.RATE * crossed_config.FLAGS["factor"]
        if os.path.exists("crossed_late.py"):
            factor *= importlib.import_module("crossed_" + "late").FACTOR
        return fed.model + factor * fedsim.mean_update(replies, "samples")
""",
    "crossed_config.py": "import json, pathlib\nRATE = 1.0\nFLAGS = json.loads(pathlib.Path('flags.json').read_text())",
    "crossed_late.py": "FACTOR = 0.9",
    "flags.json": '{"factor": 1.0, "password": "secret"}',
    "split.json": "[[0, 1], [2, 3, 4, 5]]",
}
SETTINGS = {
    "strategy": "ours", "data": "npz", "data.path": "data.npz", "model": "logistic", "partition": "file",
    "partition.path": "split.json", "problem.validation": 0, "clients": 2, "cohort": 2, "local.steps": 1,
}  # fmt: skip
WORDS = [*(f"{key}={value}" for key, value in SETTINGS.items()), "rounds=4"]
HERE = "hydra/launcher=basic"


def write_data(power):
    x, y = (np.arange(12.0).reshape(6, 2) / 12) ** power, np.arange(6) % 2
    np.savez("data.npz", x_train=x, y_train=y, x_test=x, y_test=y)


def replace(name, old, new):
    text = Path(name).read_text()
    assert old in text
    Path(name).write_text(text.replace(old, new))


def made_with(**entries):
    for path in Path().rglob("*.json"):
        if path.name in ("manifest.json", "identity.json"):
            path.write_text(json.dumps(json.loads(path.read_text()) | entries))


def as_new_process():
    shown_texts().clear()
    for name in [name for name in sys.modules if name.startswith("crossed_")]:
        del sys.modules[name]


def study():
    content = {"settings": SETTINGS, "budget": {"rounds": 4}, "seeds": [0], "methods": {"Ours": {}}}
    try:
        return len(fedsim.compare(content, HERE, out="study").failed)
    except fedsim.ConfigError as error:
        print(error, file=sys.stderr)
        return 2


def returned_by_a_node():
    """The stored run stands for one of a node that lacks the edit. It is checked before its start and after its end."""
    run, inputs = ClusterRun(Path("returned"), *compose_run(WORDS, Path.cwd())), Inputs()
    ended = node_run.Ended(files=node_run.read_files(Path("complete/run")))
    try:
        node_run._compare(run.job(inputs, False), fedsim.load("complete/run").manifest)
    except fedsim.ConfigError as error:
        print(error, file=sys.stderr)
        return 2
    return 2 if run.receive(ended, inputs) else 0


COMMANDS = {
    "resume": lambda: main(["resume", "stopped/run", "--trust"]),
    "stopped run": lambda: main(["run", *WORDS, "out=stopped/run"]),
    "stopped sweep": lambda: main(["run", "-m", *WORDS, HERE, "out=stopped"]),
    "run": lambda: main(["run", *WORDS, "out=complete/run"]),
    "sweep": lambda: main(["run", "-m", *WORDS, "out=complete"]),
    "redo": lambda: main(["run", "-m", *WORDS, HERE, "out=complete", "--redo"]),
    "study": study,
    "cluster": returned_by_a_node,
}

# What each of the commands does, in their order.
NOTHING = "accept accept accept accept accept accept accept accept"
INPUT = "refuse refuse refuse refuse refuse repeat repeat refuse"
VALUE = "refuse refuse refuse refuse refuse repeat refuse accept"
VERSION = "refuse refuse refuse refuse warn warn warn accept"
PROCESSOR = "refuse refuse refuse accept warn warn warn accept"

EDITS = {
    "comment": (lambda: replace("crossed_config.py", "1.0", "1.0  # why"), "crossed_config", NOTHING),
    "class": (lambda: replace("crossed_method.py", "1.0", "0.5"), "crossed_method.py", INPUT),
    "import": (lambda: replace("crossed_config.py", "1.0", "0.5"), "crossed_config.py", INPUT),
    "importlib": (lambda: replace("crossed_late.py", "0.9", "0.5"), "crossed_late.py", INPUT),
    "deleted": (lambda: Path("crossed_late.py").unlink(), "crossed_late.py", INPUT),
    "value": (lambda: replace("flags.json", "1.0", "0.5"), "crossed_config.FLAGS.factor", VALUE),
    "text": (lambda: replace("flags.json", "secret", "other"), "crossed_config.FLAGS.password", VALUE),
    "named file": (lambda: replace("split.json", "1], [2,", "1, 2], ["), "split.json", INPUT),
    "data": (lambda: write_data(2), " data", INPUT),
    "upgrade": (lambda: made_with(python="3.0"), "python 3.0", VERSION),
    "processor": (lambda: made_with(machine="abacus"), "abacus", PROCESSOR),
}


def enter(folder, patch):
    patch.chdir(folder)
    patch.syspath_prepend(folder)
    patch.setattr(sys, "dont_write_bytecode", True)
    patch.setattr(StudyResult, "write", lambda *_: None)
    as_new_process()


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stored")
    with pytest.MonkeyPatch.context() as patch:
        enter(folder, patch)
        for name, text in FILES.items():
            Path(name).write_text(text)
        write_data(1)
        stopped_command(" ".join([*WORDS, "out=stopped/run"]))
        for command in ("run", "study"):
            as_new_process()
            assert COMMANDS[command]() == 0
    yield folder
    as_new_process()


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("edit", EDITS)
def test_what_a_command_does_after_an_edit(edit, command, stored, tmp_path, monkeypatch, capsys, caplog):
    enter(shutil.copytree(stored, tmp_path / "copy"), monkeypatch)
    change, name, policy = EDITS[edit]
    change()
    capsys.readouterr()
    status = COMMANDS[command]()
    said = capsys.readouterr().err + caplog.text
    if status:
        done = "refuse"
    elif any(Path().glob("*/.outdated/*/*")):
        done = "repeat"
    else:
        done = "warn" if name in said else "accept"
    assert done == dict(zip(COMMANDS, policy.split(), strict=True))[command], said
    assert done == "accept" or name in said
    assert "secret" not in said
