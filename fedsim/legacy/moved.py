"""Keeps names importable from the modules that defined them in a release. These paths are not deprecated."""

from __future__ import annotations

from importlib import import_module
from pkgutil import iter_modules
from types import ModuleType
from typing import Any

_SPLIT = {
    "aggregation": ".means .staleness .server_optimizers",
    "cli.traces": "devices.converters.devices devices.converters.fedscale devices.converters.flash",
    "client": ".context .sgd",
    "communication": ".sizes .channel",
    "core.checks": "core.errors core.introspection",
    "core.files": "core.outputs core.safe_pickle",
    "core.process": ".resources .memory .signals .rounding",
    "data.arrays": "data.labels data.scaling data.frames data.hashing",
    "data.files": ".reading .npz .table .image_folder .leaf",
    "data.packaged": ".reading .digits .writers .tables .watch",
    "data.partitions": ".base .counts .by_size .by_label .natural .sampled .flwr",
    "devices": ".faults .system",
    "devices.availability": ".base .slotted .switching .label_correlated .charging",
    "flower.client_app": "flower.client_store flower.learner",
    "flower.deployment": "flower.remote_tasks",
    "flower.guard": "flower.reply_filter",
    "devices.traces": "devices.trace_files devices.trace_writing",
    "flower.server_app": "flower.deployment flower.deployable flower.measured_devices flower.remote_tasks",
    "flower.simulated": ".strategy .app_folder",
    "local_rules": ".sam .adversarial .growing .curriculum .personal",
    "optimizers": ".base .adaptive .second_order .schedules",
    "plots": ".command",
    "pool": ".base .inline",
    "pool.ray": "pool.ray_worker",
    "problems": ".base .labelled .schedule_only",
    "problems.classification": "problems.supervised problems.client_split",
    "problems.convex": ".quadratic .bilinear .questions .linear .pca",
    "problems.losses": "problems.measures problems.metrics",
    "problems.modules": "problems.module_checks problems.sharing problems.flat_module simulation.compatibility",
    "report": ".command .tables .formats .page",
    "runs": ".results .loading",
    "runs.checkpoint": "runs.serialization",
    "runs.directory": "runs.recorder runs.trust runs.summary",
    "runs.simulate": "runs.unused runs.prepare",
    "runs.tracking": "runs.progress",
    "simulation": ".stop .state",
    "simulation.engine": "simulation.picking",
    "strategy": ".base .synchronous .asynchronous .peers",
    "sweeps": ".sweeper .validation .command",
    "sweeps.members": "sweeps.naming sweeps.index",
    "training": ".tasks .interfaces",
    "training.native": ".loading .engine .linear",
    "training.trainer": "training.backend training.contexts training.stacks",
}

SUCCESSORS = {
    f"fedsim.{old}": [f"fedsim.{old}{each}" if each[0] == "." else f"fedsim.{each}" for each in new.split()]
    for old, new in _SPLIT.items()
}
"""The modules that have taken over names of a module, by this module."""


def forward_names(module: ModuleType) -> None:
    """Let a module return the public names of its successors. These import it, so it cannot import them itself."""
    old = module.__name__

    def find(name: str) -> Any:
        if name == "__all__":  # for `import *`
            modules = [module, *map(import_module, SUCCESSORS[old])]
            return sorted({each for one in modules for each in vars(one) if not each.startswith("_")})
        # `from package import module` first looks for an attribute, also while a successor is being imported.
        is_submodule = "__path__" in vars(module) and name in {each.name for each in iter_modules(module.__path__)}
        for successor in () if name.startswith("_") or is_submodule else SUCCESSORS[old]:
            names = vars(import_module(successor))
            if name in names:
                return names[name]
        raise AttributeError(f"module '{old}' has no attribute '{name}'")

    vars(module)["__getattr__"] = find
