"""``TorchOptimizer`` makes the steps of a plain loop with the same optimizer."""

import re
from copy import deepcopy
from functools import partial

import pytest
import torch
from support import hashes
from support.gpu_runs import interrupt
from support.second_device import pool_on_device, second_device
from torch import nn, optim

import fedsim
from fedsim import ConfigError, LocalSGD
from fedsim.communication.compression import TopK
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.core.errors import FedsimError, Interrupted
from fedsim.data.partitions import Natural
from fedsim.local_rules import APFL, SAM, Ditto, FedRep
from fedsim.optimizers import AdamW, ExponentialDecay, TorchOptimizer
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.problems.convex import Quadratic
from fedsim.strategies.centralized import Centralized
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedhyper import FedHyper
from fedsim.strategies.fedproto import FedProto
from fedsim.strategies.heterofl import HeteroFL
from fedsim.strategies.hidenseek import HideNseek
from fedsim.strategies.lora import LoRA
from fedsim.strategies.scaffold import Scaffold
from fedsim.training import threads

X = torch.randn(40, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
RATES, STEPS = [0.01, 0.02], [4, 3]


def network(*middle):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 6), nn.Tanh(), *middle, nn.Linear(6, 3)).double()
    model[0].weight.is_slow = True
    return model


def problem_of(*middle, **more):
    data = fedsim.Dataset(X, Y, X, Y, 3, train_ids=torch.arange(40) // 20)
    return fedsim.Classification(data, network(*middle), Natural(), validation=0, **more)


def two_architectures():
    return fedsim.Classification(problem_of().data, [network(), network(nn.Linear(6, 6))], Natural(), client_test=0.2)


def step_problem():
    items = list(zip(X, Y, strict=True))
    data = fedsim.Dataset.from_items(items, items, clients={0: range(20), 1: range(20, 40)})
    return fedsim.StepProblem(
        data, network(), step=lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1]),
        partition=Natural(),
    )  # fmt: skip


def run(optimizer, strategy=FedAvg, rule=LocalSGD, problem=problem_of, local=(), **more):
    method = strategy(rule(**{"lr": 0.01, "steps": STEPS, "optimizer": optimizer} | dict(local)))
    return fedsim.simulate(method, problem(), stop=fedsim.Stop(rounds=2), clients=2, cohort=2, **more)


def by_loop(make, decay):
    weights = network().state_dict()
    for number in range(2):
        ends = []
        for inputs, labels, lr, steps in zip(X.split(20), Y.split(20), RATES, STEPS, strict=True):
            model = network()
            model.load_state_dict(weights)
            made = make(model, lr)
            optimizers = made if isinstance(made, list) else [made]
            for group in (group for each in optimizers for group in each.param_groups):
                group["lr"] *= decay**number
            for _ in range(steps):
                model.zero_grad()
                nn.functional.cross_entropy(model(inputs), labels).backward()
                for each in optimizers:
                    each.step()
            ends.append(model.state_dict())
        weights = {name: (ends[0][name] + ends[1][name]) / 2 for name in weights}
    return weights


class OfAPaper(optim.Optimizer):
    """Reads its first weights and rate, assigns ``data``, and changes its gradients and its rate."""

    def __init__(self, parameters, lr, noise=0.0):
        super().__init__(parameters, {"lr": lr})
        self.first, self.pull, self.noise = deepcopy(self.param_groups[0]["params"]), 10 * lr, noise

    def step(self):
        (group,) = self.param_groups
        for each, first in zip(group["params"], self.first, strict=True):
            each.grad.add_(self.pull * (each.data - first.data) + self.noise * torch.randn_like(each))
            each.data = each.data - group["lr"] * each.grad
        group["lr"] *= 1.5


def by_marks(model, lr):
    groups = [{"params": [each], "lr": lr / 10 if hasattr(each, "is_slow") else lr} for each in model.parameters()]
    return optim.AdamW(groups)


def freezing(model, rate):
    model[0].requires_grad_(False)
    return optim.AdamW(model.parameters(), rate)


FUNCTIONS = {
    "groups": by_marks,
    "only the head": lambda model, lr: optim.AdamW(model[-1].parameters(), lr),
    "frozen by the function": freezing,
    "two": lambda model, lr: [optim.Muon([model[0].weight], lr), optim.Adam(model[-1].parameters(), lr)],
}
CLASSES = {
    "paper": OfAPaper,
    "RMSprop": partial(optim.RMSprop, alpha=0.9),
    **{name: getattr(optim, name) for name in ("Adadelta", "Adafactor", "Adamax", "ASGD", "NAdam", "RAdam", "Rprop")},
}


@pytest.mark.parametrize("name", [*FUNCTIONS, *CLASSES])
def test_the_weights_are_those_of_a_loop_with_a_schedule_and_a_rate_for_each_client(name, caplog):
    local = {"lr": RATES, "batch_size": None, "schedule": ExponentialDecay(0.5)}
    found = run(TorchOptimizer((FUNCTIONS | CLASSES)[name]), local=local)
    make = FUNCTIONS.get(name, lambda model, lr: CLASSES[name](model.parameters(), lr))
    torch.testing.assert_close(found.model, by_loop(make, 0.5), rtol=0, atol=1e-12)
    assert "optimizer" not in caplog.text


