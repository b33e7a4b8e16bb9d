"""What must hold where features meet, on seeded combinations of strategies, local rules, models, codecs and more."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from functools import cache
from itertools import combinations
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from support.features import (
    CLASS_WEIGHTS,
    FEATURES,
    NEUTRAL,
    PLAIN,
    ROUNDS,
    SIZES,
    Backwards,
    Case,
    dataset,
    is_accepted,
    network,
    problem_of,
    run,
)
from support.scripted import hashes, interrupted
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim.strategies.lora import LoRA

State = Mapping[str, Tensor]

# ---- the cases -----------------------------------------------------------------------------------------

FIRST_STRATEGIES = [
    *("AfaCs", "DFedAvg", "FedADMM", "FedAMD", "FedAsync", "FedAvgMomentumVR", "FedExP", "LoRA", "Scaffold"),
    *["FedAvg", "FedBuff", "FedHyper"] * 3,  # only these take an aggregator
]
STRATEGY_OF_CASE = [*FIRST_STRATEGIES, *FEATURES["strategy"], *FIRST_STRATEGIES]

FEATURES_PER_CASE = 4
"""Besides the strategy. With more, most cases would have a feature that exempts them from some check."""

VALUES = [(feature, value) for feature, values in FEATURES.items() if feature != "strategy" for value in values[1:]]


def values_and_pairs(case: Case) -> set[tuple[tuple[str, str], ...]]:
    return {each for size in (1, 2) for each in combinations(sorted(case.items()), size)}


@cache
def drawn(number: int) -> Case:
    """Return a case that fedsim accepts, with as many values and pairs as possible that no earlier case has."""
    seen = {each for earlier in range(number) for each in values_and_pairs(drawn(earlier))}
    case, left = {"strategy": STRATEGY_OF_CASE[number]}, random.Random(number).sample(VALUES, len(VALUES))

    def extended(value: tuple[str, str]) -> Case:
        needed = {"private": "head"} if value == ("local", "fedrep") else {}
        return needed | case | dict([value])

    def novelty(value: tuple[str, str]) -> tuple[bool, bool, int]:
        is_new = (value,) not in seen
        return is_new, is_new and value[0] == "aggregator", len(values_and_pairs(extended(value)) - seen)

    while left and len(case) <= FEATURES_PER_CASE:
        best = max(left, key=novelty)
        if not values_and_pairs(extended(best)) & NOT_COMPARABLE and is_accepted(extended(best)):
            case = extended(best)
        left = [value for value in left if value != best and value[0] not in case]
    return case


@cache
def neutral_values(number: int) -> Case:
    """Return neutral values that fedsim accepts with a case, of up to three features that the case leaves plain."""
    case, rng, added = drawn(number), random.Random(number), {}
    gossips = case["strategy"] in ("DFedAvg", "DPSGD")
    seen = {value for earlier in range(number) for value in neutral_values(earlier).items()}
    values = [(feature, value) for feature in NEUTRAL if feature not in case for value in NEUTRAL[feature]]
    for feature, value in sorted(rng.sample(values, len(values)), key=seen.__contains__):
        if feature == "compression" and (value == "all in gossip") != gossips:
            continue  # gossip steps are only complete with consensus=1
        if gossips and "compression" in case and value == "adversarial with radius=0":
            continue  # its steps take longer, and the random numbers of a gossip step depend on its time
        is_free = len(added) < 3 and feature not in added and not has_any(case, DEPEND_ON_LENGTH.get(feature, {}))
        if is_free and is_accepted(case | added | {feature: value}):
            added[feature] = value
    return added


def has_any(case: Case, features: Mapping[str, Iterable[str]]) -> bool:
    return any(case.get(feature) in values for feature, values in features.items())


# ---- features for which an invariant does not hold -----------------------------------------------------

NOT_COMPARABLE = {(("layers", "dropout"), ("strategy", "GradientCoding"))}
"""Copies of an example get the same mask by a hash of the model, so the last bit of a parameter changes all masks."""

DEPEND_ON_ROWS = {
    "local": ["growing", "adversarial"],  # mini-batches; a random start for each position in the batch
    "layers": ["dropout"],  # a random mask for each position in the batch
}

DEPEND_ON_LAYERS = {
    # These draw a random number for each position in the model's vector.
    "strategy": ["LoRA", "FedZO", "OneByte", "SpiderBoost", "HideNseek"],  # the last prunes equal scores by position
    "compression": ["randomk", "qsgd", "natural"],
    "privacy": ["server noise", "client noise"],
    "attack": ["noise"],
    "optimizer": ["mkor"],  # defined for sequences of linear layers only
}

DEPEND_ON_LENGTH = {
    # A share, or a mean, of all numbers in the vector, which has zeros in the places of running statistics.
    "buffers": {"compression": ["topk", "randomk", "sign"]},
    # Random directions in the space of all parameters, private ones included.
    "private": {"strategy": ["FedZO"]},
}
"""By the feature whose neutral values make the model longer."""

MAGNIFY_ROUNDING = {
    # Signs, ranks and thresholds are not continuous; Adam and Adagrad take the sign of a first gradient near 0; and
    # differences of losses divide rounding errors by a small radius.
    "strategy": ["HideNseek", "OneBitAdam", "Masha2", "OneByte", "FedZO"],
    "local": ["adversarial", "curriculum", "growing"],
    "optimizer": ["adam", "kept adam", "adagrad"],
    "server": ["adam"],
    "aggregator": ["multi_krum", "neighbour_mean", "trimmed_mean", "flag"],
    "compression": FEATURES["compression"],
    "layers": ["dropout"],  # torch may draw other masks for another dtype
}

ROUNDING = {"float64": 1e-7, "float32": 1e-4, "float16": 0.01, "bfloat16": 0.08}
"""Allowed errors: about ten times the dtype's epsilon for half precision, and far below a step, 0.01, otherwise."""

