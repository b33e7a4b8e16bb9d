"""The steps of ``privacy=examples``: equal to Opacus's, with the stated noise, and bounded for each example."""

from __future__ import annotations

import copy
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from support.small_runs import flat, small
from torch import nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector

import fedsim
from fedsim import Classification, ConfigError, Dataset, ExampleNoise, LocalSGD, Regression, Stop
from fedsim.communication.privacy import Privacy
from fedsim.data.partitions import Iid
from fedsim.local_rules import SAM, Ditto
from fedsim.optimizers import AdamW
from fedsim.pool import InlinePool
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedlc import FedLC
from fedsim.strategies.lora import LoRA
from fedsim.strategies.moon import Moon
from fedsim.strategies.scaffold import Scaffold


class Centring(nn.Module):
    """Mixes the examples of a batch, but only in training."""

    def forward(self, x):
        return x - 0.5 * x.mean(dim=0) if self.training else x


MODULES = {
    "chain": lambda: nn.Sequential(nn.Flatten(), nn.Linear(16, 5), nn.Tanh(), nn.Linear(5, 3, bias=False)),
    "convolution": lambda: nn.Sequential(nn.Conv2d(1, 2, 3), nn.GroupNorm(1, 2), nn.Flatten(), nn.Linear(8, 3)),
    "dropout": lambda: nn.Sequential(nn.Flatten(), nn.Linear(16, 5), nn.Dropout(0.3), nn.Linear(5, 3)),
    "mixing": lambda: nn.Sequential(nn.Flatten(), nn.Linear(16, 5), Centring(), nn.Linear(5, 3)),
}
LOSSES = {
    "plain": {},
    "weights": {"class_weights": [1, 5, 20]},
    "own": {"loss": nn.CrossEntropyLoss(label_smoothing=0.1)},
}


def examples(n=12, seed=0):
    torch.manual_seed(seed)
    return torch.randn(n, 1, 4, 4), torch.randint(3, (n,))


def trained(module, x, y, strategy=None, privacy=None, kind=Classification, **settings):
    """The change of the model in one task of one client, by default one step at the rate 1 with all examples."""
    strategy = strategy or FedAvg(LocalSGD(lr=1, steps=1, batch_size=None))
    clean, outputs = x.nan_to_num(0, 0, 0), 3 if kind is Classification else None
    data = Dataset(clean, y, clean[:2], y[:2], outputs, targets="classes" if kind is Classification else "numbers")
    problem = kind(data, module, Iid(), validation=0, **settings)

    def corrupt(sim):  # a data set rejects such numbers
        pass

    corrupt.begin = lambda sim: problem.train_x.copy_(x)
    privacy = privacy or ExampleNoise(clip=0.5, noise_multiplier=0)
    run = fedsim.simulate(
        strategy, problem, clients=1, cohort=1, privacy=privacy, stop=Stop(rounds=1), eval_every=0, observer=corrupt
    )
    return torch.cat([(run.model[name] - each).flatten() for name, each in module.state_dict().items()])


@pytest.mark.filterwarnings("ignore:Full backward hook")
@pytest.mark.parametrize("name", ["chain", "convolution"])
@pytest.mark.parametrize("clip", [0.1, 2.0])
def test_steps_without_noise_are_those_of_opacus(name, clip):
    opacus = pytest.importorskip("opacus")
    (x, y), module = examples(), MODULES[name]()
    theirs = opacus.GradSampleModule(copy.deepcopy(module))
    plain = torch.optim.SGD(theirs.parameters(), lr=0.3, momentum=0.5, weight_decay=0.01)
    optimizer = opacus.optimizers.DPOptimizer(plain, noise_multiplier=0, max_grad_norm=clip, expected_batch_size=12)
    for _ in range(3):
        optimizer.zero_grad()
        functional.cross_entropy(theirs(x), y).backward()
        optimizer.step()
    rule = LocalSGD(lr=0.3, steps=3, batch_size=12, momentum=0.5, weight_decay=0.01)
    change = trained(module, x, y, FedAvg(rule), ExampleNoise(clip=clip, noise_multiplier=0))
    wanted = parameters_to_vector(theirs.parameters()) - parameters_to_vector(module.parameters())
    torch.testing.assert_close(change, wanted.detach(), atol=1e-6, rtol=0)


