"""``LocalSGD.client_loss``, and MOON and FedLC on it: against a plain PyTorch loop, and reductions to FedAvg."""

from __future__ import annotations

import copy
import re
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import ROOT, StopAfter, StoppedError, hashes
from support.deployed import difference, simulated
from support.every_strategy import run
from support.features import STRATEGIES
from support.grids import deployed, grid_of
from support.torchscript import needs_torchscript
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim import local_rules, optimizers
from fedsim.configuration.constructors import locate, parameters
from fedsim.core.randomness import torch_seeded
from fedsim.data.partitions import Natural
from fedsim.devices.compute import ConstantCompute
from fedsim.devices.network import NoNetwork
from fedsim.problems.models import Cnn, GeneratedMlp, Logistic, ResNet18Gn
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedlc import CalibratedSteps, FedLC
from fedsim.strategies.lora import LoRA
from fedsim.strategies.moon import ContrastiveSteps, Moon
from fedsim.strategies.scaffold import Scaffold

SIZES, ROUNDS, STEPS, LR = (7, 9, 12), 3, 2, 0.2
WHOLE: dict[str, Any] = {"lr": LR, "batch_size": None, "steps": STEPS}
X = torch.randn(sum(SIZES), 5, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = torch.tensor([0, 0, 0, 0, 0, 1, 1, 0, 1, 1, 1, 1, 1, 1, 2, 2, 0, 0, 0, 1, 2, 2, 2, 2, 2, 2, 2, 2])
"""One client lacks class 2."""


def network(*middle: nn.Module, outputs: int = 3) -> nn.Sequential:
    with torch_seeded(0):
        body = nn.Sequential(nn.Linear(5, 6), *middle, nn.Tanh())
        return nn.Sequential(OrderedDict(body=body, head=nn.Linear(6, outputs))).double()


def problem_of(module: Any, x: Tensor = X, y: Tensor = Y, kind: Any = fedsim.Classification, **more: Any) -> Any:
    data = fedsim.Dataset(x, y, x, y, int(y.max()) + 1, train_ids=np.repeat(np.arange(len(SIZES)), SIZES))
    return kind(data, module, Natural(), validation=0.0, **more)


def simulate(strategy: fedsim.Strategy, problem: Any, rounds: int = ROUNDS, **more: Any) -> fedsim.Run:
    system = fedsim.System(ConstantCompute(mean=1.0), NoNetwork())
    more |= {} if "cohort" in strategy.unused_settings() else {"cohort": len(SIZES)}
    stop = fedsim.Stop(rounds=rounds)
    return fedsim.simulate(strategy, problem, system, stop=stop, clients=len(SIZES), eval_every=0, **more)


# ---- the plain loop ------------------------------------------------------------------------------------

Loss = Callable[[Any, Any, Any, Tensor, Tensor], Tensor]
"""Takes the client's model, the server's and the previous one, and all examples and labels of the client."""


def moon_loss(model: Any, server: Any, previous: Any, x: Tensor, y: Tensor) -> Tensor:
    z = model.body(x)
    logits = torch.stack([functional.cosine_similarity(z, each.body(x).detach()) for each in (server, previous)], 1)
    return functional.cross_entropy(model.head(z), y) + 2 * functional.cross_entropy(logits / 0.4, torch.zeros_like(y))


def fedlc_loss(model: Any, server: Any, previous: Any, x: Tensor, y: Tensor) -> Tensor:
    counts = torch.tensor([max(int((y == each).sum()), 1e-8) for each in range(3)], dtype=x.dtype)
    powers = (model(x) - 0.7 / counts**0.25).exp()
    return -(powers[torch.arange(len(y)), y] / powers.sum(1)).log().mean()


def plain_loop(
    module: nn.Module, problem: Any, loss: Loss, adam: bool = False, rho: float = 0.0, scaffold: bool = False,
    private: str = "no name",
) -> dict[str, Tensor]:  # fmt: skip
    """Return the shared tensors of the server's model after FedAvg or SCAFFOLD with a loss, on a prepared problem."""
    server, weights = copy.deepcopy(module), problem.samples / problem.samples.sum()
    shared = [name for name, each in server.state_dict().items() if each.is_floating_point() and private not in name]
    last: dict[int, nn.Module] = {}
    controls = [[torch.zeros_like(each) for each in module.parameters()] for _ in SIZES]
    for _ in range(ROUNDS):
        control = [sum(w * each for w, each in zip(weights, part, strict=True)) for part in zip(*controls, strict=True)]
        for client in range(len(SIZES)):
            x, y = problem.examples(client)
            downloaded = copy.deepcopy(last.get(client, module)).eval()
            downloaded.load_state_dict({name: server.state_dict()[name] for name in shared}, strict=False)
            model, others = copy.deepcopy(downloaded).train(), (downloaded, last.get(client, downloaded), x, y)
            trained, seen = list(model.parameters()), []
            optimizer = torch.optim.Adam(trained, 0.01) if adam else torch.optim.SGD(trained, LR)
            for _ in range(STEPS):
                gradients = torch.autograd.grad(loss(model, *others), trained)
                if rho:
                    uphill, norm = copy.deepcopy(model), torch.cat([each.flatten() for each in gradients]).norm()
                    for parameter, gradient in zip(uphill.parameters(), gradients, strict=True):
                        parameter.data += rho * gradient / norm
                    gradients = torch.autograd.grad(loss(uphill, *others), list(uphill.parameters()))
                seen.append(gradients)
                for parameter, gradient, own, mean in zip(trained, gradients, controls[client], control, strict=True):
                    parameter.grad = gradient - own + mean
                optimizer.step()
            if scaffold:  # only shared parameters drift
                by_name = zip(dict(model.named_parameters()), zip(*seen, strict=True), strict=True)
                controls[client] = [torch.stack(each).mean(0) * (name in shared) for name, each in by_name]
            last[client] = model.eval()
        means = {name: sum(w * last[i].state_dict()[name] for i, w in enumerate(weights)) for name in shared}
        server.load_state_dict(means, strict=False)
    return {name: server.state_dict()[name] for name in shared}


METHODS: dict[str, tuple[Any, Any, dict[str, float], Loss]] = {
    "moon": (Moon, ContrastiveSteps, {"mu": 2.0, "temperature": 0.4}, moon_loss),
    "fedlc": (FedLC, CalibratedSteps, {"tau": 0.7}, fedlc_loss),
}


@pytest.mark.parametrize(
    "features",
    ["", "adam", "sam norm", "scaffold", "norm", "norm local", "norm private", "private scaffold sam"],
)
@pytest.mark.parametrize("method", METHODS)
def test_a_method_is_the_plain_loop(method: str, features: str) -> None:
    kind, steps, settings, loss = METHODS[method]
    module = network(nn.BatchNorm1d(6)) if "norm" in features else network()
    private = "running" if "local" in features else "body.0" if "private" in features else "no name"
    held_out = {"running": {"buffers": "local"}, "body.0": {"private": "body.0"}}.get(private, {})
    problem = problem_of(module, **held_out, client_test=0.2 if held_out else 0.0)
    local = fedsim.SAM(**WHOLE, rho=0.1) if "sam" in features else fedsim.LocalSGD(**WHOLE)
    if "adam" in features:
        local = local.replace(lr=0.01, optimizer=optimizers.AdamW(weight_decay=0.0))
    scaffold = "scaffold" in features
    strategy = Scaffold(steps.wrapping(local, **settings), weighting="samples") if scaffold else kind(local, **settings)
    found = simulate(strategy, problem).model
    expected = plain_loop(module, problem, loss, "adam" in features, 0.1 * ("sam" in features), scaffold, private)
    assert difference(expected, found) < 1e-10
    assert difference(expected, module.state_dict()) > 0.01


def test_moon_adds_its_term_to_the_loss_of_the_users_rule() -> None:
    def both(model: Any, *others: Any) -> Tensor:
        x, y = others[2:]
        return moon_loss(model, *others) + fedlc_loss(model, *others) - functional.cross_entropy(model(x), y)

    problem = problem_of(network())
    found = simulate(Moon(CalibratedSteps(**WHOLE, tau=0.7), 2.0, 0.4), problem).model
    assert difference(plain_loop(network(), problem, both), found) < 1e-10


# ---- reductions ----------------------------------------------------------------------------------------


class Same(fedsim.LocalSGD):
    """The problem's loss, by a call of the module."""

    def client_loss(self, module: nn.Module, batch: Any, client: fedsim.LossContext) -> Tensor:
        return functional.cross_entropy(module(batch.inputs), batch.targets, reduction="none")


RULES: dict[str, Callable[..., fedsim.LocalSGD]] = {
    "momentum": lambda **more: fedsim.LocalSGD(momentum=0.5, clip=0.5, prox=0.1, weight_decay=0.01, **more),
    "mkor": lambda **more: fedsim.LocalSGD(optimizer=optimizers.MKOR(), **more),
    "adversarial": lambda **more: local_rules.Adversarial(radius=0.1, ascent_steps=1, test_steps=1, **more),
    "curriculum": local_rules.Curriculum,
    "growing": local_rules.GrowingBatches,
    "pfedme": local_rules.PFedMe,
}


@pytest.mark.parametrize("rule", RULES)
def test_the_problems_loss_changes_no_rule(rule: str) -> None:
    local = RULES[rule](batch_size=4, steps=3)
    module = nn.Sequential(*network().body, network().head)  # a chain, which engines train without the hook
    plain, hooked = (simulate(FedAvg(each), problem_of(module), 2) for each in (local, Same.wrapping(local)))
    assert difference(plain.model, hooked.model) < 1e-10


@pytest.mark.parametrize("more", [{}, {"class_weights": [1.0, 2.0, 0.5], "label_smoothing": 0.1}])
def test_without_their_terms_the_methods_are_fedavg(more: dict[str, Any]) -> None:
    """With dropout and BatchNorm, and with a last batch of one example."""
    local, module = fedsim.LocalSGD(batch_size=4), network(nn.BatchNorm1d(6), nn.Dropout(0.3))
    plain = simulate(FedAvg(local), problem_of(module, **more))
    for strategy in (Moon(local, mu=0.0), FedLC(local, tau=0.0)):
        other = simulate(strategy, problem_of(module, **more))
        assert difference(plain.model, other.model) < 1e-12
        assert (other.summary["time"], other.summary["up_bytes"]) == (plain.summary["time"], plain.summary["up_bytes"])


def test_the_first_round_of_moon_is_fedavg_in_five_thirds_of_the_time_with_the_same_traffic() -> None:
    plain, moon = (simulate(kind(fedsim.LocalSGD(**WHOLE)), problem_of(network()), 1) for kind in (FedAvg, Moon))
    assert difference(plain.model, moon.model) < 1e-12
    assert moon.summary["time"] == pytest.approx(5 / 3 * plain.summary["time"])
    applied = moon.events[moon.events.outcome == "applied"]
    assert set(applied.up_bytes) == set(applied.down_bytes) == {57 * 8}


def test_fedlc_ends_at_the_logits_that_undo_its_margins() -> None:
    """Without inputs, softmax(f - margins) becomes the shares of the classes: 3, 4 and 5 of 12."""
    y = torch.tensor([0] * 3 + [1] * 4 + [2] * 5)
    data = fedsim.Dataset(torch.zeros(12, 1, dtype=torch.float64), y, torch.zeros(12, 1, dtype=torch.float64), y, 3)
    problem = fedsim.Classification(data, nn.Linear(1, 3).double(), fedsim.data.Iid(), validation=0.0)
    strategy = FedLC(fedsim.LocalSGD(lr=2.0, batch_size=None, steps=40), tau=2.0)
    bias = fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=1), clients=1, cohort=1).model["bias"]
    counts = torch.tensor([3.0, 4.0, 5.0], dtype=torch.float64)
    torch.testing.assert_close(bias.diff(), (counts.log() + 2 * counts**-0.25).diff())


