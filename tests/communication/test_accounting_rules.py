"""Plans, budgets and stated guarantees of both kinds of privacy, decided without runs."""

from __future__ import annotations

import copy
import json
import math
from dataclasses import replace

import numpy as np
import pytest
from support.written_runs import write_run

from fedsim import ConfigError, ExampleNoise, GaussianNoise, LocalSGD, Stop
from fedsim.communication.example_privacy import ExampleAccountant, PrivateSteps
from fedsim.communication.privacy import Accountant, Inherited, Releases, epsilon
from fedsim.formats.epsilons import with_true_privacy
from fedsim.runs import Run
from fedsim.runs.guarantee import TOO_SMALL, Guarantee, guarantee_of
from fedsim.runs.preparation.noise_level import choose_noise
from fedsim.runs.preparation.private_plan import private_jobs
from fedsim.runs.provenance.initial_privacy import as_identity, stored_with
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.hierfavg import HierFAVG

RULE, DELTA = LocalSGD(batch_size=None, steps=2), 1e-5


def accountant_for(steps, samples=(4, 0, 4), tasks=None, **options):
    """An accountant whose budget allows exactly so many steps."""
    privacy = ExampleNoise(noise_multiplier=3, budget=epsilon(steps + 0.5, 3, DELTA))
    return ExampleAccountant(PrivateSteps(privacy, tasks, RULE, False), np.array(samples), **options)


def train(accountant, client, steps=2):
    accountant.reserve(client, steps, None)
    accountant.review([client])
    accountant.count_reserved()


@pytest.mark.parametrize(
    ("steps", "options", "tasks", "retired"),
    [
        (5, {}, 2, [True, False, False]),
        (6, {}, 3, [True, False, False]),
        (5, {"shortens_tasks": True}, 3, [True, False, False]),
        (5, {"needs_all": True}, 2, [True, False, True]),
        (9, {"tasks": 2}, 2, [True, False, False]),
    ],
)
def test_a_client_retires_when_its_next_task_would_exceed_a_limit(steps, options, tasks, retired):
    accountant = accountant_for(steps, **options)
    for _ in range(tasks):
        assert not accountant.retired.any()
        train(accountant, 0, min(2, accountant.steps_left(0, None)))
    made = min(steps, 2 * tasks)
    columns = {name: each.tolist() for name, each in accountant.columns().items()}
    assert (columns["retired"], columns["private_steps"]) == (retired, [made, 0, 0])
    assert columns["epsilon"] == pytest.approx([epsilon(made, 3, DELTA), 0, 0])
    assert (columns["sampling_rate"][0], columns["noise_multiplier"][0]) == (1, 3)
    assert accountant.is_spent == retired[2]


@pytest.mark.parametrize(("steps", "back"), [(2, []), (3, []), (4, [0])])
def test_a_larger_budget_brings_back_the_clients_that_it_allows_a_task(steps, back):
    stopped = accountant_for(3)
    train(stopped, 0), train(stopped, 2, 3)
    resumed = accountant_for(steps)
    assert resumed.restore(copy.deepcopy(stopped.snapshot())).tolist() == back
    assert resumed.retired.tolist() == [not back, False, True]
    assert resumed.epsilons.tolist() == stopped.epsilons.tolist()


@pytest.mark.parametrize(
    ("strategy", "stop", "tasks", "expected"),
    [
        (lambda: FedAvg(RULE), Stop(rounds=6), None, [3] * 4),
        (lambda: FedAvg(RULE), Stop(rounds=7), None, [4] * 4),
        (lambda: FedAvg(RULE), Stop(rounds=7), 9, [9] * 4),
        (lambda: FedAvg(RULE), Stop(rounds=6, updates=5), None, [2] * 4),
        (lambda: FedAvg(RULE), Stop(rounds=6, updates=50), None, [3] * 4),
        (lambda: FedAvg(RULE), Stop(rounds=None, updates=20), None, [5] * 4),
        (lambda: FedAvg(RULE), Stop(rounds=1), None, [1] * 4),
        (lambda: HierFAVG(RULE, 3), Stop(rounds=4), None, [12, 4, 4, 4]),
        (lambda: AfaCd(RULE.replace(steps=None), max_steps=2), Stop(rounds=6), None, [3] * 4),
    ],
)
def test_each_client_gets_the_least_noise_for_its_planned_steps(strategy, stop, tasks, expected):
    strategy, privacy = strategy(), ExampleNoise(epsilon=3, tasks=tasks)
    jobs = private_jobs(strategy, privacy, stop, 2, np.arange(4), np.array([0, 1, 1, 1]), is_secret=True)
    plan = jobs["train"]._private
    assert (plan.is_secret, strategy.jobs["train"]._private) == (True, None)
    assert [plan.tasks_of(client) for client in range(4)] == expected
    for client, count in enumerate(expected):
        noise = plan.noise_multiplier(client, 10)
        assert epsilon(2 * count, noise, DELTA) <= 3 < epsilon(2 * count, 0.998 * noise, DELTA)


