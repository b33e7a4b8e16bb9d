"""Memory for stacks is taken from the system once, not in every round; and garbage is collected rarely."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
import weakref
from collections.abc import Iterator

import pytest
from support import plain_system
from torch import Tensor

import fedsim
from fedsim.client import Context
from fedsim.core.process import keep_freed_memory, rare_garbage_collection
from fedsim.core.process.memory import HEAP_VARIABLES, RARE_COLLECTION
from fedsim.devices import Faults
from fedsim.strategies.fedavg import FedAvg

ROUNDS = """
import ctypes, resource, sys
from fedsim.core.process import keep_freed_memory
held = keep_freed_memory() if sys.argv[1] == "held" else False
c, size = ctypes.CDLL(None), 8_000_000
c.malloc.argtypes, c.malloc.restype = [ctypes.c_size_t], ctypes.c_void_p
c.memset.argtypes, c.memset.restype = [ctypes.c_void_p, ctypes.c_int, ctypes.c_size_t], ctypes.c_void_p
c.free.argtypes = [ctypes.c_void_p]
def faults():
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt
def work():
    stacks = [c.malloc(size) for _ in range(12)]
    for stack in stacks:
        c.memset(stack, 1, size)
    for stack in stacks:
        c.free(stack)
if sys.argv[1] == "only ask":
    print(int(keep_freed_memory()), 0)
    sys.exit()
for _ in range(3):
    work()
before = faults()
for _ in range(10):
    work()
print(int(held), (faults() - before) // 10)
"""
"""Twelve stacks of 8 MB each, all freed at once: 23,000 pages of 4 KB."""


def faults(how: str, **variables: str) -> tuple[bool, int]:
    """Whether freed memory is held, and pages asked for in a round."""
    own = {name: value for name, value in os.environ.items() if name not in HEAP_VARIABLES}
    command = [sys.executable, "-c", ROUNDS, how]
    done = subprocess.run(command, env={**own, **variables}, capture_output=True, text=True, check=True)
    held, count = done.stdout.split()
    return held == "1", int(count)


def test_freed_stacks_are_used_again_without_asking_the_system() -> None:
    held, count = faults("held")
    if not held:
        pytest.skip("only the GNU C library has the setting that is tested")
    assert count < 100
    assert faults("not")[1] > 5_000


def test_what_the_user_has_set_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in HEAP_VARIABLES:
        assert faults("only ask", **{name: "" if name == "GLIBC_TUNABLES" else "131072"})[0] is False
    monkeypatch.setenv(HEAP_VARIABLES[0], "131072")
    assert not keep_freed_memory()


GAPS = """
import ctypes, sys, psutil
from fedsim.core.process import HeapGaps, keep_freed_memory
if not keep_freed_memory():
    sys.exit()
c, size = ctypes.CDLL(None), int(sys.argv[1])
c.malloc.argtypes, c.malloc.restype = [ctypes.c_size_t], ctypes.c_void_p
c.free.argtypes = [ctypes.c_void_p]
gaps, before = HeapGaps(size), psutil.Process().memory_info().rss
blocks = [ctypes.memset(c.malloc(size), 1, size) for _ in range(81)]
for block in blocks[1::2]:
    c.free(block)
gaps.before_tasks(10)
print(round((psutil.Process().memory_info().rss - before) / size))
"""
"""Prints the resident vectors of a process that keeps 41, with 40 gaps between them."""


@pytest.mark.parametrize(("size", "resident"), [(5_000_000, 41), (4_000_000, 81)])
def test_the_gaps_between_vectors_are_returned_for_large_models_only(size: int, resident: int) -> None:
    own = {name: value for name, value in os.environ.items() if name not in HEAP_VARIABLES}
    done = subprocess.run([sys.executable, "-c", GAPS, str(size)], env=own, capture_output=True, text=True, check=True)
    if not done.stdout:
        pytest.skip("only the GNU C library has the setting that is tested")
    assert int(done.stdout) == resident


@pytest.fixture
def usual_collector() -> Iterator[None]:
    """The garbage collector as Python starts it. For the other tests, ``conftest.py`` has changed it."""
    before = gc.get_threshold()
    gc.set_threshold(700, 10, 10)
    yield
    gc.unfreeze()
    gc.set_threshold(*before)


@pytest.mark.parametrize(("own", "within"), [((700, 10, 10), 5000), ((9000, 10, 10), 9000), ((0, 0, 0), 0)])
def test_a_run_collects_garbage_rarely_and_leaves_the_setting_as_it_was(own: tuple[int, ...], within: int) -> None:
    usual, seen = gc.get_threshold(), []
    gc.set_threshold(*own)
    try:
        fedsim.simulate(
            FedAvg(), fedsim.ScheduleOnly(), stop=fedsim.Stop(rounds=1), clients=10, cohort=2,
            observer=lambda sim: seen.append(gc.get_threshold()[0]),
        )  # fmt: skip
        assert gc.get_threshold() == own
    finally:
        gc.set_threshold(*usual)
    assert set(seen) == {within}


@pytest.mark.usefixtures("usual_collector")
def test_what_the_last_of_several_runs_leaves_is_what_was_there_before_the_first() -> None:
    before, frozen = gc.get_threshold(), gc.get_freeze_count()
    first, second, third = rare_garbage_collection(), rare_garbage_collection(), rare_garbage_collection()
    first.__enter__()
    within = gc.get_threshold()
    second.__enter__()
    first.__exit__(None, None, None)
    assert gc.get_threshold() == within  # one is still at work
    second.__exit__(None, None, None)
    assert (gc.get_threshold(), gc.get_freeze_count()) == (before, frozen)
    assert within[:2] == tuple(map(max, before, RARE_COLLECTION))[:2] != before[:2]
    with third:
        gc.set_threshold(1234)
    assert gc.get_threshold()[0] == 1234  # set by somebody else


@pytest.mark.usefixtures("usual_collector")
def test_young_garbage_from_before_a_run_is_collected_as_usual() -> None:
    """``gc.freeze`` and ``gc.unfreeze`` would move it to the oldest generation, which is seldom collected."""
    gc.collect(1)
    cycle = FedAvg()
    cycle.itself, reference = cycle, weakref.ref(cycle)
    with rare_garbage_collection():
        del cycle
    gc.collect(1)
    assert reference() is None


class Raises(fedsim.LocalSGD):
    """Fails on some clients."""

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        if 0 in ctx.clients:
            raise ValueError("not here")
        return super().finish(ctx, x)


@pytest.mark.usefixtures("usual_collector")
def test_client_code_that_raises_leaves_no_stacks_behind() -> None:
    gc.freeze()  # hides the millions of objects that other tests have left
    gc.disable()
    try:
        run = fedsim.simulate(
            FedAvg(Raises()), fedsim.Quadratic(), plain_system(faults=Faults(on_error="drop")),
            stop=fedsim.Stop(updates=9), clients=4, cohort=4,
        )  # fmt: skip
        assert run.summary["outcomes"]["failed"] == 3
        assert not [each for each in gc.get_objects() if Context in type(each).__mro__]
    finally:
        gc.enable()