def test_fedlc_with_one_logit_is_fedlc_with_their_difference() -> None:
    class TwoLogits(nn.Module):
        def forward(self, logit: Tensor) -> Tensor:
            return functional.pad(logit, (1, 0))

    one, two = network(outputs=1), network(outputs=1).append(TwoLogits())
    problems = problem_of(one, y=Y % 2, loss="binary"), problem_of(two, y=Y % 2)
    assert difference(*(simulate(FedLC(fedsim.LocalSGD(**WHOLE)), each).model for each in problems)) < 1e-10


# ---- what the hook gets --------------------------------------------------------------------------------


def hooked(function: Callable[[Any, Any, Any], Any], **settings: Any) -> fedsim.LocalSGD:
    rule: fedsim.LocalSGD = type("Mine", (fedsim.LocalSGD,), {"client_loss": staticmethod(function)})(**settings)
    return rule


@pytest.mark.parametrize("sent", [False, True])
def test_a_penalty_on_parameters_is_fedprox(sent: bool) -> None:
    class Sending(FedAvg):
        def message(self, fed: fedsim.Federation, task: fedsim.Task) -> dict[str, Tensor]:
            return {"anchor": fed.model, "mu": torch.tensor(0.5)}

    def loss(module: nn.Module, batch: Any, client: fedsim.LossContext) -> Tensor:
        anchor = client.model_at(client.message["anchor"]) if sent else client.downloaded
        torch.testing.assert_close(anchor(batch.inputs), client.downloaded.outputs)
        distance = sum((each - anchor.parameters[name]).square().sum() for name, each in module.named_parameters())
        return client.current.loss + client.message["mu"] / 2 * distance

    strategies = Sending(hooked(loss, **WHOLE)), FedAvg(fedsim.LocalSGD(**WHOLE, prox=0.5))
    settings = {"private": "head", "client_test": 0.2}
    runs = [simulate(each, problem_of(network(nn.BatchNorm1d(6)), **settings)) for each in strategies]
    assert difference(runs[0].model, runs[1].model) < 1e-12


