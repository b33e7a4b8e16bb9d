"""What the README's seven methods and the privacy mechanisms decide from their settings alone."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from fedsim import ConfigError, ExampleNoise, GaussianNoise, LocalSGD, Reply, Round, Task
from fedsim.aggregation import Adam
from fedsim.aggregation.robust import Median
from fedsim.core.randomness import Randomness
from fedsim.local_rules import SAM
from fedsim.strategies.afa import AfaCd, AfaCs
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedadmm import AugmentedSGD, FedADMM
from fedsim.strategies.fedau import FedAU, KnownProbability
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedcompass import FedCompass
from fedsim.strategies.scaffold_m import ScaffoldMomentum, ScaffoldMomentumVR
from fedsim.topology import Star

# The values that are just allowed, and those that are just not.
POSITIVE = [1e-3, 5], [0, -1, "a"]
NOT_NEGATIVE = [0, 5], [-1e-3, "a"]
FROM_ONE = [1, 5.5], [0.999]
SHARE = [1e-3, 1], [0, 1.001]
PROPER_SHARE = [1e-3, 0.999], [0, 1]
COUNT = [1, 5], [0, 1.5]
WEIGHTING = ["samples", "uniform"], ["equal"]
SWITCH = [True, False], [1]

RANGES = {
    FedAvg: {"server_lr": POSITIVE, "weighting": WEIGHTING},
    FedAU: {"cutoff": COUNT, "weighting": WEIGHTING, "server_lr": POSITIVE},
    KnownProbability: {"probability": SHARE, "weighting": WEIGHTING, "server_lr": POSITIVE},
    AfaCd: {
        "server_lr": POSITIVE, "buffer_size": COUNT, "max_steps": ([1, 10**9], [0, 10**9 + 1]),
        "pause": ([0, 1e9], [-1e-3, 1e9 + 1]), "weighting": WEIGHTING,
    },
    ScaffoldMomentum: {"beta": SHARE, "weighting": WEIGHTING, "server_lr": POSITIVE},
    ScaffoldMomentumVR: {"beta": SHARE, "weighting": WEIGHTING, "server_lr": POSITIVE},
    FedADMM: {
        "rho": POSITIVE, "server_lr": POSITIVE, "later_server_lr": POSITIVE, "grid": POSITIVE, "weighting": WEIGHTING,
        "random_epochs": ([1, 10**6], [0, 10**6 + 1]), "switch_round": ([0, 5], [-1]), "released": SWITCH,
        "warm_start": SWITCH,
    },
    AugmentedSGD: {"penalty": POSITIVE},
    FedCompass: {
        "min_steps": ([1, 100], [0, 10**9 + 1]), "max_steps": ([20, 10**9], [0, 19, 10**9 + 1]),
        "latest_factor": FROM_ONE, "speed_momentum": SHARE, "join_factor": FROM_ONE, "weighting": WEIGHTING,
        "server_lr": POSITIVE, "normalise": SWITCH, "stale_updates": (["discount", "amplify"], ["a"]),
        "first_steps": (["min", "max"], ["a"]), "staleness_at": (["arrival", "aggregation"], ["a"]),
        "late_updates": (["all", "latest"], ["a"]),
    },
    DFedAvg: {"gossip": ([1, 10**6], [0, 10**6 + 1]), "merge_from": ([0, 5], [-1]), "merge_until": ([None], [0, 1])},
    SAM: {"rho": NOT_NEGATIVE},
    Round: {
        "over_selection": FROM_ONE, "deadline": POSITIVE, "partial_work": ([0, 1], [-1e-3, 1.001]),
        "sampling": (["fixed", "binomial", "online"], ["a"]), "stragglers": (["cancel", "late"], ["a"]),
    },
    GaussianNoise: {
        "noise_by": (["server", "client"], ["a"]), "clip": POSITIVE, "noise_multiplier": NOT_NEGATIVE,
        "quantile": PROPER_SHARE, "delta": PROPER_SHARE, "budget": POSITIVE, "epsilon": POSITIVE,
        "neighbours": (["add_remove", "zero_out"], ["replace"]), "correlation": ([0, 0.999], [-1e-3, 1]),
    },
    ExampleNoise: {
        "clip": POSITIVE, "noise_multiplier": NOT_NEGATIVE, "delta": PROPER_SHARE, "budget": POSITIVE,
        "epsilon": POSITIVE, "tasks": COUNT,
    },
}  # fmt: skip


@pytest.mark.parametrize("part", RANGES)
def test_a_setting_is_kept_within_its_range_and_named_outside_of_it(part):
    for key, (allowed, rejected) in RANGES[part].items():
        for value in allowed:
            made = part(**{key: value})
            assert getattr(made, key, value) in (value, [value]), key
        for value in rejected:
            with pytest.raises(ConfigError, match=f"^{key}="):
                part(**{key: value})


@pytest.mark.parametrize(
    ("method", "parts"),
    [
        (FedAvg, "round server aggregator"),
        (FedAU, "round server"),
        (KnownProbability, "round server"),
        (AfaCd, "server"),
        (ScaffoldMomentum, "round server"),
        (ScaffoldMomentumVR, "round"),
        (FedADMM, "round"),
        (FedCompass, "server"),
        (DFedAvg, "topology"),
    ],
)
def test_a_method_uses_the_parts_that_it_gets(method, parts):
    offered = {"round": Round(sampling="binomial"), "server": Adam(), "aggregator": Median(), "topology": Star()}
    given = {name: offered[name] for name in parts.split()}
    made = method(LocalSGD(lr=0.375), **given)
    assert made.jobs["train"].lr == 0.375
    assert [type(getattr(made, name)) for name in given] == list(map(type, given.values()))
    assert "round" not in given or made.sampling == "binomial"


ONLINE, STEPS = Round(sampling="online"), LocalSGD(steps=3)


@pytest.mark.parametrize(
    ("method", "key", "without_effect", "with_effect"),
    [
        (FedAvg, "selection", {"round": Round(sampling="binomial")}, {}),
        (FedAvg, "cohort", {"round": ONLINE}, {"round": Round(sampling="binomial")}),
        (FedAvg, "round.stragglers", {}, {"round": Round(deadline=1)}),
        (FedAvg, "round.stragglers", {}, {"round": Round(over_selection=2)}),
        (FedADMM, "strategy.bits", {}, {"grid": 0.1}),
        (FedADMM, "strategy.switch_round", {}, {"later_server_lr": 0.5}),
        (FedADMM, "local.epochs", {"random_epochs": 2}, {}),
        (FedADMM, "local.steps", {"random_epochs": 2}, {}),
        (FedADMM, "cohort", {"round": ONLINE, "random_epochs": 2}, {}),
        (AfaCd, "strategy.max_steps", {"local": STEPS}, {}),
        (FedCompass, "strategy.stale_updates", {"staleness": "constant"}, {}),
        (FedCompass, "strategy.staleness_at", {"staleness": "constant"}, {}),
        (FedCompass, "strategy.staleness_b", {}, {"staleness": "hinge"}),
        (FedCompass, "strategy.first_steps", {"min_steps": 5, "max_steps": 5}, {}),
    ],
)
def test_a_setting_is_unused_only_with_its_reason(method, key, without_effect, with_effect):
    assert method(**without_effect).unused_settings()[key].startswith("with ")
    assert key not in method(**with_effect).unused_settings()


@pytest.mark.parametrize(
    ("method", "settings", "tasks", "longest", "steps_vary"),
    [
        (FedAvg, {}, 12, None, False),
        (FedAvg, {"round": Round(over_selection=1.1)}, 13.2, None, False),
        (FedAvg, {"round": Round(over_selection=9)}, 30, None, False),
        (FedAvg, {"round": Round(partial_work=0.1)}, 12, None, True),
        (FedAU, {}, 30, None, False),
        (AfaCd, {"local": STEPS}, 12, None, False),
        (AfaCd, {"max_steps": 1}, 12, 1, False),
        (AfaCd, {"max_steps": 2}, 12, 2, True),
        (FedADMM, {}, 12, None, False),
        (FedADMM, {"local": STEPS, "random_epochs": 1}, 12, 4, False),
        (FedADMM, {"local": STEPS, "random_epochs": 2}, 12, 8, True),
        (FedADMM, {"random_epochs": 1, "round": Round(partial_work=0.1)}, 12, 4, True),
        (FedCompass, {"min_steps": 7, "max_steps": 7}, 12, 7, False),
        (FedCompass, {"min_steps": 7, "max_steps": 7, "join_factor": 1.5}, 12, 10, True),
    ],
)
def test_the_work_for_which_the_noise_is_chosen(method, settings, tasks, longest, steps_vary):
    workload = method(**settings).planned_workload(30, 10, np.arange(25), None)
    assert (workload.tasks, workload.steps_vary) == (pytest.approx(tasks), steps_vary)
    if longest is None:
        assert workload.longest_task is None
    else:
        rule = workload.longest_task
        assert np.ravel(rule.local_steps(np.array([0]), np.array([4 * rule.batch_size]))).tolist() == [longest]


def federation(*samples, **more):
    """As much of ``fed`` as the methods' arithmetic reads."""
    model = torch.ones(2, dtype=torch.float64)
    fields = {"samples": np.array(samples), "clients": len(samples), "model": model, "layout": model, "round": 1}
    return SimpleNamespace(**fields, samples_may_change=True, rng=Randomness(0), **more)


