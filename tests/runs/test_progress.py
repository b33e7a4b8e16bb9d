"""Progress of a run: the share of it that is over, and how it is shown."""

from __future__ import annotations

import io

import pytest
from rich.console import Console
from support import Given, plain_system

import fedsim
from fedsim.runs.monitoring import progress
from fedsim.strategies.fedavg import FedAvg


@pytest.mark.parametrize(
    ("limits", "share"),
    [
        ({"rounds": 8, "updates": 25}, 12 / 25),
        ({"rounds": 4, "updates": 25}, 3 / 4),
        ({"rounds": 8, "updates": 25, "bytes": 4000}, 28 * 80 / 4000),
        ({"rounds": 8, "time_limit": 3.75}, 3 / 3.75),
    ],
)
def test_the_nearest_limit_decides_how_much_of_a_run_is_over(limits: dict[str, float], share: float) -> None:
    seen: dict[int, float] = {}

    def look(sim: fedsim.Federation) -> None:
        seen.setdefault(sim.round, progress.completed_share(sim))  # at the first instant of a round

    system = plain_system(Given(*[1.0] * 10))
    rule = fedsim.LocalSGD(steps=1)
    fedsim.simulate(
        FedAvg(rule), fedsim.Quadratic(), system, stop=fedsim.Stop(**limits), clients=10, cohort=4, observer=look
    )
    assert seen[3] == pytest.approx(share)


def test_without_a_terminal_one_line_per_minute_is_printed(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [1000.0]
    monkeypatch.setattr(progress.time, "monotonic", lambda: now[0])
    screen = io.StringIO()
    with progress.LiveProgress("fedavg", Console(file=screen)) as shown:
        for _ in range(200):
            now[0] += 1.0
            shown.show((now[0] - 1000) / 200, "[red]3 rejected[/red]")
    assert screen.getvalue().splitlines() == [f"fedavg: {share}% · 3 rejected" for share in (5, 35, 65, 95)]
