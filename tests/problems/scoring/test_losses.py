"""Losses and metrics: their values against scikit-learn's, gradients on every path, and columns."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from sklearn import metrics as sklearn
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError, SimulationError
from fedsim.core.randomness import Randomness
from fedsim.core.records.directions import direction
from fedsim.data import Dataset, Iid
from fedsim.pool import InlinePool
from fedsim.problems.models import Logistic, Mlp
from fedsim.problems.scoring.measures import Measure, finished, measure_batches
from fedsim.problems.scoring.metrics import METRICS, metrics_of
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.problems.torch_modules.calls import PLAIN
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.scaffold import Scaffold

GENERATOR = np.random.default_rng(0)

# ---- metrics -------------------------------------------------------------------------------------


def outputs(*shape: int) -> Tensor:
    """Numbers with ties."""
    return torch.from_numpy(GENERATOR.integers(-6, 7, size=shape) / 4.0).float()


def softmax(x: Tensor) -> Any:
    return x.double().softmax(-1).numpy()


CLASSES, TWO, LABELS = torch.arange(90) % 5, torch.arange(90) % 3 // 2, outputs(90, 4) > 0.5
FIVE, ONE, FOUR = outputs(90, 5), outputs(90, 1), outputs(90, 4)
NUMBERS, PAIRS = outputs(90), outputs(90, 2)


@pytest.mark.parametrize(
    ("name", "made", "targets", "expected"),
    [
        ("accuracy", FIVE, CLASSES, lambda o, y: sklearn.accuracy_score(y, o.argmax(1))),
        ("accuracy", ONE, TWO, lambda o, y: sklearn.accuracy_score(y, o[:, 0] > 0)),
        ("accuracy", FOUR, LABELS, lambda o, y: sklearn.accuracy_score(y, o > 0)),
        ("macro_f1", FIVE, CLASSES, lambda o, y: sklearn.f1_score(y, o.argmax(1), average="macro")),
        ("macro_f1", FIVE[:7], CLASSES[:7] % 2, lambda o, y: sklearn.f1_score(y, o.argmax(1), average="macro")),
        ("macro_f1", ONE, TWO, lambda o, y: sklearn.f1_score(y, o[:, 0] > 0, average="macro")),
        ("macro_f1", FOUR, LABELS, lambda o, y: sklearn.f1_score(y, o > 0, average="macro")),
        ("auc", FIVE, CLASSES, lambda o, y: sklearn.roc_auc_score(y, softmax(o), multi_class="ovr")),
        ("auc", FIVE[:, :2], TWO, lambda o, y: sklearn.roc_auc_score(y, softmax(o)[:, 1])),
        ("auc", ONE, TWO, lambda o, y: sklearn.roc_auc_score(y, o[:, 0])),
        ("auc", FOUR, LABELS, lambda o, y: sklearn.roc_auc_score(y, o)),
        ("perplexity", FIVE, CLASSES, lambda o, y: np.exp(sklearn.log_loss(y, softmax(o)))),
        ("mean_absolute_error", ONE, NUMBERS, lambda o, y: sklearn.mean_absolute_error(y, o[:, 0])),
        ("mean_absolute_error", FOUR[:, :2], PAIRS, lambda o, y: sklearn.mean_absolute_error(y, o)),
        ("r2", ONE, NUMBERS, lambda o, y: sklearn.r2_score(y, o[:, 0])),
        ("r2", FOUR[:, :2], PAIRS, lambda o, y: sklearn.r2_score(y, o)),
        ("r2", ONE, NUMBERS * 0, lambda o, y: sklearn.r2_score(y, o[:, 0])),
    ],
)
def test_metrics_are_scikit_learns(
    name: str, made: Tensor, targets: Tensor, expected: Callable[[Tensor, Tensor], float]
) -> None:
    value = METRICS[name](made, targets)
    found = float(value.double().mean() if isinstance(value, Tensor) else value)
    assert found == pytest.approx(expected(made, targets), rel=1e-6, abs=1e-9)


def test_metrics_of_sequences_are_those_of_their_positions() -> None:
    words, made = torch.from_numpy(GENERATOR.integers(0, 5, size=(18, 5))), outputs(18, 5, 5)
    for name in ("accuracy", "macro_f1", "auc", "perplexity"):
        whole, flat = (METRICS[name](o, y) for o, y in ((made, words), (made.flatten(0, 1), words.flatten())))
        assert float(torch.as_tensor(whole).double().mean()) == pytest.approx(
            float(torch.as_tensor(flat).double().mean())
        )


def test_undefined_metrics_are_missing() -> None:
    assert np.isnan(METRICS["auc"](FIVE[:4], torch.zeros(4, dtype=torch.int64)))
    assert np.isnan(METRICS["r2"](ONE[:1], NUMBERS[:1]))


def test_names_say_which_values_are_better() -> None:
    falling = {"perplexity", "mean_absolute_error", "mse", "rmse", "brier_score"}
    assert {name for name in METRICS if direction(name) != "larger"} == falling
    assert direction("loss") == "smaller"


# ---- losses --------------------------------------------------------------------------------------


def examples(y: Tensor, targets: str) -> Dataset:
    x = torch.randn(len(y), 6, generator=torch.Generator().manual_seed(3))
    x[:, 0] += 2 * y.reshape(len(y), -1)[:, 0]
    classes = int(y.max()) + 1 if targets in ("classes", "sequence") else None
    return Dataset(x, y, x.clone(), y.clone(), classes, targets=targets)


def focal(outputs: Tensor, targets: Tensor) -> Tensor:
    """A loss of one's own, with a number for each example."""
    each = functional.cross_entropy(outputs, targets, reduction="none")
    return (1 - torch.exp(-each)) ** 2 * each


