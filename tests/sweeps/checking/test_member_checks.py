"""A sweep rejects what a single run rejects, with the same line, before any member is trained."""

from __future__ import annotations

from pathlib import Path

import pytest

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError

DIGITS = "data=digits partition=iid clients=4 cohort=4 rounds=1"
QUADRATIC = "problem=quadratic clients=4 cohort=2 rounds=1"
REJECTED = [
    (f"{DIGITS} model.batch_norm=true", "strategy", "fedavg", "dpsgd"),
    (QUADRATIC, "attack", "none", "label_flip"),
    (f"{DIGITS} attack=backdoor attack.share=0.5", "attack.target", "1", "11"),
    (f"{QUADRATIC} privacy=gaussian strategy.weighting=uniform", "privacy.budget", "1000", "0.001"),
    (QUADRATIC, "checkpoint.own_models", "false", "true"),
    (QUADRATIC, "initial", "null", "missing.safetensors"),
]


@pytest.fixture(autouse=True)
def in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("launcher", ["fedsim", "basic"])
@pytest.mark.parametrize(("shared", "key", "good", "bad"), REJECTED, ids=[each[1] for each in REJECTED])
def test_a_sweep_is_rejected_as_its_last_member(
    shared: str, key: str, good: str, bad: str, launcher: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["run", *shared.split(), f"{key}={bad}", "out=single"]) == 2
    line = capsys.readouterr().err.splitlines()[-1]
    assert main(["run", "-m", f"hydra/launcher={launcher}", *shared.split(), f"{key}={good},{bad}", "out=sweep"]) == 2
    assert capsys.readouterr().err.splitlines()[-1].startswith(line)
    assert not Path("sweep").exists()


def test_a_study_checks_its_attacks() -> None:
    methods = {"Honest": {"attack": "none"}, "Flipped": {"attack": "label_flip"}}
    study = {"settings": {"problem": "quadratic", "clients": 10}, "budget": {"rounds": 1}, "methods": methods}
    with pytest.raises(ConfigError, match=r"Flipped.* has no examples with classes"):
        fedsim.compare(study, out="study")
    assert not Path("study").exists()
