"""Lets the user's code read ``HydraConfig`` without a job of Hydra, which copies the configuration several times."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, open_dict


@dataclass
class LazyConfig:
    """The configuration of a run, which is only built if it is read.

    Attributes:
        composed: returns the configuration, with the section ``hydra``.
        folder: the folder of the sweep.
        name: the name of the run's folder.
    """

    composed: Callable[[], DictConfig]
    folder: Path
    name: str

    def build(self) -> DictConfig:
        """Return the configuration with the run's folder."""
        with open_dict(config := self.composed()):
            config.hydra.sweep.dir = _literally(self.folder)
            config.hydra.sweep.subdir = self.name
        return config

    def install(self) -> None:
        """Make this the configuration of the present job. ``HydraConfig.get()`` then returns :attr:`hydra`."""
        current: Any = HydraConfig.instance()
        current.cfg = self

    @cached_property
    def hydra(self) -> Any:
        """The section ``hydra``, as in a job."""
        with open_dict(config := self.build()):
            config.hydra.runtime.output_dir = _literally(os.path.abspath(self.folder / self.name))
        HydraConfig.instance().set_config(config)
        return HydraConfig.get()


def _literally(path: Path | str) -> str:
    """Return a path as a value in which OmegaConf finds no reference to a key."""
    return re.sub(r"(\\*)\$\{", r"\1\1\\${", str(path))