def hinge(outputs: Tensor, targets: Tensor) -> Tensor:
    """One for all examples."""
    return functional.multi_margin_loss(outputs, targets)


def pinball(outputs: Tensor, targets: Tensor) -> Tensor:
    """The median's loss: a broadcast ``[n, n]`` would be another one."""
    assert outputs.shape == targets.shape
    return 0.5 * (outputs - targets).abs()


WEIGHTS = [1.0, 2.0, 0.5]
THREE = torch.arange(90) % 3

CASES: dict[str, tuple[dict[str, Any], Tensor, Callable[[Tensor, Tensor], Tensor]]] = {
    "plain": ({}, THREE, functional.cross_entropy),
    "weighted": (
        {"class_weights": WEIGHTS, "label_smoothing": 0.1}, THREE,
        lambda o, y: functional.cross_entropy(o, y, o.new_tensor(WEIGHTS), reduction="sum", label_smoothing=0.1)
        / (len(y) * sum(WEIGHTS) / 3),
    ),
    "smoothed": (
        {"label_smoothing": 0.2}, THREE, lambda o, y: functional.cross_entropy(o, y, label_smoothing=0.2)
    ),
    "one logit": (
        {"loss": "binary"}, TWO, lambda o, y: functional.binary_cross_entropy_with_logits(o[:, 0], y.to(o))
    ),
    "focal": ({"loss": focal}, THREE, lambda o, y: focal(o, y).mean()),
    "hinge": ({"loss": hinge}, THREE, hinge),
    "labels": (
        {"targets": "multilabel"}, LABELS[:, :3],
        lambda o, y: functional.binary_cross_entropy_with_logits(o, y.to(o)),
    ),
    "squared": ({}, NUMBERS, lambda o, y: functional.mse_loss(o[:, 0], y.to(o))),
    "huber": ({"loss": "huber"}, PAIRS, lambda o, y: functional.huber_loss(o, y.to(o))),
    "pinball": ({"loss": pinball}, NUMBERS, lambda o, y: pinball(o[:, 0], y.to(o)).mean()),
}  # fmt: skip

RULES = {
    "plain": fedsim.LocalSGD(lr=0.1, batch_size=7),
    "prox": fedsim.LocalSGD(lr=0.1, batch_size=7, prox=0.5),
    "momentum": fedsim.LocalSGD(lr=0.1, batch_size=7, momentum=0.5),
    "sam": fedsim.SAM(lr=0.1, batch_size=7),
}


