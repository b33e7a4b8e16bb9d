"""A tuned and pruned study on a head and two nodes, which are killed. Its functions run within ``in_namespaces``."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import time
from collections import defaultdict
from itertools import pairwise
from pathlib import Path

from support.clusters import ADDRESS, Machine, shell

METHOD = """
import os, time
from fedsim.strategies.fedavg import FedAvg

class Logged(FedAvg):
    def aggregate(self, fed, replies):
        if node := os.environ.get("NODE"):
            with open("rounds.txt", "a") as file:
                print(f"{fed.rng('name').torch_seed()}/{self.jobs['train'].lr}", fed.version, node, file=file)
            if not os.path.exists("hurry"):
                time.sleep(1)
        return super().aggregate(fed, replies)
"""

STUDY = """
python_path: [src]
classes: {strategy: [logged.Logged]}
settings: {data: digits, model: logistic, clients: 4, cohort: 2, checkpoint.events: 4}
budget: {rounds: 40}
seeds: [0, 1]
tuning: {prune: true}
methods: {Ours: {strategy: Logged, grid: {local.lr: [0.001, 0.01, 0.1, 0.3]}}}
"""

ROUNDS_PER_CHECKPOINT = 2


def rounds() -> list[list[str]]:
    return [line.split() for line in Path("rounds.txt").read_text().splitlines()]


def prepare() -> None:
    for name, text in {"src/logged.py": METHOD, "study.yaml": STUDY, "rounds.txt": "", "results/.keep": ""}.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)


def start(*words: str) -> subprocess.Popen:
    with open("output.txt", "a") as output:
        command = ["fedsim", "compare", "study.yaml", "--trust", "out=results/study", "--address", ADDRESS, *words]
        return subprocess.Popen(command, stdout=output, stderr=output)


def output() -> str:
    return Path("output.txt").read_text()


def wait_for_rounds(study: subprocess.Popen, numbers: list[int]) -> int:
    """Wait until one of these nodes has made five more rounds, and return it."""
    before = len(rounds())
    while True:
        for number in numbers:
            if sum(each[2:] == [str(number)] for each in rounds()[before:]) >= 5:
                return number
        assert study.poll() is None, output()
        time.sleep(0.05)


def results(folder: str) -> dict[str, str]:
    manifests = {each.parent.name: json.loads(each.read_text()) for each in Path(folder).glob("*/*/manifest.json")}
    found = {name: each["model_sha256"] + each["events_sha256"] for name, each in manifests.items()}
    return found | {name: Path(folder, name).read_text() for name in ("tuning.md", "report.csv")}


def repeated_rounds() -> list[tuple[int, int]]:
    """Return for each time that a run went back the node that it had been on, and the number of repeated rounds."""
    by_run = defaultdict(list)
    for run, version, node in rounds():
        by_run[run].append((int(version), int(node)))
    steps = [pair for each in by_run.values() for pair in pairwise(each)]
    return [(node, before + 1 - after) for (before, node), (after, _) in steps if after <= before]


def disturb(events: list[str], hides: bool) -> None:
    """Run the study with these events. If it ``hides`` the folder, nodes with even numbers do not see it."""

    def machine(number: int) -> Machine:
        return Machine(number, hidden="results" if hides and number % 2 == 0 else "")

    prepare()
    head, nodes = Machine(0, cores=0), {number: machine(number) for number in (1, 2)}
    study = start("overwrite=true")
    for event in events:
        number = wait_for_rounds(study, [each for each in nodes if each % 2 != (event == "even node")])
        if event.endswith("node"):
            nodes.pop(number).kill()
            nodes[number + 2] = machine(number + 2)
            continue
        if event == "head":
            head.kill()
            assert study.wait() == 1, output()
            assert "once Ray runs again, continue with: fedsim compare" in output(), output()
            for each in nodes.values():
                with contextlib.suppress(ProcessLookupError):
                    each.kill()
            head, nodes = Machine(0, cores=0), {each + 2: machine(each + 2) for each in nodes}
        else:
            study.send_signal(signal.Signals[event])
            assert study.wait() == 128 + signal.Signals[event], output()
            assert "interrupted; to continue" in output().splitlines()[-1], output()
        study = start()
    Path("hurry").touch()
    assert study.wait() == 0, output()
    assert "SIGTERM received" not in output()
    assert ("does not share the folder" in output()) == hides, output()
    assert shell("fedsim compare study.yaml --trust out=local")[0] == 0
    assert results("results/study") == results("local")
    assert any(Path("results/study/tuning").glob("*/checkpoint/pruned"))
    for node, count in repeated_rounds():
        assert count <= ROUNDS_PER_CHECKPOINT or (hides and node % 2 == 0), repeated_rounds()