def test_the_state_is_kept_between_steps_and_tasks() -> None:
    @dataclass
    class Counting(fedsim.LocalSGD):
        def initial_state(self, layout: fedsim.Layout) -> dict[str, Tensor]:
            return {"seen": torch.zeros(2)}

        def begin(self, ctx: fedsim.Context) -> None:
            self.unit = 1

        def client_loss(self, module: nn.Module, batch: Any, client: fedsim.LossContext) -> Tensor:
            client.state["seen"] = client.state["seen"] + torch.tensor([len(batch), self.unit * client.step])
            return client.current.loss

    runs: list[Any] = []
    simulate(FedAvg(Counting(batch_size=4)), problem_of(network()), observer=runs.append)
    seen = sorted(each.tolist() for each in runs[0].client_states("seen").values())
    assert seen == [[ROUNDS * 7, ROUNDS * 1], [ROUNDS * 9, ROUNDS * 3], [ROUNDS * 12, ROUNDS * 3]]


def test_the_previous_model_under_lora_contains_the_adapters() -> None:
    """The server's model is the last one of the only client."""

    class Comparing(fedsim.LocalSGD):
        keeps_previous_model = True

        def client_loss(self, module: nn.Module, batch: Any, client: fedsim.LossContext) -> Tensor:
            torch.testing.assert_close(client.previous.outputs, client.downloaded.outputs)
            are_stored.append(client.previous is not client.downloaded)
            return client.current.loss

    are_stored: list[bool] = []
    problem = fedsim.Classification(fedsim.Dataset(X, Y, X, Y, 3), network(), fedsim.data.Iid(), validation=0.0)
    fedsim.simulate(LoRA(Comparing(**WHOLE), rank=2), problem, stop=fedsim.Stop(rounds=2), clients=1, cohort=1)
    assert (are_stored[0], are_stored[-1]) == (False, True)


