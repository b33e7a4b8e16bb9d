"""The epsilon of whole runs: its neighbours, rounds without updates, the chosen noise, and what a run says about it."""

from __future__ import annotations

import dataclasses
import math
import shutil
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from support import Given, hashes, interrupted, plain_system
from support.releases import unpacked

import fedsim
from fedsim import ConfigError, Dataset, GaussianNoise, LocalSGD, Quadratic, Round, Stop
from fedsim.cli.main import main
from fedsim.communication.attacks import Alie
from fedsim.communication.privacy import epsilon
from fedsim.data.partitions import Iid
from fedsim.devices import Faults
from fedsim.devices.availability import Markov
from fedsim.devices.compute import ConstantCompute
from fedsim.devices.network import ConstantNetwork
from fedsim.local_rules.curriculum import Curriculum
from fedsim.problems.models import Logistic, Mlp
from fedsim.runs.guarantee import guarantee_of
from fedsim.simulation.selection import Fastest, PowerOfChoice
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedfix import FedFix
from fedsim.strategies.fedhyper import FedHyper
from fedsim.strategies.lora import LoRA
from fedsim.strategies.spiderboost import SpiderBoost
from fedsim.strategies.svrs import SVRS


def fedavg(**round: Any) -> FedAvg:
    return FedAvg(weighting="uniform", round=Round(**round))


def simulate(strategy: fedsim.Strategy, privacy: Any = None, problem: Any = None, **more: Any) -> fedsim.Run:
    settings = {"clients": 20, "cohort": 5, "stop": Stop(rounds=6), **more}
    return fedsim.simulate(strategy, problem or Quadratic(dimension=3), privacy=privacy, **settings)


# ---- neighbours ----------------------------------------------------------------------------------------


class Pull(Quadratic):
    """Clients 0 to 3 pull to the left, client 4 to the right."""

    def prepare(self, clients: int, randomness: Any) -> None:
        super().prepare(clients, randomness)
        self.centres[:4], self.centres[4:] = -1000.0, 1000.0


@pytest.mark.parametrize(
    ("make", "neighbours"),
    [
        (lambda z: (fedavg(), GaussianNoise(noise_multiplier=z)), "replace"),
        (lambda z: (fedavg(over_selection=1.2), GaussianNoise(noise_multiplier=z)), "replace"),
        (lambda z: (FedBuff(), GaussianNoise(noise_multiplier=z)), "replace"),
        (lambda z: (SpiderBoost(lr=1.0, noise=z), None), "replace"),
        (lambda z: (fedavg(sampling="online"), GaussianNoise(noise_multiplier=z)), "add_remove"),
        (lambda z: (SpiderBoost(lr=1.0, noise=z, round=Round(sampling="online")), None), "add_remove"),
    ],
)
def test_epsilon_is_that_of_the_measured_sensitivity(make: Any, neighbours: str) -> None:
    def one_round(z: float, clients: int, seed: int = 0) -> tuple[float, Any]:
        strategy, privacy = make(z)
        cohort = 4 if neighbours == "replace" else clients
        system = plain_system(Given(*[2.0, 2.0, 2.0, 2.0, 1.5][:clients]))
        run = simulate(
            strategy, privacy, Pull(1, 1, 1), system=system, clients=clients, cohort=cohort, stop=Stop(1), seed=seed
        )
        return cohort * float(run.model["x"]), run.summary["privacy"]

    sensitivity = max(one_round(0, 5, seed)[0] - one_round(0, 4, seed)[0] for seed in (1, 2, 3))
    stated = one_round(3, 5)[1]
    assert stated["neighbours"] == neighbours
    assert stated["epsilon"] == pytest.approx(epsilon(1, 3 / sensitivity, 1e-5))


@pytest.mark.parametrize(
    "make",
    [
        lambda which: (fedavg(), GaussianNoise(neighbours=which, quantile=0.5)),
        lambda which: (fedavg(sampling="binomial"), GaussianNoise("client", neighbours=which)),
        lambda which: (FedFix(weighting="uniform"), GaussianNoise("client", neighbours=which)),
        lambda which: (SpiderBoost(neighbours=which), None),
    ],
)
def test_zero_out_has_the_same_model_and_half_the_sensitivity(make: Any) -> None:
    replaced, zeroed = (simulate(*make(which)) for which in ("add_remove", "zero_out"))
    assert torch.equal(replaced.model["x"], zeroed.model["x"])
    most = replaced.events.dropna(subset="arrived").client.value_counts().max()
    assert (replaced.guarantee.neighbours, replaced.guarantee.epsilon) == ("replace", epsilon(most, 0.5, 1e-5))
    assert (zeroed.guarantee.neighbours, zeroed.guarantee.epsilon) == ("zero_out", epsilon(most, 1.0, 1e-5))


