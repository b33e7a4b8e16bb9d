from __future__ import annotations

import re

import numpy as np
import pytest
import torch
from support import ROOT, TESTS
from support.deployed import assembled, difference, simulated
from support.every_strategy import ONLINE
from support.grids import IMAGES, deployed, grid_of

import fedsim
from fedsim.configuration.choices import choices
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.flower.client_app import ClientStore
from fedsim.flower.messages import DESCRIBE, TRAIN

SAME = ["client", "job", "tag", "dispatched", "arrived", "version", "applied_version", "steps", "samples",
        "down_bytes", "up_bytes", "outcome"]  # fmt: skip
PRIVATE = ["strategy=fedavg", "strategy.weighting=uniform", "rounds=3", "privacy=gaussian",
           "privacy.noise_multiplier=0"]  # fmt: skip


@pytest.mark.parametrize(
    "choice",
    [
        "strategy=fedavg",
        "strategy=scaffold_m",
        "attack=backdoor",
    ],
)
def test_two_rounds_on_nodes_give_the_simulated_model(tmp_path, choice):
    grid = grid_of(tmp_path, *IMAGES, choice)
    run = deployed(grid)
    prediction = simulated(grid, (1.0, 1.0, 1.0))
    assert run.summary["version"] == prediction.summary["version"] == 2
    assert list(run.metrics) == list(prediction.metrics)
    assert difference(run.model, prediction.model) <= 1e-6


@pytest.mark.parametrize(
    "overrides",
    [
        ["strategy=fedavg", "cohort=2", "rounds=5"],
        ["strategy=fedavg", "cohort=2", "rounds=5", "round.over_selection=1.5", "round.stragglers=late"],
        ["strategy=fedavg", "rounds=4", "round.deadline=5", "local.steps=6"],
        ["strategy=scaffold_m", "cohort=2", "rounds=5"],
        ["strategy=scaffold_m", "cohort=2", "rounds=5", "round.over_selection=1.5", "round.stragglers=late"],
        ["strategy=scaffold", "rounds=3"],
        ["strategy=scaffold", "rounds=3", "strategy.option=change", "local.clip=0.5"],
        ["strategy=fedau", "rounds=3"],
        ["strategy=fedadam", "rounds=3"],
        ["strategy=fedbuff", "cohort=2", "rounds=6"],
        ["strategy=fedbuff", "cohort=2", "rounds=6", "strategy.max_staleness=0"],
        ["strategy=fedbuff", "strategy.buffer_size=5", "rounds=5", "optimizer=adamw", "local.keep_optimizer=true"],
        ["strategy=fedasync", "cohort=2", "rounds=6"],
        ["strategy=afa_cs", "cohort=2", "rounds=6", "strategy.pause=3"],
        ["strategy=afa_cd", "cohort=2", "rounds=6"],
        ["strategy=fedadmm", "cohort=2", "rounds=4"],
        ["strategy=fedcompass", "cohort=2", "rounds=8", "strategy.min_steps=4", "strategy.max_steps=20"],
        ["strategy=fedbuff", "cohort=2", "rounds=6", "compression=topk", "compression.share=0.3"],
        ["strategy=scaffold", "rounds=3", "compression=qsgd"],
        ["strategy=fedasync", "cohort=2", "rounds=6", "compression=randomk", "compression.share=0.5"],
        ["strategy=fedbuff", "cohort=2", "rounds=6", "attack=sign_flip", "attack.clients=[1]"],
        [*PRIVATE, "privacy.noise_by=client"],
        [*PRIVATE, "privacy.noise_by=server"],
    ],
    ids=lambda overrides: " ".join(overrides),
)
def test_a_deployment_whose_nodes_are_as_fast_as_predicted_is_the_simulation(tmp_path, overrides):
    speeds = (0.25, 0.625, 1.125)
    grid = grid_of(tmp_path, *overrides, speeds=speeds)
    run, prediction = deployed(grid), simulated(grid, speeds)
    ours, theirs = (each.events[SAME].sort_values(["dispatched", "client"]) for each in (run, prediction))
    assert len(ours) == len(theirs)
    if "round.deadline=5" in overrides:  # a node cannot drop a task, so the slowest one does not get all its tasks
        theirs.loc[(theirs["client"] == 2) & (ours["down_bytes"] == 0), "down_bytes"] = 0
    theirs.loc[theirs["dispatched"] == prediction.summary["time"], "down_bytes"] = 0  # not sent after the end
    for column in SAME:
        if ours[column].dtype.kind == "f":
            np.testing.assert_allclose(ours[column], theirs[column], atol=1e-6, err_msg=column)
        else:
            assert ours[column].tolist() == theirs[column].tolist(), column
    assert difference(run.model, prediction.model) <= 1e-6
    of_rounds = prediction.metrics[~prediction.within_rounds]  # a deployment evaluates once in each round
    assert run.metrics["distance"].tolist() == pytest.approx(of_rounds["distance"].tolist(), rel=1e-6)


