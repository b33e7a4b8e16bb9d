"""The epsilon of each client under ``privacy=examples``: over all its tasks, with limits, resumes and earlier runs."""

from __future__ import annotations

from dataclasses import dataclass
from unittest import mock

import numpy as np
import pandas as pd
import pytest
import torch
from support.small_runs import flat, small

import fedsim
from fedsim import ConfigError, ExampleNoise, LocalSGD, Round, Stop
from fedsim.cli.main import main
from fedsim.communication.example_privacy import ExampleAccountant, PrivateSteps, epsilon_of_steps
from fedsim.communication.privacy import Releases, composed_epsilon, epsilon
from fedsim.communication.renyi import divergences
from fedsim.data.partitions import Natural
from fedsim.devices.availability import Markov
from fedsim.devices.faults import Faults
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.dpsgd import DPSGD
from fedsim.strategies.fedat import FedAT
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedcompass import FedCompass
from fedsim.strategies.fedfix import FedFix
from fedsim.strategies.hierfavg import HierFAVG
from fedsim.strategies.sa_srrw import SelfRepellentWalk

RULE = LocalSGD(batch_size=4, steps=2)
ORACLES = [(600, 30, 1, 20), (600, 30, 1, 2000), (6000, 30, 1, 2000), (60000, 256, 1.1, 14063)]


def private(strategy, privacy, rounds=500, partition_seed=None, **more):
    problem = small()
    problem.partition.seed = partition_seed
    return fedsim.simulate(strategy, problem, clients=8, cohort=3, privacy=privacy, stop=Stop(rounds=rounds), **more)


def from_events(run):
    """The releases of each client, from the steps of all its tasks."""
    steps = run.events.groupby("client")["steps"].sum().reindex(range(8), fill_value=0)
    columns = zip(steps, run.clients["noise_multiplier"], run.clients["samples"], strict=True)
    return [Releases(count, noise, min(1, 4 / max(n, 1))) for count, noise, n in columns]


@pytest.mark.parametrize(("n", "batch", "noise", "steps"), ORACLES)
def test_epsilon_is_that_of_opacus(n, batch, noise, steps):
    accountant = pytest.importorskip("opacus.accountants").RDPAccountant()
    accountant.history = [(noise, batch / n, steps)]
    assert epsilon_of_steps(steps, noise, batch / n, 1e-5) == pytest.approx(accountant.get_epsilon(1e-5), rel=1e-6)


@pytest.mark.parametrize(("rate", "noise"), [(1, 2), (0.05, 1), (0.5, 0.3), (0.001, 8), (0.2, 0.01)])
def test_the_search_finds_the_best_order(rate, noise):
    for steps in (0, 1, 50, 10**6):
        assert epsilon_of_steps(steps, noise, rate, 1e-5) == pytest.approx(epsilon(steps, noise, 1e-5, rate), rel=1e-9)


@pytest.mark.parametrize("strategy", [lambda: FedAvg(RULE, round=Round(over_selection=2)), lambda: FedBuff(RULE)])
def test_every_task_counts_also_if_its_update_is_not_used(strategy):
    run = private(strategy(), ExampleNoise(), 6, system=fedsim.System(faults=Faults(dropout=0.3)))
    assert set(run.events["outcome"]) > {"applied", "dropped"}
    assert list(run.clients["epsilon"]) == pytest.approx([composed_epsilon([each], 1e-5) for each in from_events(run)])
    assert run.guarantee.epsilon == run.clients["epsilon"].max() == run.metrics["epsilon"].iloc[-1]
    expected_batch = np.minimum(run.clients["samples"][run.events["client"]], 4).to_numpy()
    assert list(run.events["samples"]) == list(run.events["steps"] * expected_batch)