def test_a_cancelled_upload_is_a_release_of_the_client() -> None:
    system = fedsim.System(ConstantCompute(), ConstantNetwork(up=1e-6))
    run = simulate(fedavg(sampling="online", deadline=100), GaussianNoise("client"), system=system, cohort=20)
    assert run.summary["updates"] == 0 < run.summary["up_bytes"]
    assert run.guarantee.epsilon == epsilon(6, 0.5, 1e-5)


# ---- rounds without updates ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "make",
    [
        lambda round: (FedAvg(weighting="uniform", round=round), GaussianNoise(clip=2.0, noise_multiplier=3.0)),
        lambda round: (FedHyper(server_bound=1, weighting="uniform", round=round), GaussianNoise("server", 2.0, 3.0)),
        lambda round: (SpiderBoost(lr=1.0, period=1, noise=3.0, bound=2.0, round=round), None),
    ],
)
def test_rounds_without_updates_get_the_whole_noise(make: Any) -> None:
    run = simulate(*make(Round(deadline=1e-6)), Quadratic(dimension=2000), stop=Stop(rounds=4))
    assert (run.summary["updates"], run.summary["version"], run.guarantee.epsilon) == (0, 4, 0)
    assert float(run.model["x"].std()) == pytest.approx(math.sqrt(4) * 3.0 * 2.0 / 5, rel=0.08)


def test_without_noise_such_rounds_are_those_of_the_plain_run() -> None:
    def model(privacy: Any) -> torch.Tensor:
        strategy = FedAvg(weighting="uniform", server=fedsim.Momentum())
        run = simulate(strategy, privacy, system=fedsim.System(faults=Faults(dropout=0.5)), cohort=1, stop=Stop(12))
        assert 0 < run.summary["version"] < 12
        return run.model["x"]

    assert torch.equal(model(None), model(GaussianNoise(clip=1e9, noise_multiplier=0)))


def test_spiderboost_does_not_use_a_repeated_draw() -> None:
    strategy = SpiderBoost(noise=1e-12, period=1, round=Round(sampling="binomial"))
    steps = simulate(strategy, clients=4, cohort=1, stop=Stop(rounds=20)).metrics.distance.diff().abs()
    assert (steps < 1e-9).any()
    assert (steps > 1e-3).any()


# ---- what is clipped -----------------------------------------------------------------------------------


def table() -> Dataset:
    x = np.random.default_rng(0).normal(size=(60, 8)).astype("float32")
    return Dataset.from_arrays(x, x[:, 0] > 0, scaling="none")


@pytest.mark.parametrize("method", ["naive", "frozen_a", "stacked", "exact", "fedadmm"])
def test_the_change_is_clipped_and_not_the_state(method: str) -> None:
    def model(clip: float | None, rounds: int = 2) -> torch.Tensor:
        local = LocalSGD(lr=0.01, steps=2, clip=1.0)
        strategy = FedADMM(local, weighting="uniform") if method == "fedadmm" else LoRA(local, method, 2, 2, "uniform")
        privacy = None if clip is None else GaussianNoise("client", clip, noise_multiplier=0)
        problem = fedsim.Classification(table(), Mlp(4), Iid())
        run = simulate(strategy, privacy, problem, clients=3, cohort=3, stop=Stop(rounds), eval_every=0)
        return torch.cat([each.flatten() for each in run.model.values()])

    plain = model(None)
    assert torch.equal(model(0.1), plain)  # two steps of at most 0.01, which FedADMM counts twice
    assert not torch.equal(model(0.001), plain)
    torch.testing.assert_close(model(1e-9, rounds=1), model(1e-9), rtol=0, atol=1e-6)


# ---- privacy.epsilon -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("round", "settings", "more"),
    [
        ({}, {}, {}),
        ({}, {}, {"selection": Fastest(), "seed": 3}),
        ({}, {"neighbours": "zero_out", "quantile": 0.5}, {"clients": 7}),
        ({"sampling": "binomial"}, {}, {}),
        ({"sampling": "binomial"}, {"noise_by": "client"}, {}),
        ({"sampling": "online"}, {}, {"cohort": 20}),
    ],
)
def test_the_chosen_noise_uses_up_epsilon(round: Any, settings: Any, more: Any, caplog: Any) -> None:
    privacy = GaussianNoise(epsilon=8, **settings)
    run = simulate(fedavg(**round), privacy, **more)
    assert 7.98 < run.guarantee.epsilon <= 8
    assert "worst case" not in caplog.text
    given = dataclasses.replace(privacy, epsilon=None, noise_multiplier=run.guarantee.noise_multiplier)
    same = simulate(fedavg(**round), given, **more)
    assert torch.equal(same.model["x"], run.model["x"])
    assert same.guarantee == run.guarantee