def problem_of(case: str, model: Any, **more: Any) -> Supervised:
    arguments, y, _ = CASES[case]
    numbers = y.is_floating_point()
    kind, targets = fedsim.Regression if numbers else fedsim.Classification, "numbers" if numbers else "classes"
    given = {"validation": 0.0, **arguments, **more}
    return kind(examples(y, given.get("targets", targets)), model, Iid(), **given)


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("model", [Logistic(), Mlp(4)])
def test_gradients_are_autograds(case: str, model: Any) -> None:
    problem, loss = problem_of(case, model), CASES[case][2]
    problem.prepare(2, Randomness(0))
    x, module = problem.initial(), gradients_of(problem).flat.module
    images, targets = problem.examples(1)
    values = {name: each.clone().requires_grad_() for name, each in problem.layout.split(x).items()}
    wanted = loss(torch.func.functional_call(module, values, (images,)), targets)
    expected = torch.cat([each.flatten() for each in torch.autograd.grad(wanted, list(values.values()))])
    torch.testing.assert_close(problem.gradient(x, 1, None, 0), expected, rtol=0, atol=1e-6)
    found = problem.evaluate(x)["loss"]
    with torch.no_grad():
        assert found == pytest.approx(float(loss(module(problem.test_x), problem.test_y)), rel=1e-5)


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("rule", [*RULES, "scaffold"])
def test_every_rule_descends_the_loss_on_every_path(case: str, rule: str) -> None:
    """The paths are those for stacks of clients, in C and by torch, and autograd for one client after the other."""

    class Hidden(nn.Sequential):
        """A layer that no path but autograd can read."""

        def forward(self, x: Tensor) -> Tensor:
            return 1 * self[0](x)

    outputs = {"one logit": 1, "squared": 1, "pinball": 1, "huber": 2}.get(case, 3)
    torch.manual_seed(0)
    weights = nn.Linear(6, outputs)
    models = []
    for pool, module in (
        (InlinePool(), weights),
        (InlinePool(kernel="torch"), weights),
        (InlinePool(), Hidden(weights)),
    ):
        strategy = Scaffold(RULES["plain"]) if rule == "scaffold" else FedAvg(RULES[rule])
        stop = fedsim.Stop(rounds=2)
        run = fedsim.simulate(strategy, problem_of(case, module), pool=pool, stop=stop, clients=4, cohort=3)
        models.append(torch.cat([each.flatten() for each in run.model.values()]))
    assert not torch.allclose(
        models[0], torch.cat([each.detach().flatten() for each in weights.parameters()]), atol=1e-3
    )
    for other in models[1:]:
        torch.testing.assert_close(other, models[0], rtol=0, atol=1e-6)


def test_fast_paths_are_taken_for_the_losses_that_they_know() -> None:
    taken = {}
    for case in CASES:
        problem = problem_of(case, Logistic())
        problem.prepare(2, Randomness(0))
        stacks = problem.stackable_module() is not None
        taken[case] = problem.chain() is not None, stacks
    assert taken == {
        "plain": (True, True), "weighted": (False, True), "smoothed": (False, True), "one logit": (True, True),
        "focal": (False, True), "hinge": (False, False), "labels": (False, True), "squared": (True, True),
        "huber": (False, True), "pinball": (False, True),
    }  # fmt: skip


# ---- settings ------------------------------------------------------------------------------------


def worst(outputs: Tensor, targets: Tensor) -> float:
    """The accuracy on the worst class."""
    right = outputs.argmax(1) == targets
    return min(float(right[targets == each].double().mean()) for each in targets.unique())


def test_metrics_have_columns_also_for_clients_and_the_first_is_the_target() -> None:
    problem = problem_of("plain", Logistic(), metrics=["macro_f1", worst, "auc"], validation=0.2, client_test=0.3)
    stop = fedsim.Stop(rounds=30, target=0.4)
    run = fedsim.simulate(FedAvg(), problem, stop=stop, clients=3, cohort=3, client_eval_every=1)
    shown = [name for name in run.metrics if name in ("loss", "macro_f1", "worst", "auc") or "client" in name]
    assert shown == [
        "loss", "macro_f1", "worst", "auc", "client_loss", "client_macro_f1", "client_macro_f1_std",
        "client_macro_f1_worst", "client_worst", "client_auc", "client_auc_std", "client_auc_worst",
    ]  # fmt: skip
    assert run.metrics["val_macro_f1"].iloc[-1] >= 0.4 > run.metrics["val_macro_f1"].iloc[-2]
    assert run.clients["macro_f1"].notna().all()
    with pytest.raises(ConfigError, match=r"target=0.4: is a larger or a smaller 'worst' better"):
        fedsim.simulate(FedAvg(), problem_of("plain", Logistic(), metrics=worst, validation=0.2), stop=stop)


