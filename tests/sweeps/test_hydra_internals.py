"""Hydra's private names: one module has them, and the installed Hydra has each of them as fedsim uses it."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

from hydra.core.config_loader import ConfigLoader
from hydra.core.utils import JobReturn, JobStatus

import fedsim
from fedsim.configuration.compose import initialized_hydra
from fedsim.sweeps import internals
from fedsim.sweeps.other_launchers import _error_of

PRIVATE = re.compile(
    r"\b(hydra|omegaconf)(\.\w+)*(\.| import )_[a-z]|OmegaConf\._|\.class_name_to_class|\._return_value"
)


def test_no_other_module_has_private_names() -> None:
    package = Path(fedsim.__file__).parent
    assert [path for path in package.rglob("*.py") if PRIVATE.search(path.read_text())] == [Path(internals.__file__)]


def test_hydra_has_the_private_names() -> None:
    inspect.signature(internals.Callbacks).bind("config")
    with initialized_hydra() as hydra:
        assert isinstance(hydra.config_loader, ConfigLoader)
        inspect.signature(hydra.multirun).bind("name", "function", [], with_log_configuration=False)
        inspect.signature(hydra.shell_completion).bind("name", [])


def test_the_error_of_a_job_is_read_without_output(capsys) -> None:
    result = JobReturn(status=JobStatus.FAILED)
    result.return_value = error = ValueError("no data")
    assert _error_of(result) is error
    assert capsys.readouterr().err == ""