# ---- the invariants ------------------------------------------------------------------------------------


def assert_same_model(actual: State, expected: State, dtype: str = "float64", what: object = "") -> None:
    """Compare all tensors of ``expected``; ``actual`` may have further ones."""
    for name, tensor in expected.items():
        tolerance = {"atol": ROUNDING[dtype], "rtol": ROUNDING[dtype]}
        np.testing.assert_allclose(actual[name].double(), tensor.double(), **tolerance, err_msg=f"{name} {what}")


def metrics_by_torch(case: Case, state: State, x: Tensor, y: Tensor) -> tuple[float, float]:
    """Return the loss, and the accuracy or the mean absolute error, of a saved model."""
    module, loss = network(case).eval(), case.get("loss")
    module.load_state_dict(state)
    outputs = module(x.to(module.head.weight.dtype)).detach().double()
    if loss == "squared":
        return functional.mse_loss(outputs[:, 0], y).item(), functional.l1_loss(outputs[:, 0], y).item()
    if loss in ("one logit", "multilabel"):
        y = y.view(outputs.shape).double()
        is_right = ((outputs > 0) == y).all(1)
        return functional.binary_cross_entropy_with_logits(outputs, y).item(), is_right.double().mean().item()
    weights = outputs.new_tensor(CLASS_WEIGHTS)
    more = {"weight": weights / weights.mean(), "label_smoothing": 0.1} if loss == "weighted" else {}
    losses = functional.cross_entropy(outputs, y, reduction="none", **more)
    return losses.mean().item(), (outputs.argmax(1) == y).double().mean().item()