def test_settings_that_do_not_fit_are_refused_in_one_line() -> None:
    for arguments, words in (
        ({"loss": "mse"}, "loss=mse: unknown name"),
        ({"class_weights": [1, -2]}, "class_weights=-2: must be a number > 0"),
        ({"class_weights": 3}, "class_weights=3: must be a list"),
        ({"loss": "binary", "label_smoothing": 0.1}, "label_smoothing=0.1: needs loss=cross_entropy, not binary"),
        ({"metrics": ["accuracy", "f1"]}, "metrics=f1: unknown name"),
        ({"metrics": ["accuracy", "accuracy"]}, "metrics=accuracy: is given twice"),
        ({"metrics": {"loss": "accuracy"}}, "metrics=loss: is the name of another column"),
        ({"metrics": {"round": "accuracy"}}, "metrics=round: is the name of another column"),
        ({"metrics": [lambda o, y: 1.0]}, "metrics=<lambda>: must be a name of letters"),
        ({"metrics": "mine.f2"}, r"metrics=mine.f2: unknown name; .* {_target_: mine.f2}"),
        ({"loss": torch.nn.PReLU()}, "loss=PReLU: has parameters"),
        ({"loss": torch.nn.CrossEntropyLoss}, r"must be a function or an object, CrossEntropyLoss\(\)"),
        ({"metrics": 3}, "metrics=3: must be a list"),
        ({"loss": "squared"}, "loss=squared: is for targets=numbers, not for classes"),
        ({"metrics": "r2"}, "metrics=r2: is for targets=numbers, not for classes"),
        ({"targets": "numbers"}, "targets=numbers: unknown name"),
    ):
        with pytest.raises(ConfigError, match=words):
            problem_of("plain", Logistic(), **arguments)
    for arguments, words in (
        ({"loss": "binary"}, "loss=binary: is for two classes, data has 3"),
        ({"class_weights": [1, 2]}, "class_weights: 2 numbers for 3 classes"),
        ({"loss": lambda o, y: o}, "loss=<lambda>: must return a tensor with one number, or .*, got .4, 3."),
        ({"loss": lambda o, y: o.argmax(1).float().mean()}, "loss=<lambda>: fails for outputs .4, 3. and targets .4."),
        ({"metrics": {"text": lambda o, y: "good"}}, "problem.metrics=text: fails for .* examples: ValueError"),
        ({"metrics": {"none": lambda o, y: None}}, "problem.metrics=none: fails for .* it returns None"),
    ):
        with pytest.raises(ConfigError, match=words):
            problem_of("plain", Logistic(), **arguments).prepare(2, Randomness(0))
    assert list(metrics_of({"a": "accuracy", "b": worst})) == ["a", "b"]


@pytest.mark.parametrize("by_example", [True, False])
def test_a_loss_that_fails_in_an_evaluation_is_named(by_example: bool) -> None:
    def loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        raise ValueError("no loss today")

    measures = {"loss": Measure("mine", loss, by_example=by_example)}
    batch = (torch.zeros(4, 3), torch.zeros(4, dtype=torch.int64))
    with pytest.raises(SimulationError, match=r"problem.loss=mine: fails for 4 examples: ValueError"):
        finished(measures, [measure_batches(measures, [PLAIN(torch.nn.Identity(), *batch)], [4])], [4])


def test_functions_are_named_on_the_command_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("own_losses.py").write_text(
        "from torch.nn.functional import cross_entropy\n\n"
        "def tempered(outputs, targets, heat):\n    return cross_entropy(outputs / heat, targets)\n\n"
        "def errors(outputs, targets):\n    return (outputs.argmax(1) != targets).sum()\n"
    )
    quick = ["run", "model=logistic", "clients=5", "cohort=5", "rounds=2", "local.steps=2"]
    hot = [
        "problem.loss={_target_: own_losses.tempered, heat: 1.0}",
        "problem.metrics={wrong: {_target_: own_losses.errors}}",
    ]
    assert main([*quick, "out=plain"]) == 0
    assert main([*quick, *hot, "out=own"]) == 0
    smoothed = ["problem.loss={_target_: torch.nn.CrossEntropyLoss, label_smoothing: 0.0}"]
    assert main([*quick, *smoothed, "out=torchs"]) == 0
    plain, own, torchs = (fedsim.load(name) for name in ("plain", "own", "torchs"))
    wrong = (1 - plain.metrics["accuracy"]) * 1000
    np.testing.assert_allclose(own.metrics["wrong"], wrong, atol=2)
    for name, each in plain.model.items():
        torch.testing.assert_close(own.model[name], each, rtol=1e-5, atol=1e-6)
        torch.testing.assert_close(torchs.model[name], each, rtol=1e-5, atol=1e-6)