def test_a_row_of_the_metrics_counts_the_rounds_before_it():
    run = private(FedAvg(RULE, round=Round(sampling="online")), ExampleNoise(), 3)
    rate = run.clients["sampling_rate"].max()
    assert list(run.metrics["epsilon"]) == pytest.approx([epsilon(2 * rounds, 1.1, 1e-5, rate) for rounds in range(4)])


@pytest.mark.parametrize("is_absent", [False, True])
@pytest.mark.parametrize(
    "strategy",
    [FedAvg, FedBuff, FedAT, FedFix, DFedAvg, SelfRepellentWalk, lambda rule: FedCompass(LocalSGD(batch_size=4), 1, 3),
     lambda rule: AfaCd(LocalSGD(batch_size=4)), lambda rule: DPSGD(LocalSGD(batch_size=4)), HierFAVG],
)  # fmt: skip
def test_clients_spend_their_budget_and_the_run_ends(strategy, is_absent):
    system = fedsim.System(availability=Markov() if is_absent else None)
    run = private(strategy(RULE), ExampleNoise(noise_multiplier=2, budget=2), 10**4, system=system, eval_every=0)
    assert run.summary["stopped"] == "privacy budget"
    for (steps, _, rate), samples in zip(from_events(run), run.clients["samples"], strict=True):
        assert not samples or epsilon(steps, 2, 1e-5, rate) <= 2 < epsilon(steps + 2, 2, 1e-5, rate)


@pytest.mark.parametrize("strategy", [FedBuff, DFedAvg])
def test_each_client_gets_the_noise_for_its_epsilon(strategy):
    run = private(strategy(RULE), ExampleNoise(epsilon=3, tasks=3))
    clients = run.clients[run.clients["samples"] > 0]
    assert set(clients["private_steps"]) == {6}
    assert set(run.events["outcome"]) <= {"applied", "pending"}
    assert clients["noise_multiplier"].nunique() > 1
    assert clients["epsilon"].between(2.99, 3).all()


def test_a_task_that_the_budget_cuts_counts_only_the_examples_of_its_steps():
    strategy = FedCompass(LocalSGD(batch_size=4), min_steps=7, max_steps=7)
    run = private(strategy, ExampleNoise(noise_multiplier=2, budget=3), 6, eval_every=0)
    steps, batch = run.events["steps"], np.minimum(run.clients["samples"][run.events["client"]], 4).to_numpy()
    assert steps.between(1, 6).any()
    assert list(run.events["samples"]) == list(steps * batch)
    assert run.summary["samples"] == (steps * batch)[run.events["outcome"] == "applied"].sum()


def test_limits_that_allow_no_task_are_rejected():
    with pytest.raises(ConfigError, match=r"privacy\.budget=0\.01: the first task"):
        private(FedAvg(RULE), ExampleNoise(budget=0.01))
    with pytest.raises(ConfigError, match=r"set privacy\.tasks"):
        fedsim.simulate(FedBuff(), small(), clients=8, privacy=ExampleNoise(epsilon=1), stop=Stop(time_limit=5))


def test_code_of_the_user_is_listed_as_not_covered():
    @dataclass
    class Mine(LocalSGD):
        pass

    class Own(FedAvg):
        pass

    assert private(Own(Mine(steps=1)), ExampleNoise(), 1).guarantee.not_covered == (
        "what the strategy Own reads itself",
        "what the local rule Mine reads itself",
    )
    assert private(FedAvg(RULE), ExampleNoise(), 1).guarantee.not_covered == ()
    own_loss = small()
    own_loss = fedsim.Classification(own_loss.data, loss=lambda *each: torch.nn.functional.cross_entropy(*each))
    run = fedsim.simulate(FedAvg(RULE), own_loss, clients=2, cohort=1, privacy=ExampleNoise(), stop=Stop(rounds=1))
    assert run.guarantee.not_covered == ()  # it sees one example at a time
    assert RULE._private is None  # other runs use the same object


