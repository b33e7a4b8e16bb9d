"""The benchmark of clipped steps on the stand-in for a GPU."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest
import torch
from support import ROOT
from support.second_device import DEVICE, pool_on_device, second_device
from torch import nn

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.benchmarks import clipped_steps
from experiments.benchmarks.__main__ import main


def test_both_sides_are_timed_until_the_device_has_finished(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    torch.manual_seed(0)
    model, times = nn.Sequential(nn.Conv2d(3, 2, 8, 8), nn.GroupNorm(1, 2), nn.Flatten(), nn.Linear(32, 10)), [0.0]
    replaced = {
        "STEPS": 2,
        "LOCAL": clipped_steps.LOCAL | {"steps": 2},
        "TIMED_ROUNDS": 1,
        "AGREEMENT": 1e-2,
        "InlinePool": lambda **_: pool_on_device(),
        "in_new_process": lambda _, method, kernel, device: clipped_steps.measure_once(method, kernel, model, device),
        "time": SimpleNamespace(perf_counter=lambda: times[-1]),
    }
    for name, value in replaced.items():
        monkeypatch.setattr(clipped_steps, name, value)
    monkeypatch.setattr("experiments.benchmarks.__main__.available_device", lambda _, name: name)
    monkeypatch.setattr(torch.cuda, "get_device_name", str)
    with second_device() as calls:
        # A gradient takes 7 ms, which pass only while the host waits for the device.
        monkeypatch.setattr(torch.cuda, "synchronize", lambda _: times.append(0.007 * calls["nll_loss_backward", True]))
        assert main(["--only", "clipped", "--device", str(DEVICE)]) == 0
    rows = [line.replace("|", " ").split() for line in capsys.readouterr().out.splitlines() if line.startswith("|")]
    assert [row[2:] for row in rows[2:]] == [[step, "1.00"] for step in ("7", "14", "7", "7")]


@pytest.mark.parametrize("device", ["cuda:99", "mps"])
def test_a_missing_device_is_rejected(device: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["--only", "clipped", "--device", device])
    assert f"--device={device}: " in capsys.readouterr().err
