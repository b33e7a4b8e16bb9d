"""The study ``cifar10``, briefly and on random images in the format of CIFAR-10."""

from __future__ import annotations

import pickle
from pathlib import Path

import numpy as np
import pytest
from support.quiet import check_quiet

import fedsim
from fedsim.studies.file import read_study
from fedsim.studies.plan import Plan


@pytest.fixture(autouse=True)
def stand_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    folder, rng = Path("data/cifar-10-batches-py"), np.random.default_rng(0)
    folder.mkdir(parents=True)
    for name in (*(f"data_batch_{number}" for number in range(1, 6)), "test_batch"):
        batch = {
            b"batch_label": name.encode(),
            b"labels": [*range(10)] * 2,
            b"data": rng.integers(256, size=(20, 3072), dtype=np.uint8),
            b"filenames": [b"%d.png" % number for number in range(20)],
        }
        (folder / name).write_bytes(pickle.dumps(batch, protocol=2))


@pytest.mark.slow
def test_the_study_allows_all_methods_the_same_clients(capsys, caplog) -> None:
    plan = Plan(read_study({"base": "cifar10"}, {}), [], True, False)
    assert len(plan.methods) == 7
    assert not plan.warnings
    check_quiet("cifar10", capsys.readouterr().err, caplog)


@pytest.mark.slow
@pytest.mark.long
def test_all_methods_train_the_resnet() -> None:
    settings = {"clients": 3, "availability.p": 0.6, "local.steps": 1, "local.batch_size": 2}
    methods = {"FedCompass": {"strategy.min_steps": 1, "strategy.max_steps": 2, "strategy.server_lr": 1}}
    study = {"base": "cifar10", "settings": settings, "methods": methods, "budget": {"rounds": 2}, "seeds": [0]}
    result = fedsim.compare(study, out="study", jobs=1)
    runs = fedsim.load("study")
    assert len(runs) == 7
    assert not result.failed
    for run in runs:
        assert np.isfinite(run.metrics.loss).all()
        assert run.metrics.loss.iloc[-1] != run.metrics.loss.iloc[0]