def test_epsilon_needs_the_length_of_a_run():
    endless, arguments = Stop(rounds=None, time_limit=5), (2, np.arange(4))
    with pytest.raises(ConfigError, match="needs the length"):
        private_jobs(FedAvg(RULE), ExampleNoise(epsilon=3), endless, *arguments, is_secret=False)
    plan = private_jobs(FedAvg(RULE), ExampleNoise(), endless, *arguments, is_secret=False)["train"]._private
    assert (plan.tasks_of(0), plan.noise_multiplier(0, 10)) == (None, 1.1)


@pytest.mark.parametrize("correlation", [0, 0.5])
def test_a_node_chooses_the_noise_for_a_client_that_takes_part_in_every_round(correlation):
    accountant = Accountant(GaussianNoise(epsilon=3, correlation=correlation), 4)
    choose_noise(accountant, FedAvg(), Stop(rounds=5))
    assert accountant.epsilon() == 0
    effects = sum(np.append(np.zeros(round), correlation ** np.arange(60 - round)) for round in range(5))
    noise = accountant.privacy.noise_multiplier
    assert epsilon(effects @ effects, noise, DELTA) <= 3 < epsilon(effects @ effects, 0.998 * noise, DELTA)


PLAIN = Guarantee(1.23456, 1e-5, "replace", 0.7)
TERMS = "delta 1e-05, noise multiplier 0.7"
REPLACED = f"{TERMS}, a client is replaced by another"


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({}, f"1.235 ({REPLACED})"),
        ({"epsilon": math.inf}, f"inf ({REPLACED})"),
        ({"earlier_runs": 1}, f"1.235 ({REPLACED}, with 1 earlier run)"),
        ({"earlier_runs": 2}, f"1.235 ({REPLACED}, with 2 earlier runs)"),
        ({"not_covered": ("a", "b")}, f"1.235 ({REPLACED}; does not cover a, b)"),
        ({"neighbours": None}, f"1.235 ({TERMS}; {TOO_SMALL})"),
    ],
)
def test_a_guarantee_is_stated_and_read_again_with_all_its_terms(fields, text):
    guarantee = replace(PLAIN, **fields)
    assert guarantee.describe() == f"epsilon {text}"
    entry = json.loads(json.dumps(guarantee.as_json(), allow_nan=False))
    assert ("earlier_runs" in entry) == ("earlier_runs" in fields)
    assert guarantee_of({"privacy": entry}) == guarantee


def test_a_summary_without_releases_has_not_counted_its_initial_model():
    def gaps(neighbours, **summary):
        entry = replace(PLAIN, neighbours=neighbours, not_covered=("a",)).as_json()
        run = Run(None, {"initial": "model.safetensors"}, {"fedsim": "0.2.0"})
        return guarantee_of(with_true_privacy({"privacy": entry, **summary}, run)).not_covered

    assert gaps("replace") == ("a", "the initial model")
    assert gaps("replace", releases={}) == gaps("example") == ("a",)


def test_a_resumed_run_inherits_what_its_manifest_has_if_these_are_releases(tmp_path):
    assert stored_with(None) is stored_with(tmp_path) is None
    assert as_identity(Inherited()) == {}
    manifest = write_run(tmp_path) / "manifest.json"
    assert stored_with(tmp_path) is None

    def stored(*numbers):
        inherited = Inherited((Releases(*numbers),), 34, ("a",))
        manifest.write_text(json.dumps(json.loads(manifest.read_text()) | as_identity(inherited)))
        return stored_with(tmp_path)

    for numbers in (0, 0.01, 1), (2.5, 3, 0.01):
        assert stored(*numbers) == ((numbers,), 34, ("a",))
    for numbers in (-0.5, 1, 1), (math.inf, 1, 1), (1, 0, 1), (1, math.inf, 1), (1, 1, 0), (1, 1, 1.5):
        assert stored(*numbers) == ((), 0, ("the initial model",))