def test_a_function_gets_its_arguments_and_lr_by_name():
    def make(model, kind="SGD", lr=None):
        return getattr(optim, kind)(model.parameters(), lr)

    assert hashes(run(TorchOptimizer(make, kind="Adam"))) == hashes(run(TorchOptimizer(optim.Adam)))


class OwnLoss(LocalSGD):
    def client_loss(self, module, batch, client):
        return batch.loss(module).square()


class Halving(FedAvg):
    def aggregate(self, fed, replies):
        self.jobs["train"].lr *= 0.3
        return super().aggregate(fed, replies)


PERSONAL = partial(problem_of, client_test=0.2)
FEATURES = {
    "architectures": {"strategy": FedProto, "problem": two_architectures},
    "terms": {"local": {"clip": 0.1, "prox": 0.5, "weight_decay": 0.1}},
    "FedHyper": {"strategy": partial(FedHyper, round_bound=3, step_bound=3)},
    "FedRep": {"rule": partial(FedRep, private_share=0.5), "problem": partial(PERSONAL, private="head")},
    "APFL": {"rule": APFL, "problem": PERSONAL},
    "Ditto": {"rule": Ditto, "problem": PERSONAL},
    "SCAFFOLD with SAM": {"strategy": Scaffold, "rule": SAM},
    "asynchronous": {"strategy": FedBuff, "compression": TopK(0.5)},
    "changed rate": {"strategy": Halving},
    "own loss": {"rule": OwnLoss},
    "BatchNorm": {"problem": lambda: problem_of(nn.BatchNorm1d(6), nn.Dropout())},
    "frozen layer": {"problem": lambda: problem_of(nn.LayerNorm(6).requires_grad_(False))},
    "privacy": {"privacy": ExampleNoise(noise_multiplier=1.0)},
    "step": {"problem": step_problem},
    "no module": {"problem": Quadratic},
}


@pytest.mark.parametrize("name", FEATURES)
def test_the_adamw_of_torch_equals_ours(name):
    found = run(TorchOptimizer(lambda model, lr: optim.AdamW(model.parameters(), lr)), **FEATURES[name])
    expected = run(AdamW(), **FEATURES[name])
    torch.testing.assert_close(found.model, expected.model, rtol=0, atol=1e-12)
    for column in expected.metrics.filter(like="loss"):
        assert found.metrics[column].tolist() == pytest.approx(expected.metrics[column].tolist(), nan_ok=True)


def test_random_steps_are_repeated_after_a_resume(tmp_path):
    noisy = partial(run, TorchOptimizer(lambda model, lr: OfAPaper(model.parameters(), lr, noise=1.0)))
    with pytest.raises(Interrupted):
        noisy(out=tmp_path, observer=interrupt)
    assert hashes(noisy(out=tmp_path, resume=True)) == hashes(noisy(pool=InlinePool(group=1)))


def test_a_resume_notices_another_argument(tmp_path):
    with pytest.raises(Interrupted):
        run(TorchOptimizer(optim.RMSprop, alpha=0.9), out=tmp_path, observer=interrupt)
    with pytest.raises(ConfigError, match="alpha"):
        run(TorchOptimizer(optim.RMSprop, alpha=0.5), out=tmp_path, resume=True)
    with pytest.raises(ConfigError, match="make"):
        run(TorchOptimizer(optim.ASGD, alpha=0.9), out=tmp_path, resume=True)


def test_threads_change_no_bit(monkeypatch):
    dropping = partial(run, TorchOptimizer(optim.NAdam), problem=lambda: problem_of(nn.Dropout()))
    expected = dropping(pool=InlinePool(threads=1))
    monkeypatch.setattr(threads, "LAYER_MULTIPLICATIONS", 1)
    assert hashes(dropping(pool=InlinePool(threads=2))) == hashes(expected)


@pytest.mark.parametrize("make", [by_marks, partial(OfAPaper, noise=1.0), optim.ASGD])
def test_workers_change_no_bit(make, cluster, no_task_is_short):
    optimizer = TorchOptimizer(make)
    assert hashes(run(optimizer, Halving, pool=RayPool())) == hashes(run(optimizer, Halving))


@pytest.mark.parametrize("middle", [nn.Identity, nn.BatchNorm1d])
def test_a_second_device_gives_the_same_model(middle):
    grouped = partial(run, TorchOptimizer(by_marks), problem=lambda: problem_of(middle(6)))
    with second_device():
        found = grouped(pool=pool_on_device())
    torch.testing.assert_close(found.model, grouped().model)


class Shorter(LocalSGD):
    def apply_gradient(self, ctx, x, g, memory):
        return torch.cat([super().apply_gradient(ctx, x[:, :4], g[:, :4], memory), x[:, 4:]], 1)