def test_the_noise_of_a_deployment_does_not_follow_from_the_seed(tmp_path):
    parts = assembled(grid_of(tmp_path, "privacy=gaussian", "privacy.noise_by=client"))
    x = torch.zeros(3, dtype=torch.float64)
    channels = [parts.channel(Layout.flat(3), Randomness(0)) for _ in range(2)]
    one, other = (channel.encode_update(0, 0, {"delta": x}, x)["delta"] for channel in channels)
    assert not torch.equal(one, other)


@pytest.mark.parametrize("choice", [["compression=qsgd", "compression.bits=2"], ["strategy=hidenseek"]], ids=" ".join)
def test_compressed_updates_are_as_small_as_the_records_say(tmp_path, choice):
    grid = grid_of(tmp_path, *IMAGES, *choice)
    sizes = []

    def measured(asked, reply):
        if asked.metadata.message_type == TRAIN:
            sizes.append(sum(len(each.data) for each in reply.content["payload"].values()))
        return reply

    grid.tamper = measured
    run = deployed(grid)
    assert set(sizes) == set(run.events.up_bytes[run.events.outcome == "applied"])
    assert max(sizes) < 0.1 * 4 * sum(each.numel() for each in run.model.values())


def test_bytes_that_are_no_compressed_vector_are_rejected(tmp_path):
    grid = grid_of(tmp_path, *IMAGES, "compression=topk")

    def spoiled(asked, reply):
        if asked.metadata.message_type == TRAIN:
            places = reply.content["payload"]["delta.1"]
            places.data = b"\xff" * len(places.data)
        return reply

    grid.tamper = spoiled
    assert set(deployed(grid).summary["outcomes"]) == {"rejected", "pending"}


@pytest.mark.parametrize(
    ("overrides", "line"),
    [
        (["compression=topk", "compression.direction=both"], r"^compression\.direction=both: must be up"),
        (["compression=topk", "compression.feedback=difference"], r"^compression\.feedback=difference: must be error"),
        (["attack=alie"], r"^attack=alie: needs a simulation"),
        (["selection=oort"], r"^selection=oort: needs a simulation"),
    ],
)
def test_what_nodes_cannot_do_is_rejected(tmp_path, overrides, line):
    with pytest.raises(fedsim.ConfigError, match=line):
        deployed(grid_of(tmp_path, *overrides))


def test_the_fastest_nodes_are_selected(tmp_path, monkeypatch):
    # Real measurements of three equal nodes would have any order.
    monkeypatch.setattr("fedsim.flower.client_app.seconds_per_gradient", lambda learner, client: 10.0 * client)
    run = deployed(grid_of(tmp_path, *IMAGES, "selection=fastest", "cohort=1", "rounds=6"))
    assert run.summary["updates"] == 6
    assert run.events.client.nunique() < 3


UNBIASED = ["strategy=fedbuff", "strategy.unbiased=true", "strategy.staleness=constant"]


SPEEDS = (0.25, 0.625, 1.125)

STRATEGIES = sorted(choices("strategy", TESTS).keys() - {"flower"})

REJECTED = [
    name
    for row in re.findall(r"^\| `.* no \|$", (ROOT / "docs/reference/compatibility.md").read_text(), re.M)
    for name in re.findall(r"`(\w+)`", row)
]
"""The strategies that cannot be deployed, from the generated table. All others, new ones too, are tested here."""

DIGITS = ["problem=classification", "data=digits", "model=logistic", "partition=iid"]
DEFAULT_RULE = [f"local.{name}={getattr(fedsim.LocalSGD(), name)}" for name in ("lr", "batch_size")]
NEEDED = {
    **dict.fromkeys(ONLINE, ("cohort=3",)),  # they ask all clients that are online
    **dict.fromkeys(("fedex_lora", "fedit", "ffa_lora", "flora", "hlora", "fedlc"), DIGITS),
    **dict.fromkeys(("fedpe", "fedpg"), ("problem=pca", "data=breast_cancer", "partition=iid", "local.steps=5")),
    **dict.fromkeys(("diloco", "async_diloco", "dylu"), ("local.steps=9",)),
    "fedat": ["strategy.tiers=2"],
    **dict.fromkeys(("fedcompass", "fedcompass_released"), ("strategy.min_steps=4", "strategy.max_steps=20")),
    "feddf": [*DIGITS, "problem.server_examples=0.1", "strategy.steps=5"],
    "fedfix": ["strategy.period=0.7071"],
    "fzoos": [*DEFAULT_RULE, "local.steps=2", "strategy.history=20", "strategy.features=20"],
    "hidenseek": [*DIGITS, "local.lr=1", "strategy.iterations=2"],
    "known_probability": ["cohort=3", "strategy.probability=0.8"],
    "moon": ["problem=classification", "data=digits", "model.hidden=[8]", "partition=iid"],
    "slim_kl": [
        *DEFAULT_RULE,
        "problem=gaussian_process",
        "data=temperatures",
        "problem.frequencies=7",
        "strategy.steps=1",
    ],
}
"""The settings that strategies need in addition to those of a small run."""

