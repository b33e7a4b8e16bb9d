"""Imports a library in a fork server, and checks that the server can still be forked."""

from __future__ import annotations

import gc
import os
import pickle
import random
import sys
from collections.abc import Collection
from importlib import import_module
from typing import Any

import numpy as np
import torch
from torch.overrides import TorchFunctionMode
from typing_extensions import override

from fedsim.core.process.settings import process_settings
from fedsim.core.user_code.introspection import is_user_code, package_of
from fedsim.sweeps.forking.libraries import file_of


def has_loaded(packages: Collection[str]) -> bool:
    """Return whether this process has imported any of these packages."""
    return any(each in sys.modules for each in packages)


def import_safely(name: str, own: Collection[str]) -> bool:
    """Import a module, and return whether a fork of this process is as good as one that imports the module itself.

    Args:
        name: the module.
        own: installed packages that count as the user's code.
    """
    if name in sys.modules:
        return True
    modules, state = set(sys.modules), _state()
    try:
        with _Computations() as computations:
            import_module(name)
    except (Exception, SystemExit):  # it may need something that the user's code does first
        return False
    if computations.has_seen_one or torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return False
    for each in sys.modules.keys() - modules:
        if package_of(each) in own or ((file := file_of(each)) and is_user_code(file)):
            return False
    gc.freeze()  # a scan by the garbage collector would copy all pages into each forked process
    return _state() == state


def _state() -> list[Any]:
    """Return what a fork would lose or share, and what would give a run other numbers than an import in the run.

    The driver of CUDA and the threads of torch show here, too.
    """
    import psutil

    process = psutil.Process()
    if process.num_threads() > 1:  # OpenBLAS ends its threads before each fork, and starts them again on demand
        if (pid := os.fork()) == 0:
            os._exit(0)
        os.waitpid(pid, 0)
    generators = random.getstate(), np.random.get_state(legacy=False), torch.get_rng_state().numpy()
    return [process.num_threads(), process.num_fds(), pickle.dumps(generators), process_settings()]


class _Computations(TorchFunctionMode):
    """Notices calls of torch on tensors. Many libraries only create a constant, which does no harm."""

    has_seen_one = False

    @override
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.has_seen_one |= any(isinstance(each, torch.Tensor) for each in args)
        return func(*args, **(kwargs or {}))