def reply(client, *delta):
    task = Task(client, client, "train", None, 0, 1, 0.0)
    return Reply(task, 1.0, 1, {"delta": torch.tensor(delta, dtype=torch.float64)})


def test_fedadmm_sends_either_its_model_or_the_codes_of_it():
    for grid, names in (None, []), (0.5, ["theta"]):
        method, fed = FedADMM(grid=grid), federation(1)
        method.start(fed)
        assert (method.sends_model, list(method.message(fed, None))) == (not names, names)


def test_fedadmm_draws_one_to_all_epochs():
    method, clients = FedADMM(LocalSGD(batch_size=5), random_epochs=3), np.arange(60)
    fed = federation(*[10] * 60)
    first = method.local_steps(fed, clients).tolist()
    assert set(first) == {2, 4, 6}
    assert method.local_steps(fed, clients[7:]).tolist() == first[7:]
    method.draws += 1
    assert method.local_steps(fed, clients).tolist() != first


@pytest.mark.parametrize("weighting", ["samples", "uniform"])
def test_fedadmm_weights_earlier_updates_anew_if_the_clients_change(weighting):
    def model(method, before):
        fed = federation(*before)
        method.start(fed)
        method.aggregate(fed, [reply(0, 3, 5), reply(1, -2, 9)])
        fed.samples = np.array([1, 3, 4])
        method.on_samples(fed, np.array(before))
        return method.aggregate(fed, [reply(1, 1, 1)]).tolist()

    shares = [1, 3, 4] if weighting == "samples" else None
    expected = np.average([[3, 5], [-1, 10], [1, 1]], axis=0, weights=shares)
    assert model(FedADMM(weighting=weighting), [5, 2, 0]) == pytest.approx(expected)
    model(FedADMM(weighting=weighting, server_lr=1), [2, 6, 8])
    for key in ("server_lr", "later_server_lr"):
        with pytest.raises(ConfigError, match="cannot give the earlier updates"):
            model(FedADMM(weighting=weighting, **{key: 1}), [5, 2, 0])


