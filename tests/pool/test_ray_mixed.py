"""Workers whose processors compute other last bits are left out, or named in the manifest."""

from __future__ import annotations

from typing import Any

import pytest
import ray
import torch
from support.products import LIBRARY_HERE

import fedsim
from fedsim.core.process import arithmetic
from fedsim.core.process.products import library_of_processor
from fedsim.pool import InlinePool, Pool
from fedsim.pool.ray import RayPool
from fedsim.pool.ray_gpus import Placement
from fedsim.strategies.fedavg import FedAvg

pytestmark = [
    pytest.mark.xdist_group("ray"),
    pytest.mark.usefixtures("cluster", "no_task_is_short"),
    pytest.mark.skipif(
        torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this processor has one instruction set only"
    ),
]

OLD = {"env_vars": {"ATEN_CPU_CAPABILITY": "default"}}


class Mixed(RayPool):
    """Gives all workers from number ``first`` on an instruction set that every processor has, and waits for them."""

    first = 1

    def open(self, *given: Any) -> None:
        usual = Placement.options

        def options(placement: Placement, worker: int) -> dict[str, Any]:
            return usual(placement, worker) | ({"runtime_env": OLD} if worker >= self.first else {})

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Placement, "options", options)
            super().open(*given)
        ray.wait([each.start_report for each in self._handles], num_returns=len(self._handles))


class Old(Mixed):
    first = 0


def run(pool: Pool) -> fedsim.Run:
    return fedsim.simulate(
        FedAvg(fedsim.LocalSGD(steps=3)), fedsim.Classification(), pool=pool, stop=fedsim.Stop(rounds=2), clients=8,
        cohort=6,
    )  # fmt: skip


def test_a_worker_with_another_instruction_set_is_left_out(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("WARNING", "fedsim"):
        found = run(Mixed(2, kernel="torch")).manifest
    own = arithmetic(library_of_processor())
    assert f"instruction_set DEFAULT instead of {own['instruction_set']}" in caplog.text
    assert found["pool"]["workers"] == [{"workers": [0], **own, "kernel": "torch", **LIBRARY_HERE}]
    assert found["model_sha256"] == run(InlinePool(kernel="torch")).manifest["model_sha256"]


def test_without_any_worker_like_the_driver_the_run_ends() -> None:
    with pytest.raises(
        fedsim.SimulationError, match=r"no Ray worker computes as this process does: .*pool\.mixed=true"
    ):
        run(Old(1))


def test_a_mix_that_is_asked_for_is_recorded() -> None:
    manifest = run(Mixed(2, mixed=True)).manifest
    kinds = {each["instruction_set"]: each["workers"] for each in manifest["pool"]["workers"]}
    assert kinds == {arithmetic()["instruction_set"]: [0], "DEFAULT": [1]}
    assert manifest["execution"]["mixed"]
    assert manifest["config_sha256"] == run(InlinePool()).manifest["config_sha256"]