BY_SPEED = ("async_diloco", "async_fedavg", "dylu", "fedat", "fedfix", "hlora")
"""The strategies that use the speeds of clients before their first tasks."""


def report_speeds(asked, reply):
    """Let a node report its true speed, instead of the one that it has measured on this machine."""
    if asked.metadata.message_type == DESCRIBE:
        said = reply.content["description"]
        said["seconds_per_gradient"] = SPEEDS[said["client"]]
    return reply


def assert_is_its_simulation(grid):
    run, prediction = deployed(grid), simulated(grid, SPEEDS)
    assert run.summary["outcomes"] == prediction.summary["outcomes"]
    assert run.summary["version"] == prediction.summary["version"] > 1
    assert difference(run.model, prediction.model) <= 1e-6
    return run, prediction


@pytest.mark.parametrize("name", [each for each in STRATEGIES if each not in REJECTED])
def test_every_strategy_that_can_be_deployed_is_its_simulation(tmp_path, name):
    grid = grid_of(tmp_path, f"strategy={name}", "cohort=2", "rounds=6", *NEEDED.get(name, ()), speeds=SPEEDS)
    if name in BY_SPEED:
        grid.tamper = report_speeds
    assert_is_its_simulation(grid)


@pytest.mark.parametrize(
    "overrides",
    [
        ["strategy=fedfix", "strategy.period=0.7071"],
        ["strategy=async_fedavg"],
        ["strategy=fedat", "strategy.tiers=2"],
        UNBIASED,
    ],
    ids=" ".join,
)
def test_weights_by_speed_use_what_the_nodes_have_measured(tmp_path, overrides):
    grid = grid_of(tmp_path, *overrides, "cohort=2", "rounds=6", speeds=SPEEDS)
    grid.tamper = report_speeds
    run, prediction = assert_is_its_simulation(grid)
    assert run.events["arrived"].dropna().tolist() == pytest.approx(prediction.events["arrived"].dropna().tolist())


def test_what_clients_keep_at_their_nodes_is_what_they_keep_in_the_simulation(tmp_path):
    # A buffered result is used while its client is at work on the next one, which began from what it had made.
    speeds = (0.25, 0.625, 1.125)
    grid = grid_of(tmp_path, "strategy=fedbuff", "cohort=2", "rounds=6", "local.keep_model=true", speeds=speeds)
    seen, theirs = [], {}
    run = deployed(grid, observer=lambda deployment: seen.append(deployment))
    simulated(grid, speeds, observer=lambda sim: theirs.update(sim.client_states("own")))
    assert set(theirs) == {0, 1, 2}
    for client, own in theirs.items():
        kept, member = ClientStore(grid.nodes[1000 + client].state), seen[-1].pool.nodes[client]
        kept.resolve(member.accepted, member.undecided)
        assert torch.allclose(kept.current()["own"], own, rtol=0, atol=1e-9)
        orders = [each.content["task"] for each in grid.pushed if each.metadata.message_type == TRAIN]
        told = [task for order in orders if order["client"] == client for task in order["accepted"]]
        used = run.events[(run.events["client"] == client) & (run.events["outcome"] == "applied")]
        assert set(told) - {-1} | set(member.accepted) == set(used["task"])  # -1 stands for an empty list


@pytest.mark.parametrize("attackers", [[1], [0, 1, 2]], ids=["one", "all"])
def test_a_defence_rejects_the_updates_of_an_attack_that_reads_its_round(tmp_path, attackers):
    strategy = "strategy=scaffold", "strategy._target_=support.late_attack.NormLimit"
    attack = "attack=label_flip", "attack._target_=support.late_attack.InOddRounds", f"attack.clients={attackers}"
    grid = grid_of(tmp_path, *strategy, *attack, "rounds=5")
    run = deployed(grid)
    assert run.events.query("client == 1").outcome.tolist()[:5] == ["applied", "rejected"] * 2 + ["applied"]
    assert run.clients.client[run.clients.attacker].tolist() == attackers
    assert difference(run.model, simulated(grid, (1.0, 1.0, 1.0)).model) <= 1e-6
