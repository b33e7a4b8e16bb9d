"""What operators do to a deployment: ``flwr stop``, restarts of nodes, threads, and Flower's mods."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
import torch
from flwr.client import mod as older
from flwr.clientapp import mod
from flwr.proto.node_pb2 import NodeInfo
from flwr.supercore.interceptors import FlowerErrorHttpInterceptor
from support.deployed import difference
from support.grids import IMAGES, deployed, grid_of, prepare_resume

from fedsim.core.errors import Interrupted, SimulationError
from fedsim.flower import with_mods
from fedsim.flower.programs import lost_answers

SPEEDS = (0.1, 0.2, 0.3)


@pytest.mark.parametrize("method", ["get_nodes", "push_messages", "pull_messages"])
def test_a_stop_in_any_request_saves_a_run_that_goes_on_to_the_same_model(
    method: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FEDSIM_NODE_STATE", str(tmp_path / "states"))
    grid, whole = (grid_of(tmp_path / name, "strategy=scaffold", "rounds=3", speeds=SPEEDS) for name in "ab")
    original = getattr(grid, method)

    def stopping(*arguments):
        if len(grid.pushed) >= 7:  # within round 2
            answer = httpx.Response(401, json={"code": 3001, "detail": "Authentication failed."})
            answer.request = httpx.Request("POST", "http://127.0.0.1/v1/runtime/get-nodes")
            FlowerErrorHttpInterceptor().intercept(None, lambda context: answer)
        return original(*arguments)

    setattr(grid, method, stopping)
    with pytest.raises(Interrupted, match="and saved; continue with: fedsim resume"):
        deployed(grid)
    delattr(grid, method)
    prepare_resume(grid)
    assert difference(deployed(grid).model, deployed(whole).model) == 0


def test_the_task_of_a_node_that_restarts_between_two_polls_ends(tmp_path: Path) -> None:
    grid = grid_of(tmp_path, speeds=SPEEDS)
    grid.get_nodes = lambda: [
        NodeInfo(node_id=node, last_activated_at=str(node == 1002 and len(grid.pushed) >= 6)) for node in grid.nodes
    ]
    outcomes = deployed(grid).events.query("client == 2")["outcome"].tolist()
    assert outcomes[0] == "interrupted"


@pytest.mark.parametrize(("free_after", "status"), [(0, 200), (60, 200), (1000, 412)])
def test_a_node_waits_until_its_killed_process_counts_as_offline(
    free_after: float, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(lost_answers, "time", SimpleNamespace(sleep=pauses.append))

    def sign_and_send(_, context, send):
        assert "signature" not in context.request.headers  # Flower would raise
        context.request.headers["signature"] = "x"
        return httpx.Response(200 if sum(pauses) >= free_after else 412)

    context = SimpleNamespace(request=httpx.Request("POST", "/v1/fleet/activate-node"))
    assert lost_answers.waiting_to_join(sign_and_send)(None, context, None).status_code == status
    assert sum(pauses) == min(free_after, 90)


@pytest.mark.parametrize(
    "words",
    [
        "strategy=scaffold", "strategy=fedbuff", "strategy=fednova", "compression=topk", "compression=qsgd",
        "compression=sign", "compression=int8", " ".join([*IMAGES, "problem.client_test=0.2"]),
    ],
)  # fmt: skip
def test_flowers_mods_for_sizes_change_nothing(words: str, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    grid, plain = (grid_of(tmp_path / name, *words.split(), speeds=SPEEDS) for name in "ab")
    grid.client_app = with_mods(mod.message_size_mod, mod.arrays_size_mod)
    run, expected = deployed(grid), deployed(plain)
    assert difference(run.model, expected.model) == 0
    assert run.clients.filter(["accuracy"]).equals(expected.clients.filter(["accuracy"]))
    assert "Outgoing message size" in caplog.text


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        (older.secaggplus_mod, "secaggplus_mod cannot work: fedsim's server has no secure aggregation"),
        (older.LocalDpMod(1, 1, 1, 0.1), "LocalDpMod cannot work: .* use privacy=gaussian"),
        (mod.fixedclipping_mod, "fixedclipping_mod cannot work"),
        (mod.message_size_mod, "there is no module 'nowhere'"),  # the node's own error is not hidden
    ],
)
def test_the_server_gets_the_reason_why_a_node_with_mods_cannot_train(given, reason: str, tmp_path: Path) -> None:
    grid = grid_of(tmp_path, loader="nowhere:load", wait_seconds=1)
    grid.client_app = with_mods(given)
    with pytest.raises(SimulationError, match=reason):
        deployed(grid)


def test_a_node_trains_on_its_threads_to_the_same_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: 2)
    grid, plain = (grid_of(tmp_path / name, *IMAGES, "local.steps=2") for name in "ab")
    seen = {}

    def note_threads(message, context, call_next):
        reply = call_next(message, context)
        seen[context.node_id] = torch.get_num_threads()
        return reply

    grid.client_app, grid.nodes[1001].config["threads"] = with_mods(note_threads), 2
    assert difference(deployed(grid).model, deployed(plain).model) <= 1e-6
    assert seen == {1000: 1, 1001: 2, 1002: 1}


def test_a_node_with_a_wrong_number_of_threads_is_rejected(tmp_path: Path) -> None:
    grid = grid_of(tmp_path, speeds=(), wait_seconds=1)
    grid.add(1000, threads=0)
    with pytest.raises(SimulationError, match=r"threads=0: must be a whole number .*--node-config"):
        deployed(grid)
