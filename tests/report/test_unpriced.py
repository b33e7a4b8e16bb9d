"""Comparisons by time get a warning if the clock ignores a difference in the batch or the model."""

from __future__ import annotations

import pytest
import torch

import fedsim
from fedsim.data.partitions import Iid
from fedsim.devices import Energy
from fedsim.devices.compute import ConstantCompute
from fedsim.devices.device_classes import DeviceCompute
from fedsim.problems.models import Logistic, Mlp
from fedsim.report.choosing import choose
from fedsim.report.computed.choice import Candidate, Criterion
from fedsim.report.wording.caveats import run_warnings
from fedsim.strategies.fedavg import FedAvg


def run(batch=2, model=Logistic, compute=ConstantCompute, lr=0.1, **limits):
    x, y = torch.arange(60.0).reshape(20, 3) / 60, torch.arange(20) % 2
    problem = fedsim.Classification(fedsim.Dataset.from_arrays(x, y, x, y), model(), Iid())
    strategy = FedAvg(fedsim.LocalSGD(lr=lr, steps=1, batch_size=batch))
    stop = fedsim.Stop(**limits or {"rounds": 1})
    system = fedsim.System(compute(), costs=Energy(3) if stop.joules else None)
    return fedsim.simulate(strategy, problem, system, stop=stop, clients=2, cohort=2)


@pytest.mark.parametrize(
    ("other", "unlike"),
    [
        ({"batch": 4}, "batch size"),
        ({"batch": 4, "compute": lambda: ConstantCompute(server_step=1)}, "batch size"),
        ({"model": Mlp}, "model"),
        ({"lr": 0.2}, None),
        ({"batch": 4, "compute": lambda: ConstantCompute(0.2)}, None),
    ],
)
def test_a_report_names_what_the_clock_ignores(other, unlike):
    lines = run_warnings({"a": [run()], "b": [run(**other)]})
    wanted = [] if unlike is None else [True]
    assert [f"same time with every {unlike}," in each for each in lines] == wanted


def test_a_report_with_flops_only_labels_peaks_of_benchmarks():
    groups = {str(size): [run(size, compute=lambda: DeviceCompute("a100", flops=1e9))] for size in (2, 4)}
    (line,) = run_warnings(groups)
    assert "a100 is the peak of a benchmark" in line


@pytest.mark.parametrize(
    ("by", "limits", "warns"),
    [("final", {}, False), ("mean", {}, True), ("final", {"time_limit": 0.3}, True), ("final", {"joules": 1}, True)],
)
def test_tuning_warns_if_time_decides(by, limits, warns):
    lines = []
    candidates = [Candidate({"local.batch_size": size}, [run(size, **limits)]) for size in (2, 4)]
    choose("fedavg", candidates, Criterion("val_loss", False, by), lines.append)
    assert any("compute=devices" in each for each in lines) == warns