def test_features_of_a_layer_after_the_first_pass_have_its_dropout_and_leave_the_statistics() -> None:
    def loss(module: Any, batch: Any, client: fedsim.LossContext) -> Tensor:
        first = client.current.features()
        assert (client.current.features("body.2") < 0).any()  # before the ReLU, which works in place
        assert torch.equal(client.current.features("body"), first)
        return client.loss_of(module.head(client.current.features("body")))

    module = network(nn.BatchNorm1d(6), nn.Dropout(0.5), nn.ReLU(inplace=True))
    rules = hooked(loss, **WHOLE), fedsim.LocalSGD(**WHOLE)
    assert difference(*(simulate(FedAvg(each), problem_of(module)).model for each in rules)) < 1e-12


class FunctionalDropout(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return nn.functional.dropout(x) if self.training else x


@pytest.mark.parametrize(
    "layers",
    [
        [nn.Dropout(0.5)],
        [nn.Dropout(0.5, inplace=True)],
        [nn.AlphaDropout(0.5)],
        [FunctionalDropout()],
        [nn.Sequential(nn.Dropout(0.5), nn.Dropout(0.2))],
        [nn.Dropout(0.5), nn.ReLU(inplace=True), nn.Flatten()],
        [nn.Unflatten(1, (6, 1, 1)), nn.Dropout2d(0.5), nn.AdaptiveAvgPool2d(1), nn.Flatten()],
    ],
)
def test_features_have_the_dropout_before_the_head_unless_the_rule_leaves_it_out(layers: list[nn.Module]) -> None:
    def loss(module: Any, batch: Any, client: fedsim.LossContext) -> Tensor:
        features = client.current.features(before_dropout=True)
        assert features.requires_grad
        assert torch.equal(module.head(client.current.features()), client.current.outputs)
        if client.step == 0:  # the downloaded model is the same, in evaluation mode
            torch.testing.assert_close(features, client.downloaded.features())
            are_dropped.append(not torch.allclose(client.current.outputs, client.downloaded.outputs))
        return client.current.loss + features.square().mean()

    are_dropped: list[bool] = []
    simulate(FedAvg(hooked(loss, **WHOLE)), problem_of(network(nn.Linear(6, 6), *layers)))
    assert any(are_dropped)


@pytest.mark.parametrize("layer", [None, "body"])
@pytest.mark.parametrize("has_dropout", [False, True])
def test_features_before_dropout_can_be_read_after_the_loss(layer: str | None, has_dropout: bool) -> None:
    def loss(module: Any, batch: Any, client: fedsim.LossContext) -> Tensor:
        first, plain = client.current.loss, client.current.features(layer)
        features = client.current.features(layer, before_dropout=True)
        assert (features is plain) != has_dropout
        assert torch.equal(features, client.current.features("body.1").tanh())
        return first

    layers = [nn.BatchNorm1d(6)]
    if has_dropout:
        layers.append(nn.Dropout(0.5))
    module = network(*layers)
    rules = hooked(loss, **WHOLE), fedsim.LocalSGD(**WHOLE)
    assert difference(*(simulate(FedAvg(each), problem_of(module)).model for each in rules)) < 1e-12


@needs_torchscript
@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_torchscript_has_a_loss_and_no_features() -> None:
    module = torch.jit.script(network())
    found = simulate(FedLC(fedsim.LocalSGD(**WHOLE), tau=0.7), problem := problem_of(module)).model
    assert difference(plain_loop(network(), problem, fedlc_loss), found) < 1e-10
    for layer, message in ((None, "cannot find the input of the head"), ("body", "cannot be read in TorchScript")):
        with pytest.raises(fedsim.ConfigError, match=message):
            simulate(Moon(layer=layer), problem_of(module))


class HeadFirst(nn.Module):
    """Declares its head first, and scales its outputs."""

    def __init__(self) -> None:
        super().__init__()
        self.head, self.body, self.scale = nn.Linear(4, 3), nn.Linear(64, 4), nn.Parameter(torch.ones(1))

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.scale * self.head(self.body(x.flatten(1)).tanh())
        return outputs


class TiedHead(nn.Module):
    """Its head is no submodule."""

    def __init__(self) -> None:
        super().__init__()
        self.classes, self.body = nn.Embedding(3, 7), nn.Linear(64, 7)

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.body(x.flatten(1)) @ self.classes.weight.T
        return outputs


@pytest.mark.parametrize(
    ("model", "width"),
    [
        (Cnn(), 512),
        (GeneratedMlp(hidden=5, embedding=2, units=2), 5),
        (ResNet18Gn(), 512),
        (HeadFirst, 4),
        (TiedHead, 7),
    ],
)
def test_features_are_the_input_of_the_head(model: Any, width: int) -> None:
    def loss(module: nn.Module, batch: Any, client: fedsim.LossContext) -> Tensor:
        assert client.current.features().shape == (2, width)
        torch.testing.assert_close(client.current.features(), client.downloaded.features())
        return client.current.loss

    images = torch.randn(len(Y), 1, 8, 8, generator=torch.Generator().manual_seed(0))
    strategy, stop = FedAvg(hooked(loss, batch_size=2, steps=1)), fedsim.Stop(rounds=1)
    done = fedsim.simulate(strategy, problem_of(model, images), stop=stop, clients=3, cohort=1, eval_every=0)
    assert done.summary["updates"] == 1


def test_other_models_are_not_mixed_up_with_the_current_one_in_bfloat16() -> None:
    """Autocast keeps its conversions of parameters, whose values the other models replace."""

    def loss(module: Any, batch: Any, client: fedsim.LossContext) -> Tensor:
        before, outputs = client.downloaded.outputs, client.current.outputs
        assert module(batch.inputs).dtype is torch.bfloat16
        assert torch.equal(before, outputs) == (client.step == 0)
        assert torch.equal(client.downloaded(batch.inputs).float(), before.float())
        return client.current.loss

    rules = hooked(loss, **WHOLE), fedsim.LocalSGD(**WHOLE)
    runs = [simulate(FedAvg(each), problem_of(network().float(), X.float(), precision="bfloat16"), 1) for each in rules]
    assert difference(runs[0].model, runs[1].model) < 1e-6


WITH_LOCAL = [each for each in STRATEGIES if "local" in parameters(f"fedsim.strategies.{each}", "")]


@pytest.mark.parametrize("name", WITH_LOCAL)
def test_every_strategy_follows_the_loss(name: str) -> None:
    """Twice the loss by the hook is twice the loss by the problem, also for methods without gradients."""

    def twice(outputs: Tensor, targets: Tensor) -> Tensor:
        return 2 * functional.cross_entropy(outputs, targets, reduction="none")

    settings = {"lr": 0.02, "batch_size": None, "steps": {"dpsgd": 1, "fedcompass": None}.get(name.split(".")[0], 2)}
    rules = fedsim.LocalSGD(**settings), hooked(lambda module, batch, client: 2 * client.current.loss, **settings)
    models = [
        simulate(locate(f"fedsim.strategies.{name}", "strategy")(local=rule, **STRATEGIES[name]), problem, 2).model
        for rule, problem in zip(rules, (problem_of(network(), loss=twice), problem_of(network())), strict=True)
    ]
    assert difference(*models) < 1e-9


class Masked(nn.Module):
    """Takes named inputs of any length, and returns logits and its own loss, as the models of Hugging Face do."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.head = nn.Embedding(9, 4), nn.Linear(4, 3)

    def body(self, x: dict[str, Tensor]) -> Tensor:
        means: Tensor = (self.words(x["ids"]) * x["mask"].unsqueeze(2)).sum(1) / x["mask"].sum(1, keepdim=True)
        return means

    def forward(self, ids: Tensor, mask: Tensor, labels: Tensor | None = None) -> dict[str, Tensor]:
        logits = self.head(self.body({"ids": ids, "mask": mask}))
        return {"logits": logits} | ({} if labels is None else {"loss": functional.cross_entropy(logits, labels)})


def test_both_methods_take_lazy_examples_with_named_inputs() -> None:
    def both(model: Any, server: Any, previous: Any, x: Any, y: Tensor) -> Tensor:
        calibrated = fedlc_loss(lambda _: model.head(model.body(x)), None, None, X, y)
        return moon_loss(model, server, previous, x, y) + calibrated - model(x["ids"], x["mask"], y)["loss"]

    texts = [torch.arange(at, at + 1 + at % 4) % 9 for at in range(len(Y))]
    rows = [{"ids": ids, "mask": torch.ones_like(ids), "label": int(y)} for ids, y in zip(texts, Y, strict=True)]
    data = fedsim.Dataset.from_examples(rows, rows, clients=np.repeat(np.arange(len(SIZES)), SIZES))
    with torch_seeded(0):
        module = Masked().double()
    problem = fedsim.Classification(data, module, Natural(), validation=0.0)
    found = simulate(Moon(CalibratedSteps(**WHOLE, tau=0.7), 2.0, 0.4), problem).model
    assert difference(plain_loop(module, problem, both), found) < 1e-10


# ---- mistakes ------------------------------------------------------------------------------------------


class OwnGradient(fedsim.Classification):
    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        return torch.zeros_like(x)


@pytest.mark.parametrize(
    ("strategy", "problem", "message"),
    [
        (lambda: FedAvg(Same()), fedsim.Quadratic, "problem: Quadratic has no torch module, which the loss of Same"),
        (Moon, lambda: problem_of(network(), kind=OwnGradient), "problem: OwnGradient computes its own gradients"),
        (Moon, lambda: problem_of(Logistic()), "strategy.layer=null: no trained parameter comes before"),
        (lambda: Moon(layer="neck"), lambda: problem_of(network()), "strategy.layer=neck: .* take one of body, body.0"),
        (lambda: Moon(temperature=0), None, "temperature=0: must be a number > 0"),
        (lambda: FedLC(tau=-1), None, "tau=-1: must be a number >= 0"),
        (lambda: FedLC(Same()), None, "overrides client_loss, which this strategy replaces"),
        (FedLC, lambda: fedsim.Regression((X, X[:, 0]), network(outputs=1)), "FedLC needs one class for each example"),
    ],
)
def test_what_cannot_work_is_rejected_before_the_run(strategy: Any, problem: Any, message: str, tmp_path: Path) -> None:
    with pytest.raises(fedsim.ConfigError, match=message):
        simulate(strategy(), problem(), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        (lambda module, batch, client: None, r"one for each example, \[\d+\], got NoneType"),
        (lambda module, batch, client: client.current.outputs, r"got \[\d+, 3\]"),
        (lambda module, batch, client: client.downloaded.loss, "computed from module or client.current"),
        (lambda module, batch, client: client.previous.loss, "must set keeps_previous_model = True"),
        (
            lambda module, batch, client: client.model_at(torch.zeros(2)),
            r"a vector like the model's, \[57\], got \[2\]",
        ),
    ],
)
def test_a_wrong_loss_is_named(loss: Any, message: str) -> None:
    with pytest.raises(fedsim.SimulationError, match=message):
        simulate(FedAvg(hooked(loss)), problem_of(network()))


# ---- however it is run ---------------------------------------------------------------------------------

DIGITS = ("problem=classification", "data=digits", "model.hidden=[8]", "model.batch_norm=true", "local.steps=3")
SAMPLED = (*DIGITS, "clients=4", "cohort=2", "rounds=5", "eval_every=5")


def test_a_resumed_run_has_the_previous_models(tmp_path: Path) -> None:
    settings, instants = (*SAMPLED, "problem.private=head", "problem.client_test=0.2"), list[Any]()
    whole = run("moon", *settings, out=tmp_path / "whole", observer=instants.append)
    with pytest.raises(StoppedError):
        run("moon", *settings, "checkpoint.events=3", out=tmp_path / "parts", observer=StopAfter(len(instants) - 5))
    later = StopAfter(10**9)
    resumed = run("moon", *settings, "checkpoint.events=3", out=tmp_path / "parts", observer=later, resume=True)
    assert later.instants[0] > 0
    assert hashes(resumed) == hashes(whole)


@pytest.mark.parametrize("name", ["moon", "fedlc"])
def test_a_deployment_is_the_simulation(name: str, tmp_path: Path) -> None:
    speeds = (0.25, 0.625, 1.125)
    grid = grid_of(tmp_path, f"strategy={name}", *DIGITS, "cohort=2", "rounds=4", "local.lr=0.1", speeds=speeds)
    assert difference(deployed(grid).model, simulated(grid, speeds).model) <= 1e-6


@pytest.mark.usefixtures("cluster", "no_task_is_short")
def test_ray_gives_the_same_bits(tmp_path: Path) -> None:
    for name in METHODS:
        remote = run(name, *SAMPLED, "pool=ray", "pool.workers=1", out=tmp_path / f"{name} on ray")
        assert hashes(remote) == hashes(run(name, *SAMPLED, out=tmp_path / name))


def test_the_examples_of_the_how_to_are_the_methods() -> None:
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/how-to/extend.md").read_text(), re.S)
    (block,) = [each for each in blocks if "class Contrastive" in each]
    shown: dict[str, Any] = {"__name__": __name__}
    exec(block.partition("run = ")[0], shown)
    strategies = shown["MyMoon"](CalibratedSteps(**WHOLE)), Moon(CalibratedSteps(**WHOLE))
    assert difference(*(simulate(each, problem_of(network())).model for each in strategies)) < 1e-12
