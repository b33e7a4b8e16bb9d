"""Sites come late, come back, grow and fail."""

from __future__ import annotations

import re
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from flwr.app import Error, Message
from support import TESTS
from support.app_grid import AppGrid, descending
from support.grids import deployed, grid_of, killed
from support.sites import ROWS, give, grows, joins_late, site_table, sites_grid

import fedsim
from fedsim.communication.privacy import epsilon
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.flower import client_app
from fedsim.flower.messages import TRAIN
from fedsim.flower.node.learner import OneHolder
from fedsim.problems.convex.pca import PrincipalComponents
from fedsim.strategies.fedavg import FedAvg

_TABLE = (TESTS.parent / "docs/reference/compatibility.md").read_text()
DEPLOYABLE = re.findall("`(.*?)`", " ".join(re.findall(r"(?m)^\| `.*\| yes \|$", _TABLE)))
WITHOUT_A_LIMIT = {
    "moon": "model=mlp model.hidden=[4]",
    "fedzo": "",
    "fzoos": "local.batch_size=10 local.steps=2 strategy.history=20 strategy.features=20",
    "hidenseek": "strategy.iterations=2",
    **dict.fromkeys(("fedex_lora", "fedit", "flora", "hlora"), "local.lr=0.01"),
}
"""Methods with random steps, or whose objective is never convex."""
REFUSAL = {"rerce": "RERCE cannot take a client that joins late", "fedadmm_released": "FedADMM cannot give"}
_STEPS = "strategy.min_steps=2 strategy.max_steps=2 local.steps=null strategy.staleness_a=0"
SETTINGS = {
    **dict.fromkeys(("fedadam", "fedyogi", "fedadagrad"), "server.lr=1 server.tau=1 server.beta1=0.3"),
    **dict.fromkeys(("fedcompass", "fedcompass_released"), _STEPS),
    **dict.fromkeys(("fedavg_m", "scaffold_m", "mofedsam"), "strategy.beta=0.7"),
    **dict.fromkeys(("feddyn", "fedspeed"), "strategy.alpha=0.3"),
    **dict.fromkeys(("afa_cd", "afa_cs"), "strategy.server_lr=1"),
    "diloco": "rounds=70 optimizer.eps=1 server.momentum=0.3",
    **dict.fromkeys(("fedpe", "fedpg"), "problem=pca problem.components=1 local.lr=0.1 strategy.rho=3"),
    **dict.fromkeys(("dylu", "async_fedavg"), "strategy.server_lr=0.3"),
    "async_diloco": "rounds=70 optimizer.eps=1 server.momentum=0.3 strategy.server_lr=0.5 server.window=1",
    # With equal speeds, the moment of joining decides for good whose updates are discounted.
    **dict.fromkeys(("fedasync", "fedbuff"), "strategy.staleness=constant"),
    "dpsgd": "local.steps=1 rounds=70",
    **dict.fromkeys(("anarchic", "fedat"), "rounds=60"),
    "fadas": "strategy.server_lr=1 strategy.eps=1 strategy.beta1=0.3",
    "fedadmm": "strategy.rho=0.3",
    "fedamd": "strategy.period=2 rounds=60",
    "fedavgm": "server.momentum=0.3",
    "feddf": "problem.server_examples=0.1 strategy.steps=0",
    "fedexp": "strategy.epsilon=1",
    "known_probability": "strategy.probability=1",
}
"""With these, methods reach their limit in few rounds."""


def settings_of(name):
    """The overrides of a method, with sample weights if it has them."""
    words = [f"strategy={name}", *SETTINGS.get(name, "").split()]
    is_uniform = name in ("dylu", "async_diloco", "fedasync", "fedpe", "fedpg")
    has_peers = name in ("dfedavg", "dfedavgm", "dfedsam", "dfedsam_mgs", "dpsgd", "single_merge")
    if is_uniform or has_peers:
        return words
    return [*words, "strategy.weighting=samples"]


def components(node):
    site = node["partition-id"]
    x = (pd.read_csv(node["data"]) if "data" in node else site_table(site))[["u", "v"]].to_numpy() @ [[1, site], [0, 1]]
    y = np.zeros(len(x), dtype=int)
    return PrincipalComponents(fedsim.Dataset.from_arrays(x, y, x[:2], np.arange(2)), OneHolder(site), components=1)


def vector(run):
    return torch.cat([each.flatten() for each in run.model.values()])


def changing(grid):
    joins_late(grid, 1, seconds=5.5)
    grows(grid, 2, seconds=11.5)
    return grid