class Outcome:
    """Runs a case, and checks the results. Personal models are read from the files in ``out``."""

    def __init__(self, case: Case, out: Path) -> None:
        self.case, self.problem, self.initial = PLAIN | case, problem_of(case), network(case).state_dict()
        prefixes = (f"{self.case['private']}.",)
        if self.case["buffers"] == "local":
            prefixes += ("norm.running",)
        self.private = [name for name in self.initial if name.startswith(prefixes)]
        self.has_second_models = self.case["local"] in ("ditto", "pfedme", "apfl", "keep_model")
        more = {"client_eval_every": ROUNDS} if self.has_second_models else {}
        if self.private or self.has_second_models:
            more |= {"out": out, "checkpoint": fedsim.CheckpointSchedule(own_models=True)}
        self.run = run(case, self.problem, **more)
        self.personal = {int(path.stem): load_file(path) for path in out.glob("own_models/*")}
        assert self.run.summary["outcomes"].keys().isdisjoint({"rejected", "failed"})

    def model_of(self, client: int) -> State:
        """Return the server's model with the private tensors of a client."""
        personal = self.personal.get(client, self.initial)
        return self.run.model | {name: personal[name] for name in self.private}

    def check_metrics(self) -> None:
        """The last row of the metrics belongs to the saved models."""
        data, clients = dataset(self.case), range(len(SIZES))

        def mean_over_clients(models: Iterable[State]) -> np.ndarray:
            parts = (self.problem.part_rows(np.array([client]), "test") for client in clients)
            pairs = zip(models, parts, strict=True)
            return np.mean([metrics_by_torch(self.case, m, data.train_x[i], data.train_y[i]) for m, i in pairs], 0)

        if self.private:
            expected = {"": mean_over_clients(map(self.model_of, clients))}
        else:
            expected = {"": np.array(metrics_by_torch(self.case, self.run.model, data.test_x, data.test_y))}
        if self.has_second_models:
            expected["own_client_"] = mean_over_clients(self.personal.get(each, self.run.model) for each in clients)
        names = ("loss", "mean_absolute_error" if self.case["loss"] == "squared" else "accuracy")
        for prefix, values in expected.items():
            reported = [self.run.metrics[prefix + name].iloc[-1] for name in names]
            np.testing.assert_allclose(reported, values, rtol=ROUNDING[self.case["dtype"]] / 5, err_msg=prefix)

    def check_layers_move(self) -> None:
        """All layers but frozen ones change, and so do running statistics."""
        models = [self.model_of(client) for client in range(len(SIZES))]
        moved = {name for name, x in self.initial.items() if any((x - m[name]).abs().max() > 1e-9 for m in models)}
        layers = {name.partition(".")[0] for name in moved if "running" not in name}
        trained = {"first", "head"} if self.case["buffers"] == "none" else {"first", "norm", "head"}
        if (self.case["strategy"], self.case["layers"]) == ("LoRA", "convolution"):
            trained.remove("first")  # only linear layers have adapters
        assert layers == trained
        # FedZO only evaluates its model, so training and evaluation both use the initial statistics.
        if self.case["buffers"] != "none" and self.case["strategy"] != "FedZO":
            assert {"norm.running_mean", "norm.running_var"} <= moved

    def check_order(self) -> None:
        """The order of each client's training rows, and the order in which layers are declared, change nothing."""
        order, rng = np.arange(sum(SIZES)), np.random.default_rng(0)
        if not has_any(self.case, DEPEND_ON_ROWS):
            for client in range(len(SIZES)):
                rows = self.problem.training_rows(np.array([client])).numpy()
                order[rows] = rng.permutation(rows)
        module = network(self.case) if has_any(self.case, DEPEND_ON_LAYERS) else Backwards(network(self.case))
        reordered = run(self.case, problem_of(self.case, module, dataset(self.case, order)))
        assert_same_model(reordered.model, self.run.model, what="in another order")

    def check_neutral(self, added: Case) -> None:
        """Neutral values of further features change nothing."""
        assert_same_model(run(self.case | added).model, self.run.model, what=f"with {added}")


def check(number: int, folder: Path) -> None:
    """Check all invariants. Those that compare two runs use float64, in which no tie is decided by rounding."""
    case = drawn(number)
    outcome = exact = Outcome(case, folder / "run")
    outcome.check_metrics()
    if "dtype" in case:
        exact = Outcome(case | {"dtype": "float64"}, folder / "exact")
        if not has_any(case, MAGNIFY_ROUNDING):
            assert_same_model(outcome.run.model, exact.run.model, case["dtype"], "beside float64")
    exact.check_layers_move()
    exact.check_order()
    exact.check_neutral(neutral_values(number))
    if number % 5 == 0:
        resumed = interrupted(lambda **more: run(case, **more), folder / "resumed", lambda sim: sim.round >= 1)
        assert hashes(resumed) == hashes(outcome.run)


# This test comes first, so that its recorded time includes the draws, which are cached.
@pytest.mark.xdist_group("pairs")  # each process would draw all cases
@pytest.mark.parametrize(
    ("count", "least_pairs", "least_neutral"),
    [
        (len(FIRST_STRATEGIES), 160, 15),
        (len(STRATEGY_OF_CASE), 650, 20),
    ],
)
def test_the_cases_that_run_have_every_value_and_many_pairs(count: int, least_pairs: int, least_neutral: int) -> None:
    """Rejected values are left out of a case, so a check that rejects too much would make the next test empty."""
    covered = {each for number in range(count) for each in values_and_pairs(drawn(number))}
    assert [value for value in VALUES if (value,) not in covered] == []
    assert sum(len(each) == 2 for each in covered) >= least_pairs
    assert len({value for number in range(count) for value in neutral_values(number).items()}) >= least_neutral


