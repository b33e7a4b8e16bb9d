"""A file whose size is past a limit is rejected before it is read."""

from __future__ import annotations

import pytest

from fedsim.core.errors import ConfigError
from fedsim.devices.edges import EdgeFile
from fedsim.devices.traces import TraceCompute


def never(*arguments):
    pytest.fail("the file is read")


@pytest.mark.parametrize(
    "sizes",
    [
        {"devices.csv": 300},
        {"devices.xlsx": 300},
        {"devices.csv": 10, "presence.csv": 300},
        {"devices.parquet": 1100},
        {"devices.parquet/a.parquet": 600, "devices.parquet/b.parquet": 600},
    ],
)
def test_a_trace_that_cannot_fit_into_memory_is_not_opened(sizes, tmp_path, monkeypatch):
    monkeypatch.setattr("fedsim.data.limits.memory_limit", lambda: 1000)
    monkeypatch.setattr("fedsim.devices.trace_files.open_plain", never)
    for name, size in sizes.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(b"0" * size)
    with pytest.raises(ConfigError, match=f"{name.partition('/')[0]}: .* GB of memory"):
        TraceCompute(str(tmp_path))


@pytest.mark.parametrize("charset", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("beginning", ["graph [", "<graphml>", '{"nodes"'])
def test_a_large_graph_is_rejected_by_its_beginning_unless_it_lists_edges(beginning, charset, tmp_path, monkeypatch):
    monkeypatch.setattr("fedsim.devices.graph_files.MOST_BYTES", 100)
    path = tmp_path / "graph"
    path.write_text("".join(f"{peer},{peer + 1}\n" for peer in range(99)), charset)
    EdgeFile(str(path)).check(100)
    monkeypatch.setattr("fedsim.data.tables.reading.charsets.read_utf8", never)
    path.write_text(beginning + " " * 400, charset)
    with pytest.raises(ConfigError, match="the limit is"):
        EdgeFile(str(path))