@pytest.mark.parametrize("name", ["chain", "convolution"])
def test_without_noise_and_clipping_it_is_gradient_descent(name):
    (x, y), module = examples(), MODULES[name]()
    gradient = torch.autograd.grad(functional.cross_entropy(module(x), y), [*module.parameters()])
    change = trained(module, x, y, privacy=ExampleNoise(clip=1e9, noise_multiplier=0))
    torch.testing.assert_close(change, -parameters_to_vector(gradient), atol=1e-6, rtol=0)


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("name", MODULES)
@pytest.mark.parametrize("size", [30.0, 1e30, float("nan")])
def test_one_example_moves_the_sum_by_at_most_the_clip(name, loss, size):
    (x, y), module = examples(seed=len(name + loss)), MODULES[name]()
    x[-1] *= size
    without, with_it = (n * trained(module, x[:n], y[:n], **LOSSES[loss]) for n in (11, 12))
    assert float(without.norm()) > 0
    assert float((with_it - without).norm()) <= 0.5 * (1 + 1e-4)


def test_the_gradient_of_the_augmented_example_is_clipped():
    module, image = MODULES["chain"](), torch.rand(1, 1, 4, 4)
    label, rule = torch.full((40,), 2), LocalSGD(lr=1, steps=1, batch_size=None)
    plain, mirrored = (trained(module, each, label[:1]) for each in (image, image.flip(-1)))
    images = image.repeat(40, 1, 1, 1)
    data = Dataset.from_arrays(images, label, images[:3], torch.arange(3), augment=["flip"], mean=0, std=1)
    problem, privacy = Classification(data, module, Iid(), validation=0), ExampleNoise(clip=0.5, noise_multiplier=0)
    run = fedsim.simulate(FedAvg(rule), problem, clients=1, cohort=1, privacy=privacy, stop=Stop(rounds=1))
    change = torch.cat([(run.model[name] - each).flatten() for name, each in module.state_dict().items()])
    mixtures = [(k * mirrored + (40 - k) * plain) / 40 for k in range(1, 40)]
    assert any(torch.allclose(change, each, atol=1e-6) for each in mixtures)


@pytest.mark.parametrize("loss", ["squared", "huber"])
def test_an_outlier_of_a_regression_moves_the_sum_by_the_clip(loss):
    x, module = examples()[0].flatten(1), nn.Sequential(nn.Linear(16, 1))
    y = torch.cat([x[:-1, 0], torch.tensor([1e6])])
    without, with_it = (n * trained(module, x[:n], y[:n], kind=Regression, loss=loss) for n in (11, 12))
    assert float((with_it - without).norm()) == pytest.approx(0.5, rel=1e-4)


@pytest.mark.parametrize("more", [[], [nn.Dropout(0.1)]], ids=["stack", "loop"])
@pytest.mark.parametrize("batch", [2, 8])
def test_the_noise_has_the_stated_deviation_also_in_empty_batches(more, batch):
    x, y = examples(40)
    layers = [nn.Flatten(), nn.Linear(16, 500), nn.ReLU(), *more, nn.Linear(500, 3)]
    noisy, plain = (
        trained(nn.Sequential(*layers), x, y, FedAvg(LocalSGD(lr=0.01, steps=9, batch_size=batch)), ExampleNoise(2, z))
        for z in (50, 0)
    )
    assert float((noisy - plain).std()) == pytest.approx(0.01 * 3 * 2 * 50 / batch, rel=0.04)  # six standard errors