@pytest.mark.xdist_group("pairs")
@pytest.mark.parametrize(
    "number",
    [pytest.param(number, id=f"{number}-{name}") for number, name in enumerate(STRATEGY_OF_CASE)],
)
def test_invariants_hold_where_features_meet(number: int, tmp_path: Path) -> None:
    print(drawn(number))  # shown if the test fails
    check(number, tmp_path)


def test_neutral_rules_and_noise_at_the_server_keep_the_discounts_of_stale_updates(tmp_path: Path) -> None:
    """Few of the drawn cases can take these values, because they need a strategy that is left with the mean."""
    outcome = Outcome({"strategy": "FedBuff", "buffers": "local", "server": "momentum"}, tmp_path)
    assert outcome.run.summary["mean_staleness"] > 0
    for added in [{"privacy": "loose at server"}, *({"aggregator": value} for value in NEUTRAL["aggregator"])]:
        outcome.check_neutral(added)


# ---- single faults -------------------------------------------------------------------------------------


@pytest.mark.parametrize("strategy", ["FedAvgMomentum", "FedAvgMomentumVR", "ScaffoldMomentum", "ScaffoldMomentumVR"])
def test_the_servers_momentum_does_not_slow_private_parameters(strategy: str, tmp_path: Path) -> None:
    """If all parameters are private, each client trains alone, whatever the strategy."""
    for name in (strategy, "FedAvg"):
        saving = fedsim.CheckpointSchedule(own_models=True)
        run({"strategy": name, "private": "*"}, out=tmp_path / name, checkpoint=saving)
    paths = list(tmp_path.glob("FedAvg/own_models/*"))
    assert len(paths) >= 5
    for path in paths:
        assert_same_model(load_file(tmp_path / strategy / "own_models" / path.name), load_file(path))


@pytest.mark.parametrize("strategy", ["SVRS", "SpiderBoost", "DADAO"])
def test_full_gradients_update_running_statistics(strategy: str, tmp_path: Path) -> None:
    Outcome({"strategy": strategy, "buffers": "local"}, tmp_path).check_layers_move()
    remedy = "set problem.buffers=local" if strategy == "SpiderBoost" else "take local"  # it adds noise
    with pytest.raises(fedsim.ConfigError, match=f"problem.buffers=average: .*{remedy}"):
        run({"strategy": strategy, "buffers": "average"})


@pytest.mark.parametrize("feature", [{"compression": "topk"}, {"attack": "sign_flip"}, {"privacy": "client clip"}])
def test_the_first_update_of_fedadmm_is_treated_as_a_change(feature: Case) -> None:
    """It contains the whole model. Without training there is no change to compress, to reverse or to clip."""
    assert_same_model(run({"strategy": "FedADMM", **feature}, lr=0.0).model, network({}).state_dict())


@pytest.mark.parametrize("attack", ["free_rider", "noise"])
def test_running_statistics_do_not_lengthen_the_updates_of_attackers(attack: str) -> None:
    case = {"attack": attack, "aggregator": "norm_bound"}
    assert_same_model(run(case | {"buffers": "unread"}).model, run(case).model)


@pytest.mark.parametrize("optimizer", ["adam", "adagrad"])
def test_adaptive_optimizers_train_float16_models(optimizer: str, tmp_path: Path) -> None:
    """The weights of the first pixel have the gradient 0, and eps is 0 in float16."""
    Outcome({"optimizer": optimizer, "dtype": "float16"}, tmp_path).check_layers_move()


@pytest.mark.parametrize(
    "feature",
    [{"strategy": "HideNseek"}, {"strategy": "GradientCoding", "layers": "convolution"}, {"loss": "weighted"}],
)
def test_bfloat16_models_run(feature: Case, tmp_path: Path) -> None:
    Outcome({"dtype": "bfloat16", **feature}, tmp_path).check_metrics()


def test_lora_trains_a_model_that_is_one_linear_layer() -> None:
    x = np.random.default_rng(0).normal(size=(40, 3))
    data, layer = fedsim.Dataset(x, x.argmax(1), x, x.argmax(1), 3), nn.Linear(3, 3)
    settings = {"stop": fedsim.Stop(rounds=1), "clients": 2}
    trained = fedsim.simulate(LoRA(rank=2), fedsim.Classification(data, layer), **settings).model
    assert not torch.equal(trained["weight"], layer.weight)
    layer.weight.requires_grad_(False)
    with pytest.raises(fedsim.ConfigError, match="LoRA needs"):
        fedsim.simulate(LoRA(rank=2), fedsim.Classification(data, layer), **settings)
