"""In a notebook, runs and sweeps show their progress in one output of the cell."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import fedsim
from fedsim.runs.monitoring.progress import SweepProgress
from fedsim.strategies.fedavg import FedAvg


@pytest.fixture
def outputs(monkeypatch: pytest.MonkeyPatch) -> list[list[dict[str, str]]]:
    """For each output of a cell, its contents in their order."""
    shown: list[list[dict[str, str]]] = []

    def display(content: dict[str, str], **_: bool) -> SimpleNamespace:
        shown.append(contents := [content])
        return SimpleNamespace(update=lambda content, raw: contents.append(content))

    monkeypatch.setattr("IPython.display.display", display)
    monkeypatch.setattr("IPython.get_ipython", lambda: SimpleNamespace(kernel=None))
    return shown


def test_a_run_updates_one_output_and_still_calls_its_observer(outputs: list[list[dict[str, str]]]) -> None:
    rounds, settings = set(), {"stop": fedsim.Stop(rounds=3), "clients": 4, "cohort": 2}
    fedsim.simulate(FedAvg(), fedsim.Quadratic(), progress=False, **settings)
    assert outputs == []
    fedsim.simulate(FedAvg(), fedsim.Quadratic(), observer=lambda sim: rounds.add(sim.round), **settings)
    ((first, *_, last),) = outputs
    assert first["text/plain"].startswith("FedAvg: 0% ")
    assert last["text/plain"].startswith("FedAvg: 100% ")
    assert "round 3 · 6 updates" in last["text/plain"]
    assert rounds == {0, 1, 2, 3}


def test_a_sweep_leaves_its_counts_and_its_name_as_text(outputs: list[list[dict[str, str]]]) -> None:
    with SweepProgress("<b>", 2) as progress:
        for name, succeeded in (("one", True), ("other", False)):
            progress.start(name)
            progress.end(name, succeeded)
    ((*_, last),) = outputs
    assert "&lt;b&gt;: 100% · 1 of 2 done · 0 running · 1 failed" in last["text/html"]
