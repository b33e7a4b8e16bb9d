"""A node needs the server's version of fedsim."""

from __future__ import annotations

import pytest
from flwr.app import ConfigRecord, Context, Error, Message, RecordDict
from support.grids import deployed, grid_of

from fedsim import __version__
from fedsim.flower.client_app import app
from fedsim.flower.messages import CONFIG_KEY, DESCRIBE, EVALUATE, SERVER, TRAIN, ClientOffer


@pytest.mark.parametrize("kind", [DESCRIBE, TRAIN, EVALUATE])
def test_a_node_rejects_another_server_before_it_reads_the_settings(tmp_path, kind):
    grid_of(tmp_path)  # messages need the identity of a run
    records = {"offer": ClientOffer(0, 3).pack(), SERVER: ConfigRecord({"value": "9.1.0"})}
    reply = app(Message(RecordDict(records), 1, kind), Context(1, 1, {}, RecordDict(), {CONFIG_KEY: "no JSON"}))
    assert f"it runs fedsim {__version__}, and the server 9.1.0" in reply.error.reason


@pytest.mark.parametrize(
    ("knows_settings", "unset", "site"),
    [(True, "", "client 1: "), (False, "", "client 1: "), (False, "num-partitions", "client 1: "),
     (False, "partition-id", "")],
)  # fmt: skip
def test_the_server_rejects_a_node_that_does_not_check_the_version(tmp_path, caplog, knows_settings, unset, site):
    def of_other_version(asked, reply):
        if asked.metadata.dst_node_id != 1001 or reply.has_error():
            return reply
        if reply.content["description"]["parameters"] and not knows_settings:
            return Message(Error(2, "local.novel=1: unknown key"), reply_to=asked)
        reply.content["description"]["fedsim"] = "0.13.0"
        return reply

    grid = grid_of(tmp_path, "local.steps=1", wait_seconds=130.0, poll_seconds=10.0)
    grid.nodes[1001].config.pop(unset, None)
    grid.tamper = of_other_version
    assert set(deployed(grid).events.client) == {0, 2}
    reason = f"it runs fedsim 0.13.0, and the server {__version__}; install the same version on both"
    assert [each for each in caplog.messages if "is rejected" in each] == [f"{site}node 1001 is rejected: {reason}"]
    assert f"within 130 s; rejected: {reason}" in caplog.text
