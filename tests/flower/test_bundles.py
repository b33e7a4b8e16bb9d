"""Small records travel in bundles, and the server asks for the list of nodes less often than it polls."""

from __future__ import annotations

import random
from unittest.mock import Mock

import pytest
import torch
from flwr.app import ConfigRecord, MetricRecord, RecordDict
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects
from support.grids import IMAGES, Ticks, deployed, grid_of

from fedsim.flower import internals, with_mods
from fedsim.flower.bundles import LARGEST_BUNDLED_ARRAYS, bundled, is_bundled, unbundled
from fedsim.flower.messages import DESCRIBE, TRAIN, DeploymentConfig, MessageError, pack_tensors
from fedsim.flower.server.lean_grid import LeanGrid
from fedsim.flower.server_app import deploy


def records():
    tensors = {"w": torch.randn(30, 40), "count": torch.tensor(3), "none": torch.empty(0, 2, dtype=torch.uint8)}
    plain = {"loss": float("inf"), "ids": [1, 2**62], "text": "ä\0", "raw": b"\xff", "flag": False, "no": []}
    return RecordDict({
        "payload": pack_tensors(tensors), "extra": pack_tensors({}), "report": ConfigRecord(plain),
        "held_out": ConfigRecord(), "of a mod": MetricRecord({"seconds": 1.5}),
    })  # fmt: skip


def values(content):
    """The classes and contents of all records. Flower's ids are hashes of the contents, with types and order."""
    return {name: (type(record), record.object_id) for name, record in content.items()}


def lean_deployment(grid):
    grid._takes = lambda message: 0.0  # it would read the steps of a task, as no superlink does
    config = DeploymentConfig.parse(grid.run_config)
    return deploy(LeanGrid(grid, grid.clock), config, read_clock=grid.clock, sleep=grid.clock.sleep)


@pytest.mark.parametrize("chunk", [100, 4096, 2**19])
def test_records_come_out_as_they_went_in_and_no_piece_exceeds_a_chunk(chunk, monkeypatch):
    monkeypatch.setattr(internals, "ARRAY_CHUNK_BYTES", chunk, raising=False)
    content = records()
    sent = bundled(content)
    assert max(len(piece["bytes"]) for piece in sent.config_records.values()) <= chunk
    assert not sent.array_records
    assert values(unbundled(sent)) == values(content)


def test_a_large_model_stays_one_object_for_all_nodes():
    start = pack_tensors({"start": torch.zeros(LARGEST_BUNDLED_ARRAYS // 4 + 1)})
    contents = [RecordDict({"start": start, "task": ConfigRecord({"task": task})}) for task in (1, 2)]
    first, second = map(bundled, contents)
    assert first["start"].object_id == second["start"].object_id
    assert values(unbundled(second)) == values(contents[1])


def test_a_damaged_bundle_is_rejected_or_gives_valid_records():
    data, rng, rejected = bundled(records())["bundle.0"]["bytes"], random.Random(0), 0
    for _ in range(200):
        damaged = bytearray(data[: rng.choice([len(data), rng.randrange(1, len(data))])])
        damaged[rng.randrange(min(len(damaged), 150))] = rng.randrange(256)
        try:
            assert isinstance(unbundled(RecordDict({"bundle.0": ConfigRecord({"bytes": bytes(damaged)})})), RecordDict)
        except MessageError:
            rejected += 1
    assert rejected > 100


@pytest.mark.parametrize(
    "words", [("strategy=scaffold",), (*IMAGES, "local.steps=2", "compression=topk", "problem.client_test=0.3")]
)
def test_a_deployment_has_the_same_results_with_three_objects_each_way(words, tmp_path):
    grid, plain, replies = grid_of(tmp_path / "a", *words), grid_of(tmp_path / "b", *words), []

    def count(asked, reply):
        if asked.metadata.message_type == TRAIN:
            replies.append(len(get_all_nested_objects(reply)))
        return reply

    grid.tamper = count
    run, expected = lean_deployment(grid), deployed(plain)
    assert run.manifest["model_sha256"] == expected.manifest["model_sha256"]
    assert run.clients.filter(["accuracy"]).equals(expected.clients.filter(["accuracy"]))
    tasks = [len(get_all_nested_objects(each)) for each in grid.pushed if each.metadata.message_type == TRAIN]
    assert tasks == replies == [3] * 6
    assert not any(is_bundled(each) for each in grid.pushed if each.metadata.message_type == DESCRIBE)


def test_a_mod_sees_the_records_of_tasks_and_replies(tmp_path):
    grid, seen = grid_of(tmp_path), set()

    def note(message, context, call_next):
        reply = call_next(message, context)
        if message.metadata.message_type == TRAIN:
            seen.update([*message.content.array_records, *reply.content.array_records])
        return reply

    grid.client_app = with_mods(note)
    assert lean_deployment(grid).summary["updates"] == 6
    assert seen == {"start", "extra_tensors", "payload"}


def test_a_reply_with_a_damaged_bundle_costs_only_its_update(tmp_path):
    grid = grid_of(tmp_path)

    def damage(asked, reply):
        if (asked.metadata.message_type, asked.metadata.dst_node_id) == (TRAIN, 1001):
            reply.content["bundle.0"] = ConfigRecord({"bytes": 7})
        return reply

    grid.tamper = damage
    events = lean_deployment(grid).events.query("outcome != 'pending'")
    assert set(zip(events.client, events.outcome, strict=True)) == {(0, "applied"), (1, "rejected"), (2, "applied")}


def test_the_nodes_are_listed_once_a_second():
    clock = Ticks()
    grid, listed = LeanGrid(Mock(get_nodes=lambda: [clock()]), clock), []
    for _ in range(9):
        listed += grid.get_nodes()
        clock.sleep(0.25)
    assert listed == [100.0] * 4 + [101.0] * 4 + [102.0]