@pytest.mark.parametrize(
    "settings",
    [
        ["strategy=scaffold"],
        ["strategy=fedbuff", "strategy.unbiased=true", "strategy.staleness=constant", "strategy.weighting=samples"],
        *(settings_of(name) for name in DEPLOYABLE if name not in {*WITHOUT_A_LIMIT, *REFUSAL, "slim_kl"}),
    ],
    ids=lambda settings: settings[0],
)
def test_a_late_and_a_grown_site_lead_to_the_limit_of_a_punctual_start(tmp_path, monkeypatch, settings):
    monkeypatch.setattr("support.grids.carried", lambda message: message)  # for speed
    # Speeds follow from the test's clock alone.
    monkeypatch.setattr(client_app, "seconds_per_gradient", lambda *_: 0.0)
    monkeypatch.setattr(client_app, "time", SimpleNamespace(perf_counter=float))
    loader = f"{__name__}:components" if "problem=pca" in settings else ""
    settings = "rounds=36", "eval_every=0", "local.steps=2", "local.lr=0.8", *settings
    punctual, late = (sites_grid(tmp_path / name, *settings, poll_seconds=2.0, loader=loader) for name in "ab")
    expected, run = vector(deployed(punctual)), deployed(changing(late))
    assert tuple(run.clients.samples) == ROWS
    assert float((vector(run) - expected).norm() / expected.norm()) < 0.01


@pytest.mark.parametrize("name", WITHOUT_A_LIMIT)
def test_the_other_methods_use_all_sites(tmp_path, name):
    settings = f"strategy={name}", "rounds=14", *WITHOUT_A_LIMIT[name].split()
    run = deployed(changing(sites_grid(tmp_path, *settings)))
    assert tuple(run.clients.samples) == ROWS
    assert run.clients.applied.all()


@pytest.mark.parametrize("name", REFUSAL)
def test_a_method_that_cannot_follow_the_sites_stops(tmp_path, name):
    with pytest.raises(fedsim.ConfigError, match=REFUSAL[name]):
        deployed(changing(sites_grid(tmp_path, f"strategy={name}", "rounds=14")))


def test_a_sum_without_its_terms_cannot_get_other_weights():
    with pytest.raises(fedsim.ConfigError, match="client 1 has a new weight"):
        fedsim.ClientTerms().reweighted(torch.ones(2), np.array([4, 4]), np.array([4, 6]), "samples")


@pytest.mark.parametrize("case", ["plain", "resumed", "large"])
def test_the_servers_control_variate_stays_the_mean_of_the_sites(tmp_path, monkeypatch, case):
    if case == "large":
        monkeypatch.setattr("fedsim.simulation.tasks.large_models.LARGE_MODEL", 1)
    monkeypatch.setenv("FEDSIM_NODE_STATE", str(tmp_path / "state"))
    grid, seen, controls = sites_grid(tmp_path, *settings_of("scaffold"), "rounds=6"), [], {}
    joins_late(grid, 1, 3.5)
    grows(grid, 2, 5.5)
    put = client_app.ClientStore.put_pending
    monkeypatch.setattr(client_app.ClientStore, "put_pending", lambda *x: controls.update([x[1:]]) or put(*x))
    if case == "resumed":
        killed(grid, lambda run: run.round == 3)
    last = deployed(grid, observer=seen.append).events.query("outcome == 'applied'").groupby("client").task.max()
    expected = sum(rows * controls[task]["control"] for rows, task in zip(ROWS, last, strict=True)) / sum(ROWS)
    torch.testing.assert_close(seen[0].strategy.control, expected)


IN_APPS = (
    "fedcompass fedcompass_released mifa fedvarp async_fedavg fedfix fedat fedau average_all known_probability afa_cd "
    "afa_cs dylu fedbuff fedavg average_participating fedprox fedavgm fedadam fedyogi fedadagrad fedexp "
    "fednova fedhyper ca2fl"
)
"""Without FedAsync, whose limit depends on the order of simultaneous arrivals."""


