"""With ``compute=devices``, a task takes the time of its FLOPs, for all strategies and local rules.

Each task is trained again inside a counter of this file. Where the simulator computes more or less than a device would,
a plain loop of the method is counted instead.
"""

from __future__ import annotations

import copy
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from support import TESTS
from support.every_strategy import NAMES, SMALLEST, run
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

import fedsim
from fedsim.configuration.choices import choices
from fedsim.data.partitions import Iid
from fedsim.devices.device_classes import DeviceCompute
from fedsim.pool import InlinePool
from fedsim.problems.pooled import pooled
from fedsim.problems.sharing import PREVIOUS
from fedsim.problems.uses.trainer_copies import narrow_problem
from fedsim.strategies.fedavg import FedAvg
from fedsim.training import TaskInput
from fedsim.training.trainer import GroupTrainer

SPEED = 1.7e9
DEVICES = ["compute=devices", "compute.mix=middle_phone", "network=none", "rounds=2", "eval_every=0"]
DIGITS = ["data=digits", "partition=iid", "model.hidden=16", "clients=3"]
USUAL = [*DIGITS, "cohort=3", "topology=ring", "local.steps=3"]
SQUARES = ["problem=least_squares", "problem.dimension=8", "clients=3"]
LORA = ("fedex_lora", "fedit", "ffa_lora", "flora", "hlora")
SETTINGS = {
    **dict.fromkeys(NAMES, USUAL),
    **SMALLEST,
    **dict.fromkeys((*LORA, "centralized", "local", "fedlc", "moon", "fedzo"), (*DIGITS, "local.steps=3")),
    **dict.fromkeys(("accsvrs", "svrs", "dadao", "masha1", "masha2"), SQUARES),
    **{name: [*DIGITS, "strategy.late=1"] for name in ("gc", "m_sgc", "sr_sgc")},
    "dpsgd": USUAL[:-1],
    "fedamd": [*USUAL, "strategy.period=2"],
    "fedcompass": [*DIGITS, "strategy.min_steps=2", "strategy.max_steps=4"],
    "fzoos": [*SQUARES, "local.steps=2", "strategy.history=6", "strategy.features=20"],
    "hierfavg": [*USUAL, "edges.count=2"],
    "one_byte": [*DIGITS, "strategy.directions=2"],
    "spiderboost": [*DIGITS, "rounds=3"],
}
del SETTINGS["sapo"]  # its policy is a table, without matrix products
del SETTINGS["slim_kl"]  # the iterations of its solver are only known after the training
OPTIONS = [
    ("scaffold", "strategy.option=I"),
    ("rerce", *SQUARES, "strategy.solver=exact"),
    ("heterofl", *SETTINGS["heterofl"], "strategy.mask_classes=true"),
    ("fedavg", "local=curriculum", "local.teacher=both"),
    ("fedavg", "optimizer=mkor"),
    ("fedavg", "optimizer=mfac"),
    ("fedavg", "model=hypernetwork", "problem.micro_batch=4"),
    ("fedavg", "model.batch_norm=true", "local=fedrep"),
    ("fedavg", "round.partial_work=1"),
]
RULES = sorted(choices("local", TESTS).keys() - {"sgd", "prox"})
OWN_STEPS = [
    "fedavg", "centralized", "dfedavg", "fedadmm", "fedamd", "fedavg_m", "fedavg_m_vr", "feddyn", "fedhyper_cl",
    "fedit", "fedlc", "fedpg", "fedproto", "fedzo", "heterofl", "hidenseek", "moon", "rerce", "scaffold", "scaffold_m",
    "scaffold_m_vr",
]  # fmt: skip
"""A strategy for each class of local steps that is combined with a rule. The other strategies share these classes."""


class Products(TorchDispatchMode):
    """Counts the FLOPs of products of matrices and vectors."""

    flops = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func.overloadpacket.__name__.rstrip("_")
        if name in ("mm", "bmm", "mv", "dot", "addmm", "baddbmm", "addmv"):
            a, b = args[1:3] if "add" in name else args[:2]
            self.flops += 2 * a.numel() * (b.shape[-1] if b.ndim > 1 else 1)
        return func(*args, **(kwargs or {}))


class Adapted(nn.Module):
    """A frozen linear layer with a low-rank adapter."""

    def __init__(self, layer: nn.Linear, rank: int, trains_a: bool) -> None:
        super().__init__()
        self.layer = layer.requires_grad_(False)
        self.a, self.b = (
            nn.Linear(layer.in_features, rank).requires_grad_(trains_a),
            nn.Linear(rank, layer.out_features),
        )

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x) + self.b(self.a(x))


def plain_loop(module: nn.Module, problem: Any, examples: int, ascents: int = 0) -> int:
    """Return the FLOPs of gradients over so many examples, each after some gradients of the examples themselves."""
    with Products() as counter:
        for x in torch.split(problem.train_x[:examples], 10):
            for _ in range(ascents):
                changed = x.clone().requires_grad_()
                torch.autograd.grad(module(changed).sum(), changed)
            module(x).sum().backward()
    return counter.flops


