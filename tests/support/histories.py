"""A user's project in the current folder, and random histories of its edits and starts.

The oracle reads no manifest. Each run reports the program that it computes with as metrics, and logs its rounds.
"""

from __future__ import annotations

import importlib
import json
import os
import random
import shutil
import sys
from collections import Counter
from pathlib import Path
from types import ModuleType

import pytest

import fedsim
from fedsim.core.messages.repeats import shown_texts

KINDS = ("module", "script", "notebook")

SETTINGS_CELL = """
import argparse, datetime, json, os, pathlib, signal, time
import fedsim

parser = argparse.ArgumentParser()
for name, default in dict(jobs=1, seeds=1, out="out").items():
    parser.add_argument(f"--{name}", type=type(default), default=default)
for name in ("dry-run", "redo", "allow-changes"):
    parser.add_argument(f"--{name}", action="store_true")
args = parser.parse_args()
vars(args).update(json.loads(pathlib.Path("config.json").read_text()))
"""

STAMP_CELL = """
LOG = pathlib.Path(f"logs/{datetime.datetime.now():%Y%m%d-%H%M%S.%f}.log")
MINUTE, BEGAN, TIMER = time.strftime("%H%M"), time.time(), time.perf_counter()
"""

METHOD_CELL = """
class Ours(fedsim.Synchronous):
    def metrics(self, fed):
        return dict(code={code}, rate=args.rate, mode=len(args.mode))

    def aggregate(self, fed, replies):
        assert LOG and BEGAN and TIMER
        with open("rounds.txt", "a") as file:
            print(fed.rng("seed").integers(10**9), file=file)
        if os.path.exists("ctrl-c") and fed.round == 1:
            command = int(pathlib.Path("ctrl-c").read_text())
            os.remove("ctrl-c")
            os.kill(command, signal.SIGINT)
            time.sleep(0.3)
        return fed.model + args.rate * fedsim.mean_update(replies, "samples")
"""

ROUNDS = 3


class Project:
    """A method in a module, a script or a notebook, which a ``sweep`` or a ``study`` runs into the folder ``out``."""

    def __init__(self, kind: str, command: str, *words: str) -> None:
        self.kind, self.command, self.words = kind, command, words
        self.program = {"code": 1, "rate": 1.0, "mode": "a"}
        self.comment, self.out = "", "out"
        self.notebook: ModuleType | None = None

    def start(self, *flags: str, seeds: int = 1, ctrl_c: bool = False) -> int:
        """Start the program as a new process would, and return the number of rounds that it has trained."""
        Path("config.json").write_text(json.dumps({key: self.program[key] for key in ("rate", "mode")}))
        Path("rounds.txt").write_text("")
        if ctrl_c:
            Path("ctrl-c").write_text(str(os.getpid()))
        shown_texts().clear()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "argv", ["main.py", f"--seeds={seeds}", f"--out={self.out}", *flags])
            patch.setattr(sys, "dont_write_bytecode", True)
            patch.syspath_prepend(Path.cwd())
            try:
                self._call(self._load(patch))
            finally:
                sys.modules.pop("our_method", None)
                Path("ctrl-c").unlink(missing_ok=True)
        return len(self.trained())

    def trained(self) -> list[str]:
        """Return a line for each round of the last start."""
        return Path("rounds.txt").read_text().split()

    def _load(self, patch: pytest.MonkeyPatch) -> ModuleType:
        cells = [SETTINGS_CELL, STAMP_CELL, self.comment + METHOD_CELL.format(**self.program)]
        if self.kind == "module":
            Path("our_method.py").write_text("".join(cells))
            return importlib.import_module("our_method")
        main = self.notebook or ModuleType("__main__")
        if self.notebook:
            cells.remove(STAMP_CELL)
        if self.kind == "notebook":
            self.notebook = main
        else:
            main.__file__ = os.path.abspath("main.py")
        patch.setitem(sys.modules, "__main__", main)
        for cell in cells:
            exec(compile(cell, f"<cell {random.random()}>", "exec"), vars(main))
        return main

    def _call(self, program: ModuleType) -> None:
        options = {key: getattr(program.args, key) for key in ("out", "dry_run", "redo", "allow_changes")}
        if not self.words:  # another launcher has no jobs
            options["jobs"] = program.args.jobs
        settings, seeds = {"problem": "quadratic", "clients": 2, "cohort": 2}, range(program.args.seeds)
        if self.command == "sweep":
            fedsim.sweep(*self.words, settings, strategy=program.Ours, seed=seeds, rounds=ROUNDS, **options)
        else:
            study = {"settings": settings, "budget": {"rounds": ROUNDS}, "seeds": list(seeds)}
            fedsim.compare(study | {"methods": {"Ours": {"strategy": program.Ours}}}, *self.words, **options)

    def runs(self) -> dict[int, fedsim.Run]:
        """Return the runs in the folder that have results, by seed."""
        paths = [each.parent for each in Path(self.out).rglob(".fedsim-run") if ".outdated" not in each.parts]
        paths = [
            each for each in paths if (each / "manifest.json").exists() or any(each.glob("checkpoint/checkpoint-*"))
        ]
        return {run.seed: run for run in map(fedsim.load, paths)}

    def differences(self, run: fedsim.Run) -> set[tuple[str, float, float]]:
        """Return the name, the used and the present value of all that a run has computed otherwise."""
        present = self.program | {"mode": len(self.program["mode"])}
        return {(key, used, now) for key, now in present.items() for used in set(run.metrics[key]) if used != now}


