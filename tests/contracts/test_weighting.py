"""`weighting`: whose objective each method minimises, and which methods have no choice."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from support import TESTS, simulate
from support.every_strategy import NAMES

import fedsim
from fedsim.aggregation.robust import Median
from fedsim.configuration.compose import compose_run
from fedsim.configuration.constructors import build
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Dirichlet
from fedsim.problems.models import Logistic
from fedsim.strategies.afa import AfaCd, AfaCs
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedau import FedAU, KnownProbability
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedavg_m import FedAvgMomentum, FedAvgMomentumVR
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.feddyn import FedDyn
from fedsim.strategies.mifa import MIFA, FedVARP
from fedsim.strategies.scaffold import Scaffold
from fedsim.strategies.scaffold_m import ScaffoldMomentum, ScaffoldMomentumVR

GRADIENT = fedsim.LocalSGD(lr=0.5, batch_size=None, steps=1)
METHODS: dict[str, Callable[..., fedsim.Strategy]] = {
    "fedau": FedAU,
    "average_all": lambda rule, **more: FedAU(rule, 1, **more),
    "known_probability": KnownProbability,
    "fedavg_m": lambda rule, **more: FedAvgMomentum(rule, 0.5, **more),
    "fedavg_m_vr": FedAvgMomentumVR,
    "scaffold": Scaffold,
    "scaffold_m": lambda rule, **more: ScaffoldMomentum(rule, 0.5, **more),
    "scaffold_m_vr": ScaffoldMomentumVR,
    "fedbuff": FedBuff,
    "afa_cd": lambda rule, **more: AfaCd(rule, 0.5, **more),
    "afa_cs": lambda rule, **more: AfaCs(rule, 0.5, **more),
    "fedadmm": lambda rule, **more: FedADMM(rule, 1.0, **more),
    "feddyn": lambda rule, **more: FedDyn(rule, 1.0, **more),
    "fedvarp": FedVARP,
    "mifa": MIFA,
    "fedadmm, eta": lambda rule, **more: FedADMM(rule, 1.0, 1.0, **more),
}


@pytest.mark.parametrize("name", METHODS)
def test_with_weights_by_samples_a_method_ends_at_the_optimum_of_that_objective(name: str) -> None:
    """Three clients with 4 to 60 examples and unlike optima, one whole gradient each per round."""
    problems = {aim: fedsim.LeastSquares(2, 4, 60, spread=1.0, weighting=aim) for aim in ("samples", "uniform")}
    for problem in problems.values():
        problem.prepare(3, Randomness(0))
    strategy = METHODS[name](GRADIENT, weighting="samples")
    done = simulate(strategy, fedsim.Stop(rounds=100), problems["samples"], clients=3, cohort=3, eval_every=0)
    distance = {aim: problem.evaluate(done.model["x"])["distance"] for aim, problem in problems.items()}
    assert distance["samples"] < 1e-6
    assert distance["uniform"] > 0.05


ONLY_UNIFORM = {
    "fedasync",
    "rerce",
    "rerce_clu",
    "dpsgd",
    "dfedavg",
    "dfedavgm",
    "dfedsam",
    "dfedsam_mgs",
    "single_merge",
    "dylu",
    "async_diloco",
    "sa_srrw",
}


@pytest.mark.parametrize("name", NAMES)
def test_every_method_takes_weights_by_samples_or_says_why_not(name: str) -> None:
    """So that one override serves a whole sweep over methods."""
    settings = compose_run([f"strategy={name}"], TESTS)[0]["strategy"]
    assert build(settings | {"weighting": "uniform"}, "strategy").weighting == "uniform"
    if name in ONLY_UNIFORM:
        with pytest.raises(fedsim.ConfigError, match=r"^strategy\.weighting=samples: must be uniform, \w+"):
            build(settings | {"weighting": "samples"}, "strategy")
    else:
        assert build(settings | {"weighting": "samples"}, "strategy").weighting == "samples"


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", "samples"),
        ("aggregator=median", "uniform"),
        ("strategy=fedadam aggregator=krum", "uniform"),
        ("strategy=fedhyper aggregator=norm_bound", "uniform"),
        ("aggregator=median strategy.weighting=samples", "samples"),
    ],
)
def test_a_command_with_a_robust_rule_has_equal_weights(words: str, expected: str) -> None:
    assert compose_run(words.split(), TESTS)[0]["strategy"]["weighting"] == expected


class SetsMedian(FedAvg):
    def __init__(self, **settings):
        super().__init__(**settings)
        self.aggregator = Median()


@pytest.mark.parametrize("make", [SetsMedian, lambda **more: FedAvg(aggregator=Median(), **more)])
def test_a_robust_rule_has_equal_weights_unless_they_are_given(make) -> None:
    x = torch.randn(200, 3, generator=torch.Generator().manual_seed(0))
    problem = fedsim.Classification((x, (x[:, 0] > 0).long()), Logistic(), Dirichlet(0.3))
    auto, uniform, samples = (
        fedsim.simulate(make(**more), problem, stop=fedsim.Stop(rounds=1), clients=5, cohort=5)
        for more in ({}, {"weighting": "uniform"}, {"weighting": "samples"})
    )
    assert auto.manifest["model_sha256"] == uniform.manifest["model_sha256"] != samples.manifest["model_sha256"]
    assert [run.setting("strategy.weighting") for run in (auto, samples)] == ["uniform", "samples"]


def test_a_function_as_the_aggregator_gets_weights_by_samples() -> None:
    method = FedAvg()
    method.aggregator = fedsim.weighted_sum
    assert method.weighting == "samples"