def hospitals(out, seed=0, target=None, initial=None, names="abc", **settings):
    sites = np.repeat(list(names), [15, 30, 60])
    frame = pd.DataFrame({"age": np.arange(105.0) % 17, "site": sites, "label": np.arange(105) % 2})
    problem = fedsim.Classification(
        fedsim.Dataset.from_frame(frame, client="site"), partition=Natural(seed=seed), **settings
    )
    more = {"stop": Stop(rounds=1, target=target), "seed": seed, "out": out, "initial": initial}
    return fedsim.simulate(FedAvg(RULE), problem, clients=3, cohort=3, privacy=ExampleNoise(), **more)


def test_what_reads_rows_without_noise_is_listed_or_left_out(tmp_path, caplog):
    run = hospitals(tmp_path / "run", target=1, class_weights="balanced")
    assert {"pooled class weights", "early stopping"} <= set(run.guarantee.not_covered)
    assert "Test and validation examples" in caplog.text
    assert "ranges" not in (run.path / "encoding.json").read_text()


def test_sites_inherit_their_own_epsilon_from_a_run_with_another_order(tmp_path):
    with mock.patch("fedsim.problems.labelled.in_order", lambda names: sorted(names, reverse=True)):
        first = hospitals(tmp_path / "first")
    second = hospitals(None, seed=1, initial=first.path / "model.safetensors")
    assert list(first.clients["natural_client"]) != list(second.clients["natural_client"])
    rates = first.clients.set_index("natural_client")["sampling_rate"]
    for site in second.clients.itertuples():
        both = [Releases(2, 1.1, rates[site.natural_client]), Releases(2, 1.1, site.sampling_rate)]
        assert site.epsilon == pytest.approx(composed_epsilon(both, 1e-5))


def test_other_sites_inherit_the_largest_epsilon(tmp_path):
    first = hospitals(tmp_path / "first")
    second = hospitals(None, initial=first.path / "model.safetensors", names="abd")
    worst = Releases(2, 1.1, first.clients["sampling_rate"].max())
    for site in second.clients.itertuples():
        assert site.epsilon == pytest.approx(composed_epsilon([worst, Releases(2, 1.1, site.sampling_rate)], 1e-5))


@pytest.mark.parametrize(("delta", "warns"), [(0.0399, False), (0.04, True)])
def test_a_delta_that_allows_to_publish_an_example_gets_a_warning(delta, warns, caplog):
    problem = fedsim.Classification(small(1).data, partition=fedsim.data.Iid(), validation=0)  # 25 examples
    fedsim.simulate(FedAvg(RULE), problem, clients=1, cohort=1, privacy=ExampleNoise(delta=delta), stop=Stop(rounds=1))
    assert ("take < 1 / 25" in caplog.text) == warns


def test_a_resumed_run_has_the_same_bits_and_epsilons(tmp_path):
    def stop(sim):
        if sim.round == 2:
            raise KeyboardInterrupt

    def run(**more):
        return private(FedBuff(RULE), ExampleNoise(epsilon=4), 5, **more)

    saved = {"out": tmp_path / "run", "checkpoint": fedsim.CheckpointSchedule(events=1)}
    with pytest.raises((KeyboardInterrupt, fedsim.FedsimError)):
        run(observer=stop, **saved)
    whole, resumed = run(), run(resume=True, **saved)
    assert torch.equal(flat(whole), flat(resumed))
    assert whole.clients.equals(resumed.clients)