def test_fedau_and_fedcompass_follow_a_client_that_joins():
    fedau, compass, fed = FedAU(), FedCompass(), federation(1, 0)
    fedau.start(fed), compass.start(fed)
    fedau.draws, fed.samples = 6, np.array([1, 3])
    fedau.on_samples(fed, np.array([1, 0])), compass.on_samples(fed, np.array([1, 0]))
    assert compass.p == [0.25, 0.75]
    fedau.draws = 8
    fedau.aggregate(fed, [reply(0, 1, 0), reply(1, 0, 1)])
    fedau.draws = 9  # their first intervals had eight rounds and two
    assert [fedau.weights_on_arrival(fed, reply(client, 0, 0)) for client in (0, 1)] == [{"delta": 4}, {"delta": 1}]
    assert fedau.aggregate(fed, [reply(0, 1, 0), reply(1, 0, 1)]).tolist() == [1 + 8 / 2, 1 + 2 / 2]


@pytest.mark.parametrize(("probability", "chance"), [(None, 0.8 * 4 / 7), (0.25, 0.25), ([0.25] * 5, 0.25)])
def test_a_known_probability_includes_the_repeated_draw(probability, chance):
    """Of the 7 cohorts of three idle clients that are not empty, 4 have the first one."""
    method = KnownProbability(probability=probability, round=Round(sampling="binomial"), server_lr=3)
    drawn = []
    fed = federation(1, 1, 1, 1, 0, cohort=2, online_share=0.8, idle=lambda: np.arange(3))
    fed.dispatch = lambda clients, *_, **__: drawn.append(tuple(clients)) or list(clients)
    method.start(fed)
    for _ in range(60):
        method._begin_round(fed)
    assert len(set(drawn)) == 7
    assert method.aggregate(fed, [reply(0, 1, 2)]).tolist() == pytest.approx(1 + 3 * np.array([1, 2]) / 4 / chance)
    assert method.weights_on_arrival(fed, reply(0, 1, 2)) == {"delta": pytest.approx(1 / 4 / chance)}
    assert method.settings_listed_by_client() == ({"strategy.probability"} if isinstance(probability, list) else set())


@pytest.mark.parametrize(
    ("method", "settings", "in_flight", "updates", "advice"),
    [
        (AfaCd, {}, 50, 900, None),
        (AfaCs, {}, 50, 100, "try rounds=null time_limit=40"),
        (AfaCd, {"server_lr": 0.1}, 50, 100, "try rounds=null time_limit=40"),
        (AfaCd, {}, 40, 100, None),
        (FedCompass, {}, 50, 100, "by time: rounds=null time_limit=40"),
        (FedCompass, {}, 50, 900, None),
        (FedCompass, {"server_lr": 0.5}, 50, 100, None),
        (FedCompass, {"stale_updates": "amplify"}, 50, 100, None),
        (FedCompass, {"staleness": "constant"}, 50, 100, None),
    ],
)
def test_a_hint_follows_a_short_or_stale_run_with_the_defaults(method, settings, in_flight, updates, advice):
    fed = federation(1, in_flight=in_flight, updates=updates, cohort=10, now=8.0, round_limit=1)
    hint = method(**settings).hint_after_run(fed)
    assert hint is None if advice is None else hint.endswith(advice)
