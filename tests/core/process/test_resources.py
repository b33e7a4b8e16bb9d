"""A job's share of a machine's cores is what counts, not the machine."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from fedsim.core.errors import ConfigError
from fedsim.core.messages.repeats import run_warnings
from fedsim.core.process import cores, resources, usable_memory
from fedsim.data.limits import check_fits


@pytest.fixture
def eight(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """A machine with eight cores and no limits; the folder of its control groups."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)), raising=False)
    monkeypatch.setattr(resources, "PROCESS_GROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(resources, "GROUPS", tmp_path)
    for name in resources.JOB_CORES:
        monkeypatch.delenv(name, raising=False)
    return tmp_path


def test_without_limits_all_cores_count(eight: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert cores() == 8
    monkeypatch.delattr(os, "sched_getaffinity")
    monkeypatch.setattr(os, "cpu_count", lambda: 12)
    assert cores() == 12
    monkeypatch.setattr(os, "cpu_count", lambda: None)
    assert cores() == 1


@pytest.mark.parametrize("name", resources.JOB_CORES)
def test_a_schedulers_word_counts(name: str, eight: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for value, expected in (("3", 3), ("64", 8), ("0", 1), ("", 8), ("4(x2)", 8)):
        monkeypatch.setenv(name, value)
        assert cores() == expected


@pytest.mark.parametrize(
    ("own", "files", "expected"),
    [
        ("0::/job/step", {"job/cpu.max": "150000 100000", "job/step/cpu.max": "max 100000"}, 2),
        ("0::/", {"cpu.max": "400000 100000"}, 4),
        ("0::/job", {"job/cpu.max": "max 100000"}, 8),
        ("0::/", {}, 8),
        ("3:cpu,cpuacct:/job\n1:name=systemd:/x:y", {"cpu/job/cpu.cfs_quota_us": "300000"}, 3),
        ("3:cpu,cpuacct:/docker/1f", {"cpu/cpu.cfs_quota_us": "50000"}, 1),  # a container sees its own group on top
        ("3:cpu:/job\n0::/", {"cpu/job/cpu.cfs_quota_us": "-1"}, 8),
        ("4:cpuset:/job", {"cpu/job/cpu.cfs_quota_us": "100000"}, 8),
    ],
)
def test_the_quota_of_control_groups_counts(own: str, files: dict[str, str], expected: int, eight: Path) -> None:
    (eight / "cgroup").write_text(own + "\n")
    for name, text in files.items():
        (eight / name).parent.mkdir(parents=True, exist_ok=True)
        (eight / name).write_text(text)
        if name.endswith("cfs_quota_us"):
            (eight / name).with_name("cpu.cfs_period_us").write_text("100000")
    assert cores() == expected


@pytest.fixture
def job(eight: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The empty environment of a process on a machine with 8,000 MiB."""
    monkeypatch.setattr(resources, "total_memory", lambda: 8000 * 2**20)
    monkeypatch.setattr(os, "environ", environment := {})
    return environment


@pytest.mark.parametrize(
    ("variables", "mebibytes"),
    [
        ({"MEM_PER_NODE": "3000", "CPUS_ON_NODE": "2"}, 3000),
        ({"MEM_PER_CPU": "500", "CPUS_ON_NODE": "4", "CPUS_PER_TASK": "2"}, 2000),
        ({"MEM_PER_GPU": "700", "GPUS_ON_NODE": "2"}, 1400),
        ({"MEM_PER_NODE": "0"}, 8000),
        ({"MEM_PER_NODE": "64000"}, 8000),
        ({"MEM_PER_NODE": "lots", "MEM_PER_CPU": "500"}, 8000),
    ],
)
def test_a_jobs_memory_counts(variables: dict[str, str], mebibytes: int, job: dict[str, str]) -> None:
    job |= {f"SLURM_{name}": value for name, value in variables.items()}
    assert usable_memory() == mebibytes * 2**20


def test_data_beyond_a_jobs_memory_get_a_warning_and_beyond_the_machines_an_error(job: dict[str, str]) -> None:
    job["SLURM_MEM_PER_NODE"] = "1000"
    with run_warnings() as warned:
        check_fits("data.path=a", "its arrays", 1e9)
        assert not warned
        check_fits("data.path=a", "its arrays", 2e9)
        assert "need at least 2.0 GB of memory, and this job has 1.0 GB" in "".join(warned)
    with pytest.raises(ConfigError, match=r"there are 8\.4 GB"):
        check_fits("data.path=a", "its arrays", 9e9)