@pytest.mark.parametrize("noise_by", ["server", "client"])
def test_a_resumed_run_keeps_its_noise_and_what_it_clips(noise_by: str, tmp_path: Any) -> None:
    def run(**more: Any) -> fedsim.Run:
        strategy = fedavg() if noise_by == "server" else LoRA(LocalSGD(lr=0.01), rank=2, weighting="uniform")
        privacy, problem = GaussianNoise(noise_by, 0.01, epsilon=8), fedsim.Classification(table(), Mlp(4), Iid())
        return simulate(strategy, privacy, problem, clients=6, cohort=3, stop=Stop(rounds=3), eval_every=0, **more)

    whole, resumed = run(), interrupted(run, tmp_path / "run", lambda sim: sim.updates == 4)
    assert (hashes(resumed), resumed.guarantee) == (hashes(whole), whole.guarantee)


def test_seeds_with_different_noise_have_one_configuration() -> None:
    runs = [simulate(fedavg(), GaussianNoise(epsilon=8), seed=seed, stop=Stop(rounds=20)) for seed in range(4)]
    assert len({run.guarantee.noise_multiplier for run in runs}) > 1
    assert all(each.config | {"seed": 0} == runs[0].config for each in runs)


@pytest.mark.parametrize(
    ("round", "more"),
    [
        ({}, {"system": fedsim.System(availability=Markov())}),
        ({"deadline": 0.1, "stragglers": "late"}, {}),
        ({}, {"stop": Stop(rounds=6, updates=10)}),
        ({"deadline": 0.1}, {}),
        ({"over_selection": 1.4}, {}),
        ({}, {"system": fedsim.System(faults=Faults(dropout=0.2))}),
    ],
)
def test_unknown_participation_gets_the_noise_of_the_worst_case(round: Any, more: Any, caplog: Any) -> None:
    assert simulate(fedavg(**round), GaussianNoise(epsilon=8), **more).guarantee.epsilon <= 8
    assert "worst case" in caplog.text
    assert ("may end before its last round" if "stop" in more else "how often each client takes part") in caplog.text


def test_an_epsilon_without_a_bound_is_rejected_with_the_remedy() -> None:
    with pytest.raises(ConfigError, match=r"^privacy.epsilon=8: FedBuff does not bound .* privacy.budget=8"):
        simulate(FedBuff(), GaussianNoise(epsilon=8))
    with pytest.raises(ConfigError, match=r"^privacy.epsilon=8: needs the length of the run; set rounds"):
        simulate(fedavg(), GaussianNoise(epsilon=8), stop=Stop(time_limit=5))
    with pytest.raises(ConfigError, match=r"^privacy.epsilon=1e-09: must be above"):
        simulate(fedavg(), GaussianNoise(epsilon=1e-9))


def test_a_given_noise_multiplier_is_not_replaced_silently(caplog: Any) -> None:
    simulate(fedavg(), GaussianNoise(noise_multiplier=2, epsilon=8))
    assert "privacy.noise_multiplier=2: has no effect with privacy.epsilon=8" in caplog.text


# ---- what a run says -----------------------------------------------------------------------------------


@pytest.mark.parametrize("make", [lambda: (fedavg(), GaussianNoise()), lambda: (SpiderBoost(), None)])
def test_a_run_without_evaluations_states_its_guarantee(make: Any, tmp_path: Any) -> None:
    simulate(*make(), clients=5, stop=Stop(rounds=1), eval_every=0, out=tmp_path / "run")
    line, log = fedsim.load(tmp_path / "run").describe(), (tmp_path / "run/run.log").read_text()
    assert "epsilon 10.73 (delta 1e-05, noise multiplier 1, a client is replaced by another)" in line
    assert "if a client is replaced by another" in log
    assert "follows from its seed" in log


def test_a_run_without_noise_promises_nothing(caplog: Any) -> None:
    assert simulate(fedavg()).guarantee is None
    run = simulate(fedavg(), GaussianNoise(noise_multiplier=0))
    assert (run.summary["privacy"]["epsilon"], run.guarantee.epsilon) == (None, math.inf)
    assert "seed" not in caplog.text


FRAME = pd.DataFrame({"a": np.arange(40.0), "kind": ["x", "y"] * 20, "flag": True, "label": [0, 0, 1, 1] * 10})
PIXELS = np.arange(160, dtype=np.uint8).reshape(40, 2, 2)


