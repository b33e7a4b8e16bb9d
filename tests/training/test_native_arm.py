"""The kernel for ARM, run in an emulator, has the bytes of the kernel for x86, and stays within its arrays."""

from __future__ import annotations

import shutil
import subprocess
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from fedsim.training.native import instruction_sets

ROOT = Path(__file__).parents[2]
COMPILER, EMULATOR = "aarch64-linux-gnu-gcc", "qemu-aarch64"


def results_of(program: Path, compiler: list[str], emulator: list[str]) -> dict[str, list[list[str]]]:
    """The name, hash and loss of each case of ``kernel_cases.c``, by instruction set."""
    source, headers = ROOT / "tests/support/kernel_cases.c", ROOT / "fedsim/training/native"
    subprocess.run([*compiler, "-Wall", "-Werror", f"-I{headers}", source, "-o", program, "-lm"], check=True)
    text = subprocess.run([*emulator, program], check=True, stdout=subprocess.PIPE, text=True).stdout
    sections = [each.splitlines() for each in text.split("# ")[1:]]
    return {name: [line.split() for line in lines] for name, *lines in sections}


@pytest.mark.external
@pytest.mark.skipif(
    "avx2" not in instruction_sets() or not all(map(shutil.which, ("gcc", COMPILER, EMULATOR))),
    reason="needs AVX2, and Debian's gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user",
)
def test_neon_has_the_bytes_of_x86_and_reads_nothing_past_a_row(tmp_path: Path) -> None:
    (module,) = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["ext-modules"]
    flags = module["extra-compile-args"]
    with ThreadPoolExecutor() as threads:
        # The bits do not depend on the optimisation, and less of it compiles faster. From -O2 on, gcc would fuse
        # products and sums unless the flags forbid it.
        x86 = threads.submit(results_of, tmp_path / "x86", ["gcc", *flags, "-O0"], [])
        found = results_of(tmp_path / "arm", [COMPILER, *flags, "-O2", "-static"], [EMULATOR])["neon"]
    kinds = {name.partition(",")[0] for name, _, _ in found}
    assert kinds == {"layer", "training", "convolution", "normalisation", "winograd"}
    assert len({sha for _, sha, _ in found}) > 0.9 * len(found)  # not merely NaN everywhere
    assert "avx2" in x86.result()
    for expected in x86.result().values():
        assert [one[0] for one, other in zip(found, expected, strict=True) if one[:2] != other[:2]] == []
        # The C library's expf and log enter the losses only.
        np.testing.assert_allclose(*([float(loss) for *_, loss in each] for each in (found, expected)), rtol=1e-6)
