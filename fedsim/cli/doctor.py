"""``fedsim doctor``: checks the installation, and that runs are reproducible on this machine."""

from __future__ import annotations

import platform
from collections.abc import Callable
from importlib import metadata

from packaging.requirements import Requirement

from fedsim.core import __version__
from fedsim.core.errors import FedsimError, error_text
from fedsim.core.messages.terminal import print_wrapped
from fedsim.core.process import cores

NEEDED_FOR = {
    "ray": "pool=ray", "grpcio": "pool=ray", "flwr": "fedsim deploy and strategy=flower",
    "cryptography": "fedsim deploy", "fastapi": "fedsim deploy",
}  # fmt: skip
"""The commands and settings that need a package, by its name. All other packages are always needed."""


def main(device: str | None = None) -> int:
    """Make all checks and print their results; return 0 if all have passed, else 1.

    Args:
        device: a GPU whose runs are compared with those of the CPU; None for none.

    Raises:
        ConfigError: if this machine has no such device.
    """
    of_device: list[tuple[str, Callable[[], str]]] = []
    if device is not None:
        from fedsim.cli.gpu_checks import gpu_checks

        of_device = gpu_checks(device)
    print_wrapped(f"fedsim {__version__}, Python {platform.python_version()}, {platform.platform()}")
    passed = True
    checks = (
        ("packages", _packages),
        ("Flower's private names", _flower),
        ("processor", _processor),
        ("native kernel", _native),
        ("embedded images", _data),
        ("identical results for any group size", _same_bits),
        *of_device,
    )
    for name, check in checks:
        try:
            result = check()
        except (FedsimError, ImportError, OSError, ValueError) as error:
            result, passed = f"FAILED: {error_text(error)}", False
        print_wrapped(f"{name}: {result}")
    return 0 if passed else 1


# Each check returns the text to print, or raises an error.


def _packages() -> str:
    """Check the versions of all packages that fedsim depends on."""
    found, wrong = [], []
    for text in metadata.requires("fedsim-ray") or []:
        needed = Requirement(text)
        if needed.marker is not None and not needed.marker.evaluate({"extra": ""}):
            continue
        version = _version_of(needed.name)
        if version == "missing" or not needed.specifier.contains(version, prereleases=True):
            purpose = NEEDED_FOR.get(needed.name, "everything")
            wrong.append(f"{needed.name} is {version}, {purpose} needs {needed.specifier or 'it'}")
        found.append(f"{needed.name} {version}")
    if wrong:
        raise FedsimError(f"{'; '.join(wrong)} (found: {', '.join(found)})")
    return ", ".join(found)


def _version_of(package: str) -> str:
    from fedsim.flower import internals

    try:
        if package == "flwr":  # its nightly builds have another name
            return internals.version()
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return "missing"


def _flower() -> str:
    from fedsim.flower.internals import NAMES, check_names

    check_names()
    return f"all {len(NAMES)} found"


def _processor() -> str:
    import torch

    return f"{cores()} cores for this process, instruction set {torch.backends.cpu.get_cpu_capability()}"


def _native() -> str:
    from fedsim.cli.kernel_checks import compared_with_torch
    from fedsim.training.native import instruction_sets, why_not

    if not instruction_sets():
        return f"not available, torch trains instead ({why_not()})"
    return f"{', '.join(instruction_sets())}; {compared_with_torch()}"


def _data() -> str:
    from fedsim.data.images import Embedded

    data = Embedded().load()
    return f"{len(data.train_y)} training and {len(data.test_y)} test examples"


def _same_bits() -> str:
    """Check that a short run gives the same model if 1, 3 or 12 tasks are trained together."""
    from fedsim.pool import InlinePool
    from fedsim.problems.classification import Classification
    from fedsim.runs.simulate import simulate
    from fedsim.simulation import Stop
    from fedsim.strategy import Asynchronous

    class Mixing(Asynchronous):
        def on_reply(self, fed, reply):  # type: ignore[no-untyped-def]
            fed.publish(fed.model + 0.5 * reply["delta"], used=[reply])

    hashes = {
        simulate(Mixing(), Classification(), pool=InlinePool(group), stop=Stop(updates=24), cohort=12).manifest[
            "model_sha256"
        ]
        for group in (1, 3, 12)
    }
    if len(hashes) > 1:
        raise FedsimError("the same run gave different models in groups of 1, 3 and 12 tasks")
    return f"yes ({hashes.pop()[:12]})"