def test_a_continued_run_counts_the_tasks_that_started_at_its_first_end(tmp_path):
    saved = {"out": tmp_path / "run", "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
    private(FedAvg(RULE), ExampleNoise(), 2, **saved)
    continued, whole = (
        private(FedAvg(RULE), ExampleNoise(), 4, resume=True, **saved),
        private(FedAvg(RULE), ExampleNoise(), 4),
    )
    assert torch.equal(flat(whole), flat(continued))
    assert list(whole.metrics["epsilon"]) == list(continued.metrics["epsilon"])
    assert list(whole.events["steps"]) == list(continued.events["steps"])


@pytest.mark.parametrize("strategy", ["fedavg", "fedfix", "fedcompass"])
def test_a_larger_budget_brings_clients_back(tmp_path, capsys, strategy):
    words = "data=digits model.hidden=[4] clients=3 partition=iid privacy=examples local.batch_size=100 eval_every=0"
    out = str(tmp_path / "run")
    limits = ["privacy.noise_multiplier=2", "privacy.budget=4", "checkpoint.keep_final=true"]
    assert main(["run", *words.split(), f"strategy={strategy}", *limits, f"out={out}"]) == 0
    assert "one example of a client" in capsys.readouterr().out
    before = fedsim.load(out).clients["private_steps"]
    assert main(["resume", out, "privacy.budget=6"]) == 0
    run = fedsim.load(out)
    assert (run.clients["private_steps"] > before).all()
    assert list(run.clients["private_steps"]) == list(run.events.groupby("client")["steps"].sum())
    assert 4 < run.guarantee.epsilon <= 6


@pytest.mark.parametrize("seed", [0, 1])
def test_the_run_of_the_initial_model_counts(tmp_path, seed):
    first = private(FedAvg(RULE), ExampleNoise(), 4, out=tmp_path / "first")
    initial = first.path / "model.safetensors"
    second = private(FedAvg(RULE), ExampleNoise(noise_multiplier=2), 3, initial=initial, partition_seed=seed)
    assert (second.guarantee.earlier_runs, second.guarantee.not_covered) == (1, ())
    for client, own in enumerate(from_events(second)):
        both = [composed_epsilon([each, own], 1e-5) for each in from_events(first)]
        if seed:  # its examples may have had any client
            assert second.clients["epsilon"][client] >= max(both) * (1 - 1e-9)
        else:
            assert second.clients["epsilon"][client] == pytest.approx(both[client])
    of_clients = private(FedAvg(RULE, weighting="uniform"), fedsim.GaussianNoise(), 1, initial=initial)
    assert "the initial model" in of_clients.guarantee.not_covered


@pytest.mark.parametrize("batches", [(8, 2), (2, 8)])
def test_the_least_private_steps_of_a_client_count_for_all_of_them(batches):
    class TwoJobs(FedAvg):
        def dispatch(self, fed, clients):
            return fed.dispatch(clients, job="later" if fed.round else "train")

    first, later = (LocalSGD(batch_size=size, steps=2) for size in batches)
    strategy = TwoJobs(first)
    strategy.jobs["later"] = later
    run = fedsim.simulate(strategy, small(2), clients=1, cohort=1, privacy=ExampleNoise(), stop=Stop(rounds=2))
    assert run.guarantee.epsilon == pytest.approx(epsilon(4, 1.1, 1e-5, 8 / run.clients["samples"][0]))


def accountant_for(privacy, **more):
    return ExampleAccountant(PrivateSteps(privacy, privacy.tasks, RULE, False), np.array([40, 8]), **more)


def test_reserved_steps_count_later_and_earlier_runs_at_once():
    accountant = accountant_for(ExampleNoise(tasks=2), needs_all=True)
    accountant.earlier = 3 * divergences(0.1, 1.1)[None]
    accountant.reserve(0, 2, 4)
    accountant.count_reserved()
    accountant.reserve(0, 5, 4)
    assert accountant.counted_steps().tolist() == [2, 0]
    assert accountant.epsilon_of(0) == pytest.approx(epsilon(3 + 2, 1.1, 1e-5, 0.1))
    accountant.review([0])
    assert accountant.retired.tolist() == [True, True]


def test_a_budget_allows_thousands_of_steps():
    assert accountant_for(ExampleNoise(budget=epsilon(5000.5, 1.1, 1e-5, 0.1))).steps_left(0, 4) == 5000
