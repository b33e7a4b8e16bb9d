"""With ``privacy=examples`` a node adds the noise that its server counts, also if their releases differ."""

from __future__ import annotations

import json

import pytest
from flwr.app import ConfigRecord, Context, Message, RecordDict
from support.grids import deployed, grid_of

from fedsim import SimulationError
from fedsim.communication.privacy import epsilon
from fedsim.flower.client_app import app
from fedsim.flower.messages import CONFIG_KEY, DESCRIBE, NOISE, SERVER, ClientOffer

PRIVATE = ("privacy=examples", "privacy.epsilon=3", "local.batch_size=null")
AFA = ("strategy=afa_cd", "strategy.max_steps=2")
"""Its tasks have at most 2 steps, and fedsim 0.3 has planned the single step of the local rule."""


def described(tmp_path, settings, server):
    """Return a node's reply to the offer of a server of this release."""
    run_config = grid_of(tmp_path, *PRIVATE, *settings).run_config
    records = {"offer": ClientOffer(0, 3).pack()}
    if server != "0.4":  # a later server may have resumed a deployment of 0.3
        values = json.loads(run_config[CONFIG_KEY])
        del values["config"]["pool"]["fused_attention"]
        run_config[CONFIG_KEY] = json.dumps(values)
    if server == "0.5":
        records[SERVER] = ConfigRecord({"value": "0.5.0"})
    return app(Message(RecordDict(records), 1, DESCRIBE), Context(1, 1, {}, RecordDict(), run_config)).content


@pytest.mark.parametrize(
    ("settings", "server", "steps"),
    [
        (AFA, "0.3", 2 * 1),
        (AFA, "0.4", 2 * 2),
        (AFA, "0.5", 2 * 2),
        (("cohort=2", "round.over_selection=1.1", "rounds=9", "local.steps=1"), "0.3", 7),
        (("cohort=2", "round.over_selection=1.1", "rounds=9", "local.steps=1"), "0.4", 9),
    ],
)
def test_a_node_plans_the_steps_that_its_server_has_planned(tmp_path, settings, server, steps):
    reply = described(tmp_path, settings, server)
    assert 2.99 < epsilon(steps, reply[NOISE]["value"], 1e-5) <= 3
    # By this prefix a server of 0.4 rejects the node, if only the configuration is of 0.3.
    assert reply["description"]["fedsim"].startswith("0.3.") == (server == "0.3")


def of_release(version):
    def change(content):
        content["description"]["fedsim"] = version
        del content[NOISE]

    return change


@pytest.mark.parametrize(
    ("settings", "change", "is_rejected"),
    [
        (AFA, of_release("0.3.0"), True),
        (AFA, of_release("0.4.0"), False),
        (("local.steps=1",), of_release("0.3.0"), False),
        (AFA, lambda content: content[NOISE].update(value=0.99 * content[NOISE]["value"]), True),
        (AFA, lambda content: content[NOISE].update(value="much"), True),
    ],
)
def test_a_node_with_other_noise_is_rejected(tmp_path, settings, change, is_rejected):
    def tamper(asked, reply):
        assert SERVER in asked.content
        if asked.metadata.message_type == DESCRIBE:
            change(reply.content)
        return reply

    grid = grid_of(tmp_path, *PRIVATE, *settings, wait_seconds=0.5)
    grid.tamper = tamper
    if is_rejected:
        with pytest.raises(SimulationError, match="rejected: its noise multiplier is"):
            deployed(grid)
    else:
        assert deployed(grid).summary["stopped"] == "rounds"