@pytest.mark.parametrize("name", IN_APPS.split())
def test_the_same_holds_in_a_flower_app(monkeypatch, name):
    for limit_of_sleep in ("SHORTEST_SLEEP", "LONGEST_SLEEP"):  # one poll for each task
        monkeypatch.setattr(f"fedsim.flower.dropin.hosts.{limit_of_sleep}", 2.0)

    def limit(is_late):
        grid = AppGrid(descending((10, 20, 3) if is_late else (10, 20, 70)))
        grid.spans[101] = 5 * is_late, np.inf
        grown = descending((10, 20, 70))
        grid.tamper = lambda reply: [setattr(grid, "app", grown if grid.now > 12 else grid.app) or reply]
        strategy = Assembly(*compose_run(["local.steps=2", "local.lr=0.8", *settings_of(name)], TESTS)).strategy
        grid.serve(strategy, 60, clients=3, steps_key="work", lr_key="lr", fraction_evaluate=0.0)
        # With a constant rate, asynchronous methods end in a cycle.
        starts = [[x.content["arrays"].to_numpy_ndarrays() for _, x in grid.sent(node=i)[-6:]] for i in grid.seconds]
        weights = (10, 20, 70) if strategy.weighting == "samples" else None
        return np.average([np.mean(each) for each in starts], weights=weights)

    assert limit(True) == pytest.approx(limit(False), rel=0.01)


class Stale(FedAvg):
    def start(self, fed):
        self.seen = [fed.samples.tolist()]


class Careful(Stale):
    def on_samples(self, fed, before):
        assert before.tolist() == self.seen[-1]
        self.seen.append(fed.samples.tolist())


@pytest.mark.parametrize(("name", "is_late"), [("Stale", True), ("Stale", False), ("Careful", True)])
def test_a_users_strategy_gets_the_change_or_a_warning(tmp_path, caplog, name, is_late):
    grid, seen = sites_grid(tmp_path, f"strategy._target_={__name__}.{name}", "rounds=5"), []
    joins_late(grid, seconds=3.5 * is_late)
    deployed(grid, observer=seen.append)
    is_outdated = tuple(seen[0].strategy.seen[-1]) != ROWS
    assert ("does not define on_samples" in caplog.text) == is_outdated == (name == "Stale" and is_late)


def test_epsilon_counts_the_sampling_rate_of_a_site_that_shrinks(tmp_path):
    grid = sites_grid(tmp_path, "privacy=examples", "local.batch_size=10", "local.steps=1")
    grid.clock.later(2.5, lambda: give(grid, 2, site_table(2, 20)))  # during the last task
    site = deployed(grid).clients.iloc[2]
    assert (site.samples, site.applied) == (20, 1)
    assert site.epsilon == pytest.approx(epsilon(2, 1.1, 1e-5, 0.1))


def test_a_site_that_grows_stays_within_its_epsilon(tmp_path):
    settings = "privacy=examples", "privacy.epsilon=3", "local.batch_size=10", "local.steps=1", "rounds=8"
    grid = sites_grid(tmp_path, *settings)
    grid.clock.later(2.5, lambda: give(grid, 2, site_table(2, 101)))
    clients = deployed(grid).clients
    assert clients.applied[2] > 4
    assert clients.epsilon.max() <= 3


@pytest.mark.parametrize("is_restarted", [True, False])
def test_a_rejected_site_joins_when_it_is_mended(tmp_path, caplog, is_restarted):
    grid = sites_grid(tmp_path, "rounds=5", speeds=(4.0 if is_restarted else 40.0,) * 3)
    (tmp_path / "2.csv").unlink()
    grid.clock.later(5 if is_restarted else 80, lambda: give(grid, 2, site_table(2)))
    if is_restarted:
        grid.clock.later(6, lambda: joins_late(grid, seconds=2))
    assert deployed(grid).clients.applied[2]
    assert caplog.text.count("node 1002 is rejected") == 1


@pytest.mark.parametrize("strategy", ["fedavg", "fedbuff"])
def test_no_task_is_sent_after_the_last_round(tmp_path, strategy):
    grid = grid_of(tmp_path, f"strategy={strategy}")
    run = deployed(grid)
    assert sum(each.metadata.message_type == TRAIN for each in grid.pushed) == (run.events.down_bytes > 0).sum() == 6


@pytest.mark.parametrize(("strategy", "good"), [("fedcompass", 0), ("fedavg", 0), ("fedbuff", 2), ("fedfix", 0)])
def test_a_run_whose_tasks_all_fail_ends_with_their_error(tmp_path, strategy, good):
    def tamper(asked, reply):
        fails = asked.metadata.message_type == TRAIN and asked.content["task"]["task"] >= good
        return Message(Error(2, "CUDA out of memory"), reply_to=asked) if fails else reply

    grid = grid_of(tmp_path, f"strategy={strategy}")
    grid.tamper = tamper
    with pytest.raises(fedsim.SimulationError, match="CUDA out of memory"):
        deployed(grid)