def test_batches_are_poisson_and_are_divided_by_their_expected_size():
    """With one-hot inputs and clipped gradients, each weight counts how often its example was drawn."""
    n, batch, steps, drawn = 40, 2, 1500, []

    @dataclass
    class Recording(LocalSGD):
        def direction(self, ctx, x, batch):
            drawn.append(ctx.grad(x, batch)[0].clone())
            return torch.zeros_like(x)

    rule, module = Recording(steps=steps, batch_size=batch), nn.Sequential(nn.Linear(n, 1, bias=False))
    trained(module, torch.eye(n), torch.full((n,), -100.0), FedAvg(rule), kind=Regression)
    taken = torch.stack(drawn[-steps:]) * batch / 0.5
    torch.testing.assert_close(taken, taken.round().clamp(0, 1))
    sizes, q = taken.sum(dim=1), batch / n
    assert float(sizes.mean()) == pytest.approx(batch, abs=0.15)
    assert float(sizes.var()) == pytest.approx(n * q * (1 - q), abs=0.3)
    assert float((sizes == 0).double().mean()) == pytest.approx((1 - q) ** n, abs=0.035)
    assert float(taken.mean(dim=0).min()) > q / 2


def test_a_batch_above_the_padded_size_keeps_all_examples(monkeypatch):
    (x, y), module = examples(40), MODULES["chain"]()
    whole = trained(module, x, y)
    monkeypatch.setattr("fedsim.training.private._PrivateContext._draw", lambda self, row: np.arange(40))
    change = trained(module, x, y, FedAvg(LocalSGD(lr=1, steps=1, batch_size=2)))
    torch.testing.assert_close(change * 2 / 40, whole, atol=1e-6, rtol=0)


@pytest.mark.parametrize("merge", ["naive", "frozen_a", "stacked"])
def test_lora_clips_the_gradient_of_its_adapters(merge):
    sent = []

    class Recording(LoRA):
        def aggregate(self, fed, replies):
            sent.append(replies[0]["adapters"][: sum(self.rule.b_sizes)])  # B starts at 0, so A has no gradient
            return super().aggregate(fed, replies)

    (x, y), rule = examples(1), LocalSGD(lr=1, steps=1)
    trained(MODULES["dropout"]()[:2].append(nn.Linear(5, 3)), x, y, Recording(rule, merge, 2), ExampleNoise(0.01, 0))
    assert float(sent[0].norm()) == pytest.approx(0.01, rel=1e-4)


def private_run(strategy, pool=None):
    return fedsim.simulate(
        strategy(LocalSGD(batch_size=4, steps=3)), small(), clients=8, cohort=4, privacy=ExampleNoise(epsilon=5),
        stop=Stop(rounds=3), pool=pool,
    )  # fmt: skip


@pytest.mark.parametrize("strategy", [FedBuff, Scaffold, LoRA, Moon])
def test_the_bits_do_not_depend_on_the_groups(strategy):
    assert torch.equal(flat(private_run(strategy)), flat(private_run(strategy, InlinePool(group=1, kernel="torch"))))


def test_the_bits_are_the_same_on_ray(cluster):
    from fedsim.pool.ray import RayPool

    assert torch.equal(flat(private_run(FedBuff)), flat(private_run(FedBuff, RayPool(2))))


@dataclass
class FullGradient(LocalSGD):
    def direction(self, ctx, x, batch):
        return ctx.grad(x)


@pytest.mark.parametrize(
    ("strategy", "reason"),
    [
        (lambda: FedAvg(SAM()), "a second gradient"),
        (lambda: FedAvg(Ditto()), "batches of a task twice"),
        (lambda: FedAvg(FullGradient()), "gradient over all examples"),
        (lambda: Scaffold(option="I"), "gradient over all examples"),
        (FedLC, "class counts"),
    ],
)
def test_rules_that_read_examples_outside_of_the_steps_are_rejected(strategy, reason):
    with pytest.raises(ConfigError, match=reason):
        trained(MODULES["chain"](), *examples(), strategy())


