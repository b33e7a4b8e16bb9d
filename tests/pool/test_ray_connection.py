"""Whether there is a Ray to work with is told at once, and inline runs never look for one."""

from __future__ import annotations

import http.server
import re
import tempfile
import threading
from pathlib import Path

import pytest
import ray

import fedsim
from fedsim.cli.main import main
from fedsim.pool.connection import find_head, private_folder
from fedsim.pool.ray import RayPool


def test_far_more_workers_than_cores_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "pool=ray", "pool.workers=4000", "out=never"]) == 2
    assert re.search(r"pool.workers=4000: must be from 1 to \d+ here, 8 for each core", capsys.readouterr().err)
    assert not ray.is_initialized()


@pytest.mark.parametrize(("address", "text"), [("{}", "at"), ("nonsense", "found"), ("ray://{}", "found")])
def test_an_address_without_a_ray_is_one_line(
    address: str, text: str, closed_address: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert not ray.is_initialized()  # where a Ray runs already, it is used whatever the address
    setting = f"pool.address={address.format(closed_address)}"
    assert main(["run", "problem=quadratic", "pool=ray", setting, f"out={tmp_path}/run"]) == 2
    assert re.fullmatch(rf"fedsim: {setting}: no Ray {text} .*give auto or host:port.*\n", capsys.readouterr().err)
    assert list(tmp_path.iterdir()) == []


def test_a_port_where_something_else_answers_is_refused_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.pool.connection.CONNECT_SECONDS", 120.0)  # the answer ends the attempt, not this limit
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.SimpleHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with pytest.raises(fedsim.ConfigError, match="no Ray at ") as caught:
            find_head(f"127.0.0.1:{server.server_port}")
        server.shutdown()
    assert "Deadline Exceeded" not in str(caught.value)


@pytest.mark.parametrize(
    ("address", "text"),
    [
        ("{}", "no Ray at {} "),
        ("ray://{}", "no Ray found .Invalid address format"),
        ("nonsense", "no Ray found .Invalid address format"),
        ("local", "no Ray found on this machine"),
    ],
)
def test_an_address_from_the_environment_that_leads_nowhere_is_refused(
    address: str, text: str, closed_address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    address, text = address.format(closed_address), text.format(closed_address)
    monkeypatch.setenv("RAY_ADDRESS", address)
    with pytest.raises(fedsim.ConfigError, match=rf"^pool.address=auto: {text}.*, give auto or host:port"):
        fedsim.simulate(fedsim.Asynchronous(), fedsim.Quadratic(), pool=RayPool(address="auto"))
    assert not ray.is_initialized()


def test_sockets_get_a_short_folder_of_this_users_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    long = tmp_path / ("t" * 100)
    long.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(long))
    monkeypatch.delenv("RAY_TMPDIR", raising=False)
    with private_folder() as folder:
        assert len(folder) < 40
        assert Path(folder).stat().st_mode & 0o777 == 0o700
    assert not Path(folder).exists()
    for own in (str(long), "/proc"):
        monkeypatch.setenv("RAY_TMPDIR", own)
        with pytest.raises(fedsim.ConfigError, match=rf"^RAY_TMPDIR={own}: .* a path of at most \d\d bytes"):
            private_folder()
    assert list(long.iterdir()) == []
