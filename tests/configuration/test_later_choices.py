"""A user's choice keeps working when fedsim gains one of the same name."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedsim.configuration.choices import LATER_CHOICES, choices
from fedsim.configuration.compose import compose_run

TARGETS = {"strategy": "fedsim.strategies.fedavg.FedAvg", "tracker": "fedsim.Tracker", "model": "torch.nn.Flatten"}


@pytest.mark.sample(2)
@pytest.mark.parametrize(("group", "name"), sorted(LATER_CHOICES))
def test_the_users_file_is_taken(group: str, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "conf" / group / f"{name}.yaml"
    path.parent.mkdir(parents=True)
    key, value = ("clients", 7) if group == "experiment" else ("_target_", TARGETS[group])
    path.write_text(f"{key}: {value}\n")
    config, _ = compose_run([f"{group}={name}"], tmp_path)
    assert config.get(group, config)[key] == value
    assert choices(group, tmp_path)[name] == path