def on_a_device(sim: Any, task: TaskInput, examples: int) -> float:
    """Return the FLOPs that a device needs for a task."""
    rule = sim.strategy.jobs[task.job]
    problem = sim.problem if rule._narrowing is None else narrow_problem(sim.problem, *rule._narrowing)
    if getattr(sim.strategy, "pools_examples", False):
        problem = pooled(problem)
    if rule.keeps_previous_model and PREVIOUS not in task.state:  # a first task is charged as much as a later one
        whole = problem.initial() if problem.sharing is None else problem.sharing.initial
        task = replace(task, state=task.state | {PREVIOUS: torch.cat([whole, whole.new_zeros(1)])})
    trainer = GroupTrainer(problem, {task.job: rule}, sim.randomness)
    trainer.prepare_alone(task)
    with Products() as counter:
        assert trainer.train([task])[0].error is None
    flops, module = counter.flops, copy.deepcopy(problem.loaded_module(problem.initial()))
    if hasattr(rule, "low_rank_adapters"):  # the simulator merges the adapters into the weights
        for name, layer in list(module.named_modules()):
            if isinstance(layer, nn.Linear):
                module.set_submodule(name, Adapted(layer, rule.rank, rule.merge != "frozen_a"))
        flops = plain_loop(module, problem, examples, getattr(rule, "ascent_steps", 0))
        return flops * (2 if isinstance(rule, fedsim.SAM) else 1)
    if isinstance(rule, fedsim.local_rules.FedRep) and not uses_whole_gradients(rule):  # the simulator masks them
        last = examples - 10 * (task.steps - 1)  # in short tasks, one step trains the body
        flops -= plain_loop(module, problem, examples)
        for is_head, count in ((True, examples - last), (False, last)):
            for name, each in module.named_parameters():
                each.requires_grad_((name in problem.sharing.private_parameters) == is_head or task.steps == 1)
            flops += count and plain_loop(module, problem, count)
    # These products of a matrix and a vector are written as sums, so that stacks do not change their bits.
    if getattr(rule, "solver", None) == "exact":
        flops += 2 * problem.layout.size**2
    return flops + task.steps * 2 * getattr(rule.optimizer, "window", 0) * problem.layout.size


def uses_whole_gradients(rule: fedsim.LocalSGD) -> bool:
    strategy = vars(type(rule).__mro__[1]) if type(rule) is not fedsim.local_rules.FedRep else {}
    return not strategy.keys().isdisjoint(("direction", "one_step", "apply_gradient"))


def check(name: str, settings: list[str], out: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tasks: dict[int, TaskInput] = {}
    submit, sims = InlinePool.submit, []

    def noting(pool: InlinePool, given: list[TaskInput]) -> None:
        tasks.update({each.id: each for each in given})
        submit(pool, given)

    monkeypatch.setattr(InlinePool, "submit", noting)
    if "local=fedrep" in settings:
        settings = [*settings, "problem.private=head", "problem.client_test=0.2"]
    events = run(name, *DEVICES, *settings, out=out, observer=sims.append).events.dropna(subset="computed")
    kinds = {(tasks[each.task].job, min(tasks[each.task].earlier_tasks, 2)): each for each in events.itertuples()}
    assert kinds
    for kind, each in kinds.items():
        expected = on_a_device(sims[0], tasks[each.task], each.samples)
        assert each.train_seconds * SPEED == pytest.approx(expected, rel=0.1, abs=2), kind


@pytest.mark.parametrize("words", [*zip(sorted(SETTINGS)), *OPTIONS], ids=" ".join)
def test_a_strategy_is_charged_its_flops(words: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    name, *more = words
    usual = [] if any(each.startswith(("problem=", "data=")) for each in more) else SETTINGS[name]
    check(name, [*usual, *more], tmp_path, monkeypatch)


@pytest.mark.parametrize("local", RULES)
@pytest.mark.parametrize("name", OWN_STEPS)
def test_a_strategy_with_a_local_rule_is_charged_their_flops(
    name: str, local: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if (name, local) == ("fedamd", "apfl"):
        pytest.skip("anchors skip the step in which APFL computes its gradient")
    try:
        check(name, [*SETTINGS[name], f"local={local}"], tmp_path, monkeypatch)
    except fedsim.ConfigError as error:
        assert name != "fedavg"
        pytest.skip(str(error))


def test_kept_features_are_charged_as_in_a_plain_loop() -> None:
    x, y = torch.rand(40, 64, generator=torch.Generator().manual_seed(0)), torch.arange(40) % 4
    module = nn.Sequential(nn.Sequential(nn.Linear(64, 256), nn.GELU()).requires_grad_(False), nn.Linear(256, 4))
    problem = fedsim.Classification(fedsim.Dataset.from_arrays(x, y, x[:4], y[:4]), module, Iid(), validation=0)
    strategy, system = FedAvg(fedsim.LocalSGD(epochs=10)), fedsim.System(DeviceCompute("middle_phone"))
    with Products() as simulator:
        done = fedsim.simulate(strategy, problem, system, stop=fedsim.Stop(rounds=1), clients=1, cohort=1, eval_every=0)
    expected = 10 * plain_loop(module, problem, 40)
    assert done.events.train_seconds.iloc[0] * SPEED == pytest.approx(expected, rel=0.1)
    assert simulator.flops < expected / 2


def test_slim_kl_says_that_its_solver_is_not_counted(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    run("slim_kl", *DEVICES, *SMALLEST["slim_kl"], "rounds=1", out=tmp_path)
    assert "are not counted, so times are too short" in caplog.text