class Consent:
    """What the user has allowed: a string by its name, and all else for the values that were compared."""

    def __init__(self) -> None:
        self.pairs: set[tuple[str, float, float]] = set()
        self.has_stamp = False

    def lacking(self, differences: set[tuple[str, float, float]]) -> set[str]:
        """Return the names of the differences that are not allowed."""
        return {key for key, used, now in differences if not self._allows(key, used, now)}

    def _allows(self, key: str, used: float, now: float) -> bool:
        pairs, reached = [set(values) for name, *values in self.pairs if name == key], {used}
        for _ in pairs:
            reached = reached.union(*(each for each in pairs if each & reached))
        return now in reached or (key == "mode" and bool(pairs))


def check_history(project: Project, seed: int, steps: int) -> Counter[str]:
    """Edit and start a project at random, and count the events. Fail on a mix, a false stop or a needless repeat."""
    generator, consent, events = random.Random(seed), Consent(), Counter[str]()
    moved: list[set[tuple[str, float]]] = []  # what the runs have used that a study is repeating
    for step in range(steps):
        if step:
            _edit(project, generator)
        flags = [f"--jobs={generator.choice([1, 2])}"] * (not project.words)
        seeds, ctrl_c = generator.choice([1, 2, 3]), generator.random() < 0.25
        is_dry = generator.random() < 0.15
        answers = [
            generator.choices(["", "--allow-changes"], [9, 1])[0],
            generator.choice(["--redo", "--allow-changes"]),
        ]
        for answer in answers:
            before = {seed: (run.finished, project.differences(run)) for seed, run in project.runs().items()}
            times = _times(project)
            lacking = [consent.lacking(each) for _, each in before.values()]
            try:
                project.start(*flags, *filter(None, [answer, "--dry-run" * is_dry]), seeds=seeds, ctrl_c=ctrl_c)
                event = "dry run" if is_dry else "end"
            except KeyboardInterrupt:
                event = "Ctrl-C"
            except fedsim.ConfigError as error:
                event = _why_stopped(project, lacking, consent, str(error))
            if event.startswith("stop"):
                assert (answer, project.trained(), _times(project)) == ("", [], times)
                events[event] += 1
                continue
            events.update([event, answer or "no flag"])
            if is_dry:
                assert not project.trained()
                assert _times(project) == times
                break
            after = {seed: project.differences(run) for seed, run in project.runs().items()}
            if answer == "--allow-changes":
                consent.pairs.update(*(each for _, each in before.values()))
                consent.pairs.update(*(each for each in after.values() if any(_used(each) <= one for one in moved)))
                consent.has_stamp |= bool(before) and project.kind == "script"
            elif answer == "--redo":
                consent.pairs = {each for each in consent.pairs if each[0] == "mode"}
            elif project.command == "study" and not answer:
                moved += [
                    _used(each) | _present(project) for _, each in before.values() if "code" in consent.lacking(each)
                ]
            if event == "end":
                moved.clear()
                assert set(range(seeds)) <= after.keys()
                assert not any(map(consent.lacking, after.values())), f"step {step} has mixed {after}"
            if answer != "--redo":
                kept = {seed for seed, (finished, each) in before.items() if finished and not consent.lacking(each)}
                assert all(_times(project).get(seed) == times[seed] for seed in kept), f"step {step} has repeated a run"
            break
    return events


def _used(differences: set[tuple[str, float, float]]) -> set[tuple[str, float]]:
    return {(key, used) for key, used, _ in differences}


def _present(project: Project) -> set[tuple[str, float]]:
    return set((project.program | {"mode": len(project.program["mode"])}).items())


def _times(project: Project) -> dict[int, int]:
    finished = {seed: run for seed, run in project.runs().items() if run.finished}
    return {seed: (run.path / "model.safetensors").stat().st_mtime_ns for seed, run in finished.items()}


def _why_stopped(project: Project, lacking: list[set[str]], consent: Consent, message: str) -> str:
    """Return the kind of a stop, and fail if it has no reason."""
    if project.command == "study":  # it repeats the runs of edited code
        lacking = [each for each in lacking if "code" not in each]
    if any(lacking):
        assert any({"code": "the code of"}.get(key, f"args.{key}") in message for each in lacking for key in each), (
            message
        )
        return "stop for a change"
    if "__main__.LOG" in message:
        assert project.kind != "module", message
        assert not consent.has_stamp, message
        return "stop for a script's stamp"
    raise AssertionError(f"a false stop: {message}")


def _edit(project: Project, generator: random.Random) -> None:
    what = generator.choice(["nothing", "comment", "move", "restart", "code", "code", "rate", "mode"])
    if what == "comment":
        project.comment += "\n# why"
    elif what == "move" and os.path.exists(project.out):
        project.out = shutil.move(project.out, f"{project.out}_moved")
    elif what == "restart":
        project.notebook = None
    elif what in project.program:
        values = {"code": [1, 2, 3], "rate": [1.0, 0.5, 0.25], "mode": ["a", "bb", "ccc"]}[what]
        project.program[what] = generator.choice([each for each in values if each != project.program[what]])
