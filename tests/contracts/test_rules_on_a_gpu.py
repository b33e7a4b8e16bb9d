"""No local rule combines tensors in main memory with those of the model, which fails on a GPU."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from support import TESTS
from support.every_strategy import NAMES, SMALLEST, VARIANTS, assembled
from support.mock_gpu import on_gpu

import fedsim
from fedsim.configuration.choices import choices
from fedsim.strategies.fedavg import FedAvg

DIGITS = ["data=digits", "model=logistic", "partition=iid", "clients=4", "cohort=2", "local.batch_size=200"]
PERSONAL = ["problem.client_test=0.2", "problem.private=*bias"]
IN_MAIN_MEMORY = {"sapo", "slim_kl"}
"""Their problems reject other devices."""
COMMANDS = [
    *([name, *DIGITS] for name in NAMES if name not in VARIANTS),
    *([name, *settings] for name, settings in SMALLEST.items() if name not in IN_MAIN_MEMORY),
    *(["fedavg", f"local={name}", *DIGITS, *PERSONAL[: 1 + (name == "fedrep")]] for name in choices("local", TESTS)),
    # This mock loses track of an nn.Parameter, so the tests of TorchOptimizer use the other stand-in.
    *(["fedavg", f"optimizer={name}", *DIGITS] for name in choices("optimizer", TESTS) if name != "torch"),
    ["fedhyper_cl", *DIGITS],
]


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: " ".join(command[:2]))
def test_a_rule_keeps_to_the_models_device(command: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rounds = 5 if command[0] == "onebit_adam" else 2  # beyond the warm-up
    assembly = assembled(*command, f"rounds={rounds}", "eval_every=0", out=tmp_path / "run")
    kinds = {type(rule) for rule in assembly.strategy.jobs.values()}

    def move_to_gpu(_: object) -> None:
        """Called once the run has begun: a rule with its own ``run`` would be rejected with private parameters."""
        while kinds:
            kind = kinds.pop()
            monkeypatch.setattr(kind, "run", on_gpu(kind.run))

    assert "failed" not in set(assembly.run(move_to_gpu).events.outcome)


def test_the_mock_finds_a_tensor_in_main_memory() -> None:
    class Shifted(fedsim.LocalSGD):
        run = on_gpu(lambda self, ctx: {"delta": ctx.start + torch.ones(ctx.start.shape)})

    with pytest.raises(fedsim.SimulationError, match="add mixes main memory and the GPU"):
        fedsim.simulate(FedAvg(Shifted()), fedsim.Quadratic(), stop=fedsim.Stop(rounds=1))