def test_a_rule_that_reads_examples_after_its_trial_fails():
    @dataclass
    class Late(LocalSGD):
        def direction(self, ctx, x, batch):
            return ctx.grad(x, batch) * (ctx.loss(x).float() if ctx.step == 4 else 1)

    with pytest.raises(fedsim.FedsimError, match="losses of examples"):
        trained(MODULES["chain"](), *examples(), FedAvg(Late(steps=5)))


@pytest.mark.parametrize(
    ("layer", "settings", "reason"),
    [
        (nn.BatchNorm1d(16), {}, "BatchNorm"),
        (nn.BatchNorm1d(16), {"buffers": "local", "client_test": 0.2}, "BatchNorm"),
        (nn.Tanh(), {"loss": lambda outputs, y: functional.cross_entropy(outputs, y) + outputs.std()}, "no mean"),
    ],
)
def test_modules_and_losses_that_couple_examples_are_rejected(layer, settings, reason):
    with pytest.raises(ConfigError, match=reason):
        trained(nn.Sequential(nn.Flatten(), layer, nn.Linear(16, 3)), *examples(), **settings)


class Constrained(nn.Linear):
    """A layer that calls ``change(self, inputs)`` in training."""

    def __init__(self, change):
        super().__init__(16, 3)
        self.change = change

    def forward(self, x):
        if self.training:
            with torch.no_grad():
                self.change(self, x)
        return super().forward(x)


CONSTRAINTS = {
    "assigned": lambda layer, x: setattr(layer.weight, "data", layer.weight.data.renorm(2, 0, 0.25)),
    "only later": lambda layer, x: layer.weight.clamp_(-0.3, 0.3),  # the initial weights are within 0.25
    "in every pass": lambda layer, x: layer.weight.data.mul_(0.9),
}


@pytest.mark.parametrize("name", CONSTRAINTS)
@pytest.mark.parametrize("settings", [{}, {"momentum": 0.5}, {"optimizer": AdamW()}], ids=["sgd", "momentum", "adam"])
@pytest.mark.parametrize("more", [{}, {"micro_batch": 12}], ids=["vmap", "loop"])
def test_a_constraint_on_the_weights_acts_as_without_privacy(name, settings, more):
    (x, y), module = examples(), nn.Sequential(nn.Flatten(), Constrained(CONSTRAINTS[name]))
    rule = LocalSGD(lr=0.5, steps=4, batch_size=None, **settings)
    private, plain = (
        trained(module, x, y, FedAvg(rule), privacy, **more) for privacy in (ExampleNoise(1e9, 0), Privacy())
    )
    torch.testing.assert_close(private, plain, atol=1e-4, rtol=0)


def test_a_constraint_also_acts_in_empty_batches():
    """Otherwise the weights would reveal how many batches were empty."""
    (x, y), module = examples(40), nn.Sequential(nn.Flatten(), Constrained(CONSTRAINTS["in every pass"]))
    change = trained(module, x, y, FedAvg(LocalSGD(lr=0, steps=20, batch_size=1)))
    torch.testing.assert_close(change[:48], (0.9**20 - 1) * module[1].weight.detach().flatten())


class Words(nn.Embedding):
    def forward(self, x):
        return super().forward((x[:, 0, 0, 0] > 0).long() + 1)


@pytest.mark.parametrize(
    "module",
    [
        lambda: nn.Sequential(nn.Flatten(), Constrained(lambda layer, x: layer.weight.lerp_(x.mean(0), 0.01))),
        lambda: nn.Sequential(Words(3, 3, max_norm=50)),  # only limits the rows that it reads, and none at first
    ],
)
def test_a_change_of_weights_that_reads_examples_is_rejected(module):
    with pytest.raises(ConfigError, match=r"changes \d\.weight depending on the examples"):
        trained(module(), *examples())
