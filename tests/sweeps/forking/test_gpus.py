"""Parallel runs get different GPUs or MIG slices, and the script's flags. The GPUs are only declared."""

from __future__ import annotations

import json
import os
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from support.torch_flags import CHANGES, answers, restored_flags

import fedsim
from fedsim.core.process.gpus import VISIBLE, visible_gpus
from fedsim.pool.ray_gpus import workers_on
from fedsim.sweeps.forking import gpus
from fedsim.sweeps.forking.gpus import GpuAccess, GpuShares, gpus_of_ray_run
from fedsim.sweeps.on_ray import cluster
from fedsim.sweeps.on_ray.cluster_run import ClusterRun

LISTING = """GPU 0: NVIDIA A100-SXM4-40GB (UUID: GPU-5d5b)
  MIG 3g.20gb     Device  0: (UUID: MIG-c6d4)
  MIG 3g.20gb     Device  1: (UUID: MIG-cba6)
"""

NOTING = """
import json, os, sys
import fedsim
from fedsim.core.process.gpus import gpus_of_sweep

class Noting(fedsim.Asynchronous):
    def __init__(self):
        if os.getpid() != {launcher}:
            with open("notes.txt", "a") as file:
                print(json.dumps({note}), file=file)
            raise fedsim.ConfigError("no further, because the GPUs are only declared")
        super().__init__()
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("lab_noting", None)


def declare(monkeypatch: pytest.MonkeyPatch, count: int, visible: str | None) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
    monkeypatch.delenv(VISIBLE, raising=False)
    if visible is not None:
        monkeypatch.setenv(VISIBLE, visible)


def notes_of(note: str, *words: str, jobs: int | None) -> list[Any]:
    """Sweep two seeds, and return the value of the expression ``note`` in the process of each."""
    Path("lab_noting.py").write_text(NOTING.format(launcher=os.getpid(), note=note))
    method = __import__("lab_noting").Noting
    fedsim.sweep({"strategy": method, "seed": [0, 1]}, *words, problem="quadratic", rounds=1, out="s", jobs=jobs)
    return [json.loads(line) for line in Path("notes.txt").read_text().splitlines()]


@pytest.mark.parametrize(
    ("count", "visible", "listing", "expected"),
    [
        (2, None, "GPU 0: H200 (UUID: GPU-1)", ["0", "1"]),
        (2, None, None, ["0", "1"]),
        (1, None, LISTING, ["MIG-c6d4", "MIG-cba6"]),
        (1, "MIG-x, MIG-y", LISTING, ["MIG-x", "MIG-y"]),
        (2, "3,GPU-1,-1,0", LISTING, ["3", "GPU-1"]),
        (2, "", LISTING, []),
        (0, None, LISTING, []),
    ],
)
def test_slices_count_as_gpus(count, visible, listing, expected, tmp_path: Path, monkeypatch) -> None:
    declare(monkeypatch, count, visible)
    monkeypatch.setenv("PATH", str(tmp_path))
    if listing is not None:
        Path("nvidia-smi").write_text(f"#!/bin/sh\necho '{listing}'\n")
        Path("nvidia-smi").chmod(0o755)
    assert visible_gpus() == expected


@pytest.mark.parametrize(
    ("count", "visible", "expected"),
    [
        (2, "5,7", [GpuAccess(0), GpuAccess(1)]),
        (1, "MIG-a,MIG-b", [GpuAccess(0, ["MIG-a"], 2), GpuAccess(0, ["MIG-b"], 2)]),
    ],
)
def test_a_run_gets_a_gpu_by_its_number_and_a_slice_by_its_name(count, visible, expected, monkeypatch) -> None:
    declare(monkeypatch, count, visible)
    shares = GpuShares(["cuda"], 2)
    for name in "ab":
        shares.take(name, "cuda")
    assert [shares.access(name, starts_ray=False) for name in "ab"] == expected


@pytest.mark.parametrize("runs", sorted({1, 3, gpus.RUNS_PER_GPU}))
def test_without_jobs_each_gpu_takes_the_default_number_of_runs(runs: int, monkeypatch) -> None:
    declare(monkeypatch, 2, "0,1")
    monkeypatch.setattr(gpus, "RUNS_PER_GPU", runs)
    for jobs, each in ((None, runs), (2, 1), (4, 2)):
        shares = GpuShares(["cuda"], jobs)
        taken = [shares.take(str(number), "cuda") for number in range(99) if shares.has_room("cuda")]
        assert taken == [0, 1] * each


@pytest.mark.parametrize("runs", sorted({1, 3, gpus.RUNS_PER_GPU}))
def test_a_cluster_has_the_same_default(runs: int, monkeypatch) -> None:
    ray = mock.MagicMock()
    monkeypatch.setattr(cluster, "RUNS_PER_GPU", runs)
    monkeypatch.setattr(cluster, "import_ray", lambda: ray)
    monkeypatch.setattr(cluster, "endpoints", lambda _: [None, None])
    monkeypatch.setattr(cluster, "needs_own_process", lambda _: True)
    monkeypatch.setattr(ClusterRun, "job", lambda *_: None)
    for jobs, each in ((None, runs), (8, 1)):
        run = ClusterRun(Path("run"), {"pool": {"device": "cuda"}}, {})
        cluster.ClusterRuns(None, None, None, jobs, restarts=False)._submit(run, None)
        assert workers_on(1, ray.remote()().options.call_args.kwargs["num_gpus"]) == each


@pytest.mark.parametrize(
    ("pool", "at_once", "expected"),
    [
        ({}, 1, 4),
        ({}, 2, 2),
        ({}, 8, 1),
        ({"workers": 1}, 2, 1),
        ({"workers": 6}, 2, 2),
        ({"gpus_per_worker": 0.5}, 2, 2),
        ({"gpus_per_worker": 2}, 4, 2),
        ({"workers": 3, "gpus_per_worker": 0.6}, 4, 3),
        ({"workers": 2, "gpus_per_worker": 0.5}, 1, 1),
    ],
)
def test_a_run_with_ray_gets_its_share_or_what_it_reserves(pool, at_once, expected, monkeypatch) -> None:
    declare(monkeypatch, 4, "0,1,2,3")
    assert gpus_of_ray_run(pool, 4, at_once) == expected
    shares = GpuShares(["cuda"], at_once, expected)
    for name in map(str, range(at_once)):
        assert shares.has_room("cuda", expected)
        shares.take(name, "cuda", expected)
    runs = Counter(gpu for name in range(at_once) for gpu in shares.access(str(name), starts_ray=True).visible)
    assert runs.total() == at_once * expected
    assert max(runs.values()) - min(runs[gpu] for gpu in "0123") <= 1


@pytest.mark.parametrize(
    ("visible", "count", "jobs", "forks", "expected"),
    [
        ("4,5,6,7", 4, 2, True, ["4,5", "6,7"]),
        ("4,5,6,7", 4, None, True, ["4,5,6,7", "4,5,6,7"]),
        ("MIG-a,MIG-b", 1, 2, False, ["MIG-a", "MIG-b"]),
    ],
)
def test_parallel_runs_with_ray_see_different_gpus(visible, count, jobs, forks, expected, monkeypatch) -> None:
    declare(monkeypatch, count, visible)
    if not forks:
        monkeypatch.setattr("fedsim.core.process.processes.get_all_start_methods", lambda: ["spawn"])
    notes = notes_of(f"[os.environ['{VISIBLE}'], gpus_of_sweep()]", "pool=ray", "pool.device=cuda", jobs=jobs)
    assert sorted(notes) == [[each, len(visible.split(","))] for each in expected]
    assert os.environ[VISIBLE] == visible


@pytest.mark.parametrize("forks", [True, False])
def test_runs_have_the_precision_of_the_script(forks: bool, monkeypatch) -> None:
    if not forks:
        monkeypatch.setattr("fedsim.core.process.processes.get_all_start_methods", lambda: ["spawn"])
    with restored_flags():
        CHANGES["high"](), CHANGES["sums of bfloat16"]()
        note = "__import__('support.torch_flags').torch_flags.answers()"
        assert notes_of(note, jobs=2) == [answers()] * 2
