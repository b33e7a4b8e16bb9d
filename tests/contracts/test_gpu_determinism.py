"""Torch's strict mode on the stand-in for a GPU, and the marks of runs that cannot be repeated."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from support.gpu_runs import assert_same_model, interrupt, network, rule, simulate
from support.second_device import DEVICE, second_device
from torch import Tensor, nn

import fedsim
from fedsim.core.errors import Interrupted
from fedsim.core.process.settings import process_settings
from fedsim.pool import InlinePool
from fedsim.report import make_report
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold
from fedsim.training import TaskInput

pytestmark = pytest.mark.filterwarnings("default:put_ does not have")

FUSED, WARNS, STRICT = {"fused_attention": True}, 1, 2
MODES: list[int] = []


@pytest.fixture(autouse=True)
def device() -> Iterator[None]:
    MODES.clear()
    with second_device():
        yield
    assert not torch.are_deterministic_algorithms_enabled()


def unrepeatable() -> None:
    torch.zeros(1).put_(torch.tensor([0]), torch.ones(1))  # torch rejects this on a CPU, too


class Late(nn.Module):
    """Is not deterministic from its second strict pass, when a step has changed weights, buffers and generators."""

    def __init__(self, first: int = 2) -> None:
        super().__init__()
        self.first = first

    def forward(self, x: Tensor) -> Tensor:
        if x.device == DEVICE and self.training:
            MODES.append(torch.get_deterministic_debug_mode())
            if MODES.count(STRICT) >= self.first:
                unrepeatable()
        return x


def is_marked(run: fedsim.Run) -> bool:
    return any("not deterministic" in line for line in make_report([run]).warnings)


def is_stacked(model: nn.Module, pool: dict[str, bool]) -> bool:
    ways = set()
    simulate(model, pool=pool, observer=lambda sim: ways.add(sim.pool.how_trained))
    return all(each.startswith("in stacks") for each in ways)


def test_fused_attention_is_strict_and_has_no_mark() -> None:
    assert not is_marked(simulate(network(Late(99), nn.Dropout()), pool=FUSED))
    assert set(MODES) == {STRICT}


@pytest.mark.parametrize("kind", ["one by one", "stacks", "private"])
def test_a_rejected_task_is_repeated_from_its_inputs(kind: str, caplog) -> None:
    layers = [nn.BatchNorm1d(6, momentum=None), nn.Dropout()] if kind == "one by one" else []
    first = 8 if kind == "stacks" else 4  # the trial of stacks makes four passes
    model, method = network(*layers, Late(first)), FedAvg if kind == "private" else Scaffold
    more = {"privacy": fedsim.ExampleNoise()} if kind == "private" else {}
    plain, repeated = (simulate(model, method(rule()), pool=pool, **more) for pool in ({}, FUSED))
    assert_same_model(repeated, plain)
    assert repeated.guarantee == plain.guarantee
    assert (MODES.count(STRICT), is_marked(plain), is_marked(repeated)) == (first, False, True)
    assert caplog.text.count("no deterministic implementation") == 1


def test_a_resumed_run_keeps_its_mode_and_its_mark(tmp_path: Path) -> None:
    model = network(Late(), nn.Dropout())
    with pytest.raises(Interrupted):
        simulate(model, pool=FUSED, out=tmp_path / "run", observer=interrupt)
    MODES.clear()
    assert is_marked(simulate(model, pool=FUSED, out=tmp_path / "run", resume=True))
    assert set(MODES) == {WARNS}


def test_a_rejected_loss_does_not_move_to_the_cpu() -> None:
    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        if outputs.device == DEVICE and outputs.requires_grad:
            unrepeatable()
        return nn.functional.cross_entropy(outputs, targets)

    assert is_marked(simulate(network(), problem={"loss": loss}, pool=FUSED))


def test_torchs_warning_marks_each_run() -> None:
    def score(outputs: Tensor, targets: Tensor) -> float:
        unrepeatable()
        return 0.0

    assert is_marked(simulate(network(Late(0))))
    assert is_marked(simulate(network(), problem={"metrics": {"score": score}}))


def test_a_program_that_is_strict_itself_gets_torchs_error() -> None:
    torch.use_deterministic_algorithms(True)
    try:
        with pytest.raises(fedsim.SimulationError, match="put_ does not have a deterministic"):
            simulate(network(Late(), nn.Dropout()), pool=FUSED)
    finally:
        torch.use_deterministic_algorithms(False)


def test_a_resumed_run_gives_busy_workers_the_same_stacks(tmp_path: Path, monkeypatch) -> None:
    stacks, submit = [], InlinePool.submit

    def noted(pool: InlinePool, tasks: list[TaskInput]) -> None:
        stacks.append([task.id for task in tasks])
        submit(pool, tasks)

    monkeypatch.setattr(InlinePool, "submit", noted)
    monkeypatch.setattr(InlinePool, "trains_in_background", True)
    monkeypatch.setattr(InlinePool, "ready", lambda *_: {})
    model, settings = network(nn.GELU()), {"clients": 6, "cohort": 6}
    whole, expected = simulate(model, FedBuff(rule(), buffer_size=2), **settings), stacks.copy()
    stacks.clear()
    with pytest.raises(Interrupted):
        simulate(model, FedBuff(rule(), buffer_size=2), out=tmp_path / "run", observer=interrupt, **settings)
    assert_same_model(
        simulate(model, FedBuff(rule(), buffer_size=2), out=tmp_path / "run", resume=True, **settings), whole
    )
    assert stacks == expected


@pytest.mark.parametrize(
    ("pool", "flags"), [({}, (WARNS, False)), (FUSED, (STRICT, True)), ({"deterministic": False}, (0, True))]
)
def test_the_trial_of_stacks_has_the_flags_of_the_training(pool: dict[str, bool], flags: tuple[int, bool]) -> None:
    seen = set()

    class Noting(nn.Module):
        def forward(self, x: Tensor) -> Tensor:
            if x.device == DEVICE and self.training:
                seen.add((torch.get_deterministic_debug_mode(), torch.backends.cuda.mem_efficient_sdp_enabled()))
            return x

    assert is_stacked(network(Noting()), pool)
    assert seen == {flags}


def test_an_operation_that_the_strict_mode_rejects_does_not_rule_out_stacks() -> None:
    assert is_stacked(network(Late(0)), FUSED)
    assert MODES[:2] == [STRICT, WARNS]


def test_the_rounding_of_tf32_does_not_rule_out_stacks() -> None:
    class Rounding(nn.Module):
        def forward(self, x: Tensor) -> Tensor:
            has_tf32 = x.device == DEVICE and torch.backends.cudnn.conv.fp32_precision == "tf32"
            return x * 1.01 if has_tf32 and len(x) > 2 else x

    before = process_settings()
    assert is_stacked(network(Rounding()), {"graphs": False})
    assert process_settings() == before