ADAM = TorchOptimizer(optim.Adam)
REFUSED = {
    "set local.lr=0.1": lambda: TorchOptimizer(optim.Adam, lr=0.1),
    "set local.lr=0.2": lambda: TorchOptimizer(partial(optim.Adam, lr=0.2)),
    "did you mean 'betas'": lambda: TorchOptimizer(optim.Adam, beta=0.1),
    "an object of Adam: must be a class": lambda: TorchOptimizer(optim.Adam(network().parameters())),
    r"TorchOptimizer\(torch.optim.RMSprop\)": lambda: LocalSGD(optimizer=optim.RMSprop),
    "keep_optimizer": lambda: LocalSGD(optimizer=ADAM, keep_optimizer=True),
    "needs no closure": lambda: run(TorchOptimizer(optim.LBFGS)),
    "Invalid alpha": lambda: run(TorchOptimizer(optim.RMSprop, alpha=-1)),
    "returns a NoneType": lambda: run(TorchOptimizer(lambda model, lr: None)),
    "its first argument": lambda: run(TorchOptimizer(lambda model, lr: optim.Adam(network().parameters(), lr))),
    "submodels": lambda: run(ADAM, partial(HeteroFL, rates=[1, 0.5])),
    "adapters": lambda: run(ADAM, LoRA),
    "signs": lambda: run(ADAM, HideNseek),
    "the local rule trains 4 numbers": lambda: run(ADAM, rule=Shorter),
}


@pytest.mark.parametrize("words", REFUSED)
def test_what_cannot_work_is_refused_in_one_line(words):
    with pytest.raises(FedsimError, match=words) as raised:
        REFUSED[words]()
    assert "\n" not in str(raised.value)


def test_an_unused_rate_and_the_restarts_of_a_baseline_are_named(caplog):
    run(TorchOptimizer(lambda model, lr: optim.Adam(model.parameters())), Centralized, local={"steps": 2})
    assert "local.lr has no effect" in caplog.text
    assert "a new optimizer in each round" in caplog.text


def with_default(model, lr, centered=False, mode="on"):
    assert mode == "off"
    return optim.RMSprop(model.parameters(), lr, centered=centered)


def with_type(model, lr, centered: "bool | None", mode: "bool | str" = True):
    return with_default(model, lr, centered, mode)


def passing_on(model, lr, **more):
    return optim.RMSprop(model.parameters(), lr, **more)


@pytest.mark.parametrize(("text", "meant"), [("no", False), ("Off", False), ("false", False), ("yes", True)])
@pytest.mark.parametrize(
    "make", [optim.RMSprop, passing_on, partial(with_default, mode="off"), partial(with_type, mode="off")]
)
def test_a_text_for_a_switch_means_what_it_says(make, text, meant, caplog):
    done = run(TorchOptimizer(make, centered=text), local={"lr": RATES, "batch_size": None})
    torch.testing.assert_close(done.model, by_loop(partial(passing_on, centered=meant), 1))
    is_declared = getattr(make, "func", make) in (optim.RMSprop, with_type)
    assert ("replaced by false" in caplog.text) == ("optimizer." in caplog.text) == (not meant and not is_declared)


def asking(model, lr, decay: bool = False):
    return optim.RMSprop(model.parameters(), lr, weight_decay=0.5 if decay else 0)


def comparing(model, lr, decay=False):
    return optim.RMSprop(model.parameters(), lr, weight_decay={False: 0, "off": 0.5}[decay])


@pytest.mark.parametrize(
    ("make", "given", "meant", "warning"),
    [
        (comparing, {"decay": "off"}, {"weight_decay": 0.5}, "decay=off: .*comparing gets this as a text"),
        (asking, {"decay": "maybe"}, {"weight_decay": 0.5}, "decay=maybe: .*asking gets this as a text"),
        (optim.RMSprop, {"centered": "maybe"}, {"centered": True}, "centered=maybe: .* switches this option on"),
        (passing_on, {"centered": "maybe"}, {"centered": True}, "centered=maybe: .* switches this option on"),
        (passing_on, {"differentiable": "no"}, {}, "differentiable=no: .* replaced by false"),
    ],
)
def test_no_text_is_refused(make, given, meant, warning, caplog):
    done = run(TorchOptimizer(make, **given), local={"lr": RATES, "batch_size": None})
    torch.testing.assert_close(done.model, by_loop(partial(passing_on, **meant), 1))
    assert re.search(warning, caplog.text)


def test_a_text_for_false_is_replaced_if_a_constructor_rejects_it(caplog):
    def make(model, lr, nesterov=False):
        return optim.SGD(model.parameters(), lr, nesterov=nesterov)

    done = run(TorchOptimizer(make, nesterov="no"), local={"lr": RATES, "batch_size": None})
    torch.testing.assert_close(done.model, by_loop(make, 1))
    assert "nesterov=no: is a text, and was replaced by false" in caplog.text
