"""With ``privacy=examples`` a node adds the noise that its server counts."""

from __future__ import annotations

import pytest
from flwr.app import ConfigRecord, Context, Message, RecordDict
from support.grids import deployed, grid_of

from fedsim import SimulationError, __version__
from fedsim.communication.privacy import epsilon
from fedsim.flower.client_app import app
from fedsim.flower.messages import DESCRIBE, NOISE, SERVER, ClientOffer

PRIVATE = ("privacy=examples", "privacy.epsilon=3", "local.batch_size=null")
AFA = ("strategy=afa_cd", "strategy.max_steps=2")


@pytest.mark.parametrize(
    ("settings", "steps"), [(AFA, 2 * 2), (("cohort=2", "round.over_selection=1.1", "rounds=9", "local.steps=1"), 9)]
)
def test_a_node_plans_the_steps_that_its_server_has_planned(tmp_path, settings, steps):
    run_config = grid_of(tmp_path, *PRIVATE, *settings).run_config
    offer = RecordDict({"offer": ClientOffer(0, 3).pack(), SERVER: ConfigRecord({"value": __version__})})
    reply = app(Message(offer, 1, DESCRIBE), Context(1, 1, {}, RecordDict(), run_config)).content
    assert 2.99 < epsilon(steps, reply[NOISE]["value"], 1e-5) <= 3


@pytest.mark.parametrize(
    "change",
    [
        lambda content: content[NOISE].update(value=0.99 * content[NOISE]["value"]),
        lambda content: content[NOISE].update(value="much"),
        lambda content: content.pop(NOISE),
    ],
    ids=["less", "text", "missing"],
)
def test_a_node_with_other_noise_is_rejected(tmp_path, change):
    def tamper(asked, reply):
        if asked.metadata.message_type == DESCRIBE:
            change(reply.content)
        return reply

    grid = grid_of(tmp_path, *PRIVATE, *AFA, wait_seconds=0.5)
    grid.tamper = tamper
    with pytest.raises(SimulationError, match="rejected: its noise multiplier is"):
        deployed(grid)
