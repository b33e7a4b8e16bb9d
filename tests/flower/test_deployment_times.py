"""What a deployment measures: steps without trials, and transfers at the superlink."""

from __future__ import annotations

import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.grids import Ticks, deployed, grid_of

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.flower.programs import transfer_times
from fedsim.flower.programs.task_runner import ShortWaits
from fedsim.problems.convex import LeastSquares
from fedsim.training import TaskInput
from fedsim.training.backend import trainer_for


class Normalised(fedsim.LocalSGD):
    """Divides by the norm of the whole stack, which is only right for one row."""

    rows: list[int] = []  # noqa: RUF012

    def direction(self, ctx, x, batch):
        self.rows.append(len(x))
        gradient = super().direction(ctx, x, batch)
        return gradient / gradient.norm()


def test_a_node_makes_only_the_steps_of_its_task() -> None:
    problem, randomness = LeastSquares(), Randomness(0)
    problem.prepare(2, randomness)
    task = TaskInput(0, 0, 0, "train", problem.initial(), {}, {}, lr=0.1, steps=4)
    (expected,) = trainer_for(problem, {"train": Normalised()}, randomness).train([task])
    Normalised.rows.clear()
    trainer = trainer_for(problem, {"train": Normalised()}, randomness)
    trainer.prepare_alone(task)
    (result,) = trainer.train([task])
    assert Normalised.rows == [1] * 4
    assert torch.equal(result.payload["delta"], expected.payload["delta"])


def superlink(folder, monkeypatch, read_clock) -> SimpleNamespace:
    """Flower's functions for nodes, which here return the argument `answer`."""
    names = ("pull_messages", "confirm_message_received", "push_messages", "push_object")
    fleet = SimpleNamespace(**dict.fromkeys(names, lambda request, answer=None: answer))
    monkeypatch.setenv(transfer_times.FOLDER_VARIABLE, "")
    transfer_times.TransferClock(folder, read_clock).install(fleet)
    return fleet


def exchange(fleet: SimpleNamespace, name: str) -> list:
    """The requests of a node for one message: fetch, confirm, begin the reply, and upload its two objects."""
    head = SimpleNamespace(metadata=SimpleNamespace(message_id=name, reply_to_message_id=name))
    session, stored = SimpleNamespace(session_id=name, objects_to_push=["a", "b"]), SimpleNamespace(stored=True)
    return [
        lambda: fleet.pull_messages(request=None, answer=SimpleNamespace(messages_list=[head])),
        lambda: fleet.confirm_message_received(request=SimpleNamespace(message_object_id=name)),
        lambda: fleet.push_messages(request=SimpleNamespace(messages_list=[head]), answer=session),
        lambda: fleet.push_object(request=SimpleNamespace(session_id=name, object_id="a"), answer=stored),
        lambda: fleet.push_object(request=SimpleNamespace(session_id=name, object_id="b"), answer=stored),
    ]


def test_the_superlink_times_transfers_and_the_rest_is_the_fixed_time(tmp_path, monkeypatch) -> None:
    grid = grid_of(tmp_path, "rounds=3", "local.steps=4", speeds=(2.5, 2.5, 2.5), poll_seconds=1.0)
    fleet, push = superlink(tmp_path / "times", monkeypatch, lambda: round(grid.clock() * 1e9)), grid.push_messages

    def push_messages(messages):
        (name,) = push(messages)
        for seconds, request in zip((0.5, 2.5, 6.0, 7.0, 9.0), exchange(fleet, name), strict=True):
            grid.clock.later(seconds, request)
        return [name]

    grid.push_messages = push_messages
    done = deployed(grid).events.query("outcome == 'applied'")
    assert len(done) == 9
    np.testing.assert_allclose(done[["down_seconds", "up_seconds"]], [[2, 3]] * 9, atol=1e-6)
    since = done[["started", "upload_started", "arrived"]].sub(done["dispatched"], axis=0)
    np.testing.assert_allclose(since, [[2.5, 6, 10]] * 9, atol=1e-6)
    np.testing.assert_allclose(done["computed"] - done["started"], done["train_seconds"], atol=1e-6)


def test_only_delivered_messages_get_files_and_old_ones_are_deleted(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(transfer_times, "MOST_MESSAGES", 2)
    fleet = superlink(tmp_path / "times", monkeypatch, iter(range(100)).__next__)
    for request in [*exchange(fleet, "../other")[1:], *(each for name in "xyz" for each in exchange(fleet, name))]:
        request()
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["times", "y", "z"]
    assert transfer_times.take_times("z", origin=8) == (0, 1, 2, 3)
    assert transfer_times.take_times("z", origin=8) is None


@pytest.mark.parametrize(("poll", "first_sleeps"), [(0.0, [0.1, 0.1]), (0.1, [0.1, 1.0])])
def test_a_supernode_polls_often_at_first_unless_polls_are_slow(poll: float, first_sleeps: list) -> None:
    clock, sleeps = Ticks(), []
    waits = ShortWaits(SimpleNamespace(monotonic=clock, sleep=clock.sleep))
    for seconds in [3] * 300 + [0.5, 3]:
        began = clock()
        waits.sleep(seconds)
        sleeps.append(clock() - began)
        clock.sleep(poll)
    assert sleeps[:2] == pytest.approx(first_sleeps)
    assert sleeps[-3:] == pytest.approx([3, 0.5 / 30, 0.1])


def test_the_process_of_a_task_imports_no_server_and_no_tables() -> None:
    program = (
        "import sys; from fedsim.flower import internals; internals.skip_node_programs(); internals.flwr_clientapp; "
        "import fedsim.flower.client_app; print(*sys.modules)"
    )
    modules = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert "torch" in modules
    assert not {"uvicorn", "pandas", "pyarrow", "scipy", "ray", "matplotlib"} & set(modules)
