"""A reply that is still being uploaded delays nothing else, on a grid that waits for it as Flower's does."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace

import pytest
from support.app_grid import AppGrid, descending
from support.grids import deployed, grid_of

from fedsim import Round
from fedsim.flower.messages import TRAIN
from fedsim.flower.programs.transfer_times import FOLDER_VARIABLE
from fedsim.flower.server import pulls
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff


class Uploads:
    """Makes a grid's ``pull_messages`` wait for slow replies. The test's clock moves while a poll waits for one."""

    def __init__(self) -> None:
        self.now, self.sleep = lambda: 0.0, lambda seconds: None
        self._has_begun = False
        self._blocked: dict[threading.Thread, tuple[float, threading.Event]] = {}

    def slow_down(self, grid, node: int, kind: str, seconds: float) -> None:
        """Let the upload of each reply of a kind from a node take this long."""
        is_app = isinstance(grid, AppGrid)
        self.now, sleep = (lambda: grid.now, grid._sleep) if is_app else (grid.clock, grid.clock.sleep)
        pull = grid.pull_messages

        def pull_messages(ids):
            replies = pull(ids)
            if any((each.metadata.src_node_id, each.metadata.message_type) == (node, kind) for each in replies):
                assert threading.current_thread() is not threading.main_thread(), "the server waits for an upload"
                self._blocked[threading.current_thread()] = self.now() + seconds, (done := threading.Event())
                self._has_begun = True
                done.wait()
            return replies

        def sleep_and_finish(seconds: float) -> None:
            sleep(seconds)
            self.finish(self.now())

        grid.pull_messages, self.sleep = pull_messages, sleep_and_finish
        setattr(*((grid, "_sleep") if is_app else (grid.clock, "sleep")), sleep_and_finish)

    def wait(self, wait: Callable, requests: list) -> None:
        wait(requests, 0.001)
        if self._has_begun:
            self._has_begun, end = False, self.now() + 1.1 * pulls.REQUEST_SECONDS
            while self.now() < end:
                self.sleep(end - self.now())

    def finish(self, until: float) -> None:
        for thread, (end, done) in list(self._blocked.items()):
            if end <= until:
                del self._blocked[thread]
                done.set()
                thread.join()


@pytest.fixture
def uploads(monkeypatch: pytest.MonkeyPatch) -> Iterator[Uploads]:
    slow, wait = Uploads(), pulls.wait
    monkeypatch.delenv(FOLDER_VARIABLE, raising=False)
    monkeypatch.setattr(pulls, "wait", lambda requests, _: slow.wait(wait, requests))
    yield slow
    slow.finish(math.inf)


def durations(run, client: int) -> list[float]:
    tasks = run.events.query(f"client == {client} and outcome == 'applied'")
    return (tasks["arrived"] - tasks["dispatched"]).tolist()


@pytest.mark.parametrize("kind", ["train", "evaluate"])
def test_fast_nodes_go_on_and_the_slow_reply_counts_when_it_is_complete(kind: str, uploads: Uploads) -> None:
    uploads.slow_down(grid := AppGrid(descending()), 102, kind, 4)
    result, run = grid.serve(FedBuff(buffer_size=2), 6, fraction_evaluate=float(kind == "evaluate"))
    assert max(durations(run, 0) + durations(run, 1)) < 2  # 1 s of work, and the time between polls
    if kind == "train":
        assert durations(run, 2)[0] == pytest.approx(1 + 4, abs=0.5)
    else:
        assert result.evaluate_metrics_clientapp[1]["accuracy"] - result.evaluate_metrics_clientapp[1]["mean"] == (
            pytest.approx(1)  # the mean of the ids 0, 1 and 2
        )


def test_deadlines_and_the_end_of_the_run_do_not_wait_for_an_upload(uploads: Uploads) -> None:
    uploads.slow_down(grid := AppGrid(descending()), 102, "train", 1000)
    _, run = grid.serve(FedAvg(round=Round(deadline=2)), 2, fraction_evaluate=0)
    assert (len(durations(run, 0)), durations(run, 2)) == (2, [])
    assert grid.now < 2 * 2 + 0.5


@pytest.mark.parametrize(("leaves", "outcome"), [(3, "interrupted"), (math.inf, "dropped")])
def test_an_upload_that_never_ends_loses_its_task(leaves: float, outcome: str, uploads: Uploads) -> None:
    uploads.slow_down(grid := AppGrid(descending()), 102, "train", math.inf)
    grid.spans[102] = 0, leaves
    _, run = grid.serve(FedAvg(), 1, {"timeout": 5}, fraction_evaluate=0)
    assert run.events["outcome"].tolist().count("applied") == 2
    assert run.events.query("client == 2")["outcome"].iloc[0] == outcome
    assert grid.now == pytest.approx(min(leaves, 5), abs=0.5)


def test_a_deployment_goes_on_during_an_upload(tmp_path, uploads: Uploads) -> None:
    grid = grid_of(tmp_path, "strategy=fedbuff", "rounds=4", "local.steps=5", speeds=(0.1, 0.1, 0.1))
    uploads.slow_down(grid, 1002, TRAIN, 1.5)
    run = deployed(grid)
    assert max(durations(run, 0) + durations(run, 1)) < 1
    assert durations(run, 2)[0] == pytest.approx(0.5 + 1.5, abs=0.3)


@pytest.mark.parametrize(("dies", "outcome"), [(True, "interrupted"), (False, "dropped")])
def test_a_deployment_gives_up_an_upload_that_never_ends(dies: bool, outcome: str, tmp_path, uploads: Uploads) -> None:
    grid = grid_of(tmp_path, "rounds=1", "local.steps=5", speeds=(0.1, 0.1, 0.1), ttl_seconds=3)
    uploads.slow_down(grid, 1002, TRAIN, math.inf)
    if dies:
        grid.clock.later(2, lambda: grid.remove(1002))
    run = deployed(grid)
    assert run.events.query("client == 2")["outcome"].iloc[0] == outcome
    assert grid.clock() < 100 + 4


def test_a_poll_of_many_messages_leaves_the_rest_to_the_next_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []
    grid = SimpleNamespace(pull_messages=lambda ids: asked.extend(ids) or [])
    monkeypatch.setattr(pulls, "REQUEST_SECONDS", math.inf)
    monkeypatch.setattr(pulls, "wait", lambda *_: None)
    monkeypatch.setattr(pulls, "POLL_SECONDS", 2)
    monkeypatch.delenv(FOLDER_VARIABLE, raising=False)
    requests = pulls.Pulls(grid, lambda: len(asked))  # each request takes a second
    for polls in (1, 2, 3):
        requests.poll("abcde")
        assert len(asked) == 2 * polls
    assert set(asked[:5]) == set("abcde")


def test_an_error_of_the_grid_reaches_the_server() -> None:
    with pytest.raises(ZeroDivisionError):
        pulls.Pulls(SimpleNamespace(pull_messages=lambda ids: 1 / 0), lambda: 0).poll(["a"])