@pytest.mark.parametrize(
    ("data", "pooled"),
    [
        (lambda: Dataset.from_frame(FRAME, features=["a", "flag"], scaling="none"), ()),
        (lambda: Dataset.from_frame(FRAME, features=["a"], scaling="all"), ("scaling",)),
        (lambda: Dataset.from_frame(FRAME), ("scaling", "categories")),
        (lambda: Dataset.from_arrays(PIXELS, FRAME.label), ("scaling",)),
        (lambda: Dataset.from_arrays(PIXELS.reshape(40, 4), FRAME.label), ("scaling",)),
        (lambda: Dataset.from_arrays(PIXELS, FRAME.label, scaling="none"), ()),
    ],
)
def test_pooled_statistics_are_named(data: Any, pooled: tuple[str, ...], caplog: Any) -> None:
    problem = fedsim.Classification(data(), Logistic(), Iid())
    run = simulate(fedavg(), GaussianNoise(), problem, clients=2, stop=Stop(rounds=1))
    assert run.guarantee.not_covered == tuple(f"pooled {name}" for name in pooled)
    assert caplog.text.count("epsilon does not cover pooled") == len(pooled)


def test_other_results_without_noise_are_named() -> None:
    problem = fedsim.Classification(table(), Logistic(), Iid())
    run = simulate(SpiderBoost(), None, problem, clients=6, selection=PowerOfChoice())
    assert run.guarantee.not_covered == ("the losses that select clients",)
    hub = simulate(SVRS(), GaussianNoise("client"), cohort=20, stop=Stop(rounds=1))
    assert hub.guarantee.not_covered == ("the first client, which is the server",)
    for noise_by, not_covered in (("server", ("colluding attackers",)), ("client", ())):
        assert simulate(fedavg(), GaussianNoise(noise_by), attack=Alie()).guarantee.not_covered == not_covered


def test_a_teacher_from_a_file_is_not_covered(tmp_path: Any) -> None:
    def run(teacher: str, privacy: Any, **more: Any) -> fedsim.Run:
        strategy = FedAvg(Curriculum(teacher=teacher), weighting="uniform")
        problem = fedsim.Classification(table(), Logistic(), Iid())
        return simulate(strategy, privacy, problem, clients=2, cohort=2, stop=Stop(rounds=1), **more)

    run("global", None, out=tmp_path / "teacher")
    assert run("global", GaussianNoise()).guarantee.not_covered == ()
    taught = run(str(tmp_path / "teacher/model.safetensors"), GaussianNoise())
    assert taught.guarantee.not_covered == ("the teacher's model",)


# ---- stored runs ---------------------------------------------------------------------------------------


def test_a_stored_epsilon_that_was_too_small_is_marked() -> None:
    assert "the true epsilon is larger" in fedsim.load(unpacked("0.1.0") / "complete/private").describe()
    assert fedsim.load(unpacked("0.1.0") / "complete/python_private").guarantee.caveat is None
    assert fedsim.load(unpacked("0.1.0") / "complete/fedadam").guarantee is None


@pytest.mark.parametrize("entry", [None, [], {"epsilon": "x"}, {"epsilon": 1, "neighbours": []}])
def test_a_damaged_summary_has_no_guarantee(entry: Any) -> None:
    assert guarantee_of({"privacy": entry}) is None


def test_a_stored_checkpoint_ends_with_the_true_epsilon(tmp_path: Any) -> None:
    shutil.copytree(unpacked("0.1.0") / "stopped/private", tmp_path / "run")
    assert main(["resume", "--allow-changes", str(tmp_path / "run")]) == 0
    run = fedsim.load(tmp_path / "run")
    assert run.guarantee.epsilon == epsilon(run.clients.applied.max(), 0.5, 1e-5)
    assert "the earlier rows of the metrics" in (tmp_path / "run/run.log").read_text()


def test_a_budget_with_sampling_allows_exactly_the_rounds_within_it() -> None:
    privacy = GaussianNoise(budget=epsilon(4, 1.0, 1e-5, 5 / 20))
    assert simulate(fedavg(sampling="binomial"), privacy).summary["round"] == 4


@pytest.mark.parametrize("stragglers", ["late", "cancel"])
def test_only_late_stragglers_make_the_draws_unknown(stragglers: str) -> None:
    run = simulate(fedavg(over_selection=1.2, stragglers=stragglers), GaussianNoise(epsilon=8))
    in_every_round = epsilon(6, run.guarantee.noise_multiplier / 2, 1e-5)
    assert (in_every_round <= 8) == (stragglers == "late")


@pytest.mark.parametrize(("budget", "kept"), [(3, 9), (8, 8)])
def test_a_restored_accountant_takes_a_new_budget_unless_epsilon_limits_it(budget: int, kept: int) -> None:
    accountant = fedsim.Accountant(GaussianNoise(epsilon=8, budget=budget), 2)
    accountant.set_budget(9)
    assert accountant.privacy.budget == kept
