"""A worker computes what this process would, with its settings of torch and the present values of its modules."""

from __future__ import annotations

import importlib
import logging
import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from support.referring_modules import WAYS, Net, uncopyable
from support.threaded import assert_same, run
from torch import nn

import fedsim
from fedsim.core.errors import ConfigError
from fedsim.core.process import arithmetic
from fedsim.core.process.settings import adopt_settings, process_settings
from fedsim.pool import InlinePool, Pool
from fedsim.pool.ray import RayPool
from fedsim.strategies.fedavg import FedAvg

pytestmark = [pytest.mark.xdist_group("ray"), pytest.mark.usefixtures("no_task_is_short")]

FILES = {
    "flat_settings.py": "FACTOR = 1.0\nROWS = (each for each in ())\nclass Of:\n    factor = 1.0\n"
    "import threading\nLOCK = threading.Lock()\ndef locked():\n    with LOCK:\n        return FACTOR\n",
    "own_package/__init__.py": "",
    "own_package/values.py": "import types, own_package\nof = types.SimpleNamespace(factor=1.0)\n",
    "late_settings.py": "FACTOR = 1.0\n",
}


@pytest.fixture
def modules(cluster: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    names = "flat_settings", "own_package", "own_package.values", "late_settings"
    yield list(map(importlib.import_module, names))
    for name in names:
        del sys.modules[name]


@pytest.fixture
def restored() -> Iterator[None]:
    before = process_settings()
    yield
    adopt_settings(before)


def scaled(factor: Callable[[], Any]) -> Callable[[], nn.Module]:
    return partial(Net, lambda net: lambda h: net.inner(h) * net.scale * factor())


def short(pool: Pool, model: Any, rule: type = fedsim.LocalSGD, **more: Any) -> fedsim.Run:
    return run(pool, model, FedAvg(rule(0.1, 7, steps=2)), rounds=2, **more)


def test_all_settings_can_be_adopted(restored: None) -> None:
    before, products = process_settings(), arithmetic()["matrix_products"]
    torch.set_default_dtype(torch.float64)
    torch.backends.mkldnn.enabled = False
    torch.backends.cuda.enable_flash_sdp(False)
    changed = process_settings()
    assert arithmetic()["matrix_products"] != products
    adopt_settings(before)
    assert (torch.ones(1).dtype, torch.backends.mkldnn.enabled) == (torch.float32, True)
    assert torch.backends.cuda.flash_sdp_enabled()
    adopt_settings(changed)
    assert process_settings() == changed != before


def test_workers_have_the_settings_and_modules_of_the_script(modules: list[Any], restored: None) -> None:
    flat, package, values, late = modules

    def factor() -> Any:
        import flat_settings
        from own_package.values import of

        return torch.tensor(0.1) * flat_settings.FACTOR * flat_settings.Of.factor * of.factor * package.values.of.factor

    class Rule(fedsim.LocalSGD):
        def direction(self, ctx: fedsim.Context, x: torch.Tensor, batch: Any) -> torch.Tensor:
            try:
                from late_settings import FACTOR
            except Exception:
                FACTOR = 1.0  # noqa: N806
            return FACTOR * ctx.grad(x, batch)

    pool = RayPool(workers=1)

    def replace_worker(fed: fedsim.Federation) -> None:
        if fed.version == 1 and not pool.restarts:
            pool._actors.ray.kill(pool._handles[0].actor)

    torch.set_default_dtype(torch.float64)
    flat.FACTOR, flat.Of.factor, values.of.factor, late.FACTOR = 2.0, 3.0, 5.0, 0.5
    assert_same(short(pool, scaled(factor), Rule, observer=replace_worker), short(InlinePool(), scaled(factor), Rule))
    assert pool.restarts == 1
    flat.FACTOR = 7.0
    torch.set_default_dtype(torch.float32)
    assert_same(short(pool, scaled(factor)), short(InlinePool(), scaled(factor)))


def test_a_variable_that_cannot_be_sent_comes_from_the_file_or_is_an_error(modules: list[Any]) -> None:
    def factor(name: str) -> float:
        import flat_settings

        return flat_settings.locked() + hasattr(flat_settings, name)

    modules[0].FACTOR, modules[0].OF_THE_SCRIPT = 3.0, (each for each in ())
    assert_same(short(RayPool(workers=1), scaled(partial(factor, "ROWS"))), short(InlinePool(), scaled(lambda: 4.0)))
    with pytest.raises(ConfigError, match=r"flat_settings\.OF_THE_SCRIPT cannot be sent to workers"):
        short(RayPool(workers=1), scaled(partial(factor, "OF_THE_SCRIPT")))


def test_a_worker_with_another_gradient_is_an_error(cluster: None, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match="workers train copies, but a copy of Named"):
        short(RayPool(workers=1), uncopyable)
    monkeypatch.setenv("FACTOR", "1.01")  # Ray runs already
    with pytest.raises(ConfigError, match="depends on something that is not sent"):
        short(RayPool(workers=1), scaled(lambda: float(os.getenv("FACTOR", "1"))))


def test_a_change_during_the_run_is_reported(modules: list[Any], caplog: pytest.LogCaptureFixture) -> None:
    late = modules[3]

    def anneal(fed: fedsim.Federation) -> None:
        late.FACTOR = 1 / (1 + fed.version)

    with caplog.at_level(logging.WARNING, "fedsim"):
        assert_same(short(RayPool(workers=1), Net(WAYS["hook"])), short(InlinePool(), Net))
        assert "has changed" not in caplog.text
        short(RayPool(workers=1), scaled(lambda: late.FACTOR), observer=anneal)
    assert "has changed during the run, but not in the workers" in caplog.text
