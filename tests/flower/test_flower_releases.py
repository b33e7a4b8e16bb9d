"""What depends on the release of Flower: how its strategies wait, and what happens with an untested release."""

from __future__ import annotations

import subprocess
import sys
import time

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg
from flwr.serverapp.strategy.strategy_utils import send_and_receive as collect
from support import TESTS, Given, Scripted
from support.app_grid import AppGrid, descending
from support.flower_apps import arrays, asker, flower, starting, to

from fedsim.cli.main import main
from fedsim.devices import Faults
from fedsim.flower import as_strategy, internals
from fedsim.strategies.fedbuff import FedBuff

SECONDS = 0.25, 0.5, 0.125, 2.75


def ends_of_rounds(timeout: float = 3600, **system) -> list[float]:
    server = starting(lambda: FedAvg(fraction_evaluate=0), rounds=2, timeout=timeout)
    return flower(server, system={"compute": Given(*SECONDS), **system}).metrics.time.tolist()[1:]


def test_a_round_ends_with_its_last_reply_and_not_with_the_next_poll() -> None:
    assert ends_of_rounds() == [2.75, 5.5]


def test_the_timeout_of_a_strategy_counts_in_virtual_time() -> None:
    assert ends_of_rounds(timeout=0.625) == [0.625, 1.25]


def test_a_round_does_not_wait_for_a_later_change_of_the_nodes() -> None:
    assert ends_of_rounds(availability=Scripted((70.5, 0, False))) == [2.75, 5.5]


@pytest.mark.parametrize(("on_offline", "end"), [("finish", 2.75), ("pause", 2.75 + 4), ("lose", 0.75 + 1.5)])
def test_the_faults_decide_how_long_a_round_waits_for_a_node_that_has_left(on_offline: str, end: float) -> None:
    absence = Scripted((0.75, 3, False), (4.75, 3, True))
    assert ends_of_rounds(availability=absence, faults=Faults(on_offline=on_offline, detect=1.5))[0] == end


def test_an_app_that_has_imported_flowers_polling_gets_the_same_times() -> None:
    seen = []

    def serve(grid) -> None:
        began = time.monotonic()
        replies = collect(grid, [to(client) for client in range(4)], 1.5)
        seen.extend([[asker(each) for each in replies], time.monotonic() - began])

    run = flower(serve, system={"compute": Given(*SECONDS)})
    assert seen == [[2, 0, 1], pytest.approx(1.5)]
    assert run.summary["time"] == 1.5


def test_a_strategy_of_flower_stops_early() -> None:
    run = flower(starting(lambda: FedAvg(fraction_evaluate=0), 50, should_stop=lambda number, _: number == 2))
    assert (run.summary["round"], run.summary["time"], run.model["x"].tolist()) == (2, 2, [2] * 4)


def test_without_a_server_step_the_result_has_the_initial_arrays() -> None:
    first, seen = arrays(x=np.array([3, 4], np.float32)), []
    method = as_strategy(FedBuff(buffer_size=50), fraction_evaluate=0)
    result = AppGrid(descending()).start(method, first, 2, should_stop=lambda _, so_far: seen.append(so_far.arrays))
    assert [each["x"].numpy().tolist() for each in (*seen, result.arrays)] == [[3, 4]] * 3


@pytest.mark.parametrize("release", ["1.42.0", "1.99.0", "1.99.0.dev1", "2.0.0"])
def test_another_release_simulates_no_app_but_serves_real_nodes(release: str, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(internals, "version", lambda: release)
    app = TESTS.parent / "experiments/flower_existing"
    assert main(["run", "strategy=flower", f"app={app}", "clients=2", f"out={tmp_path}/run"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"fedsim: strategy=flower: flwr {release} could give a simulated app wrong times")
    assert line.endswith(f"pip install 'flwr=={internals.TESTED}.*'")
    assert not (tmp_path / "run").exists()
    assert AppGrid(descending()).serve(FedBuff(), 2)[1].summary["round"] == 2


WITHOUT_PRIVATE_NAMES = """
from fedsim.flower import internals

internals.NAMES.update(dict.fromkeys(internals.NAMES, "flwr:moved"))

from support.app_grid import AppGrid, descending
from fedsim.strategies.fedbuff import FedBuff

print(AppGrid(descending()).serve(FedBuff(), 2)[1].summary["round"])
"""


def test_as_strategy_needs_no_private_name_on_a_real_grid() -> None:
    done = subprocess.run([sys.executable, "-c", WITHOUT_PRIVATE_NAMES], cwd=TESTS, capture_output=True, text=True)
    assert done.stdout == "2\n", done.stderr
