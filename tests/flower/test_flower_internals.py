"""Flower's private names: one module has them, and a release of Flower that differs stops the guard and the doctor."""

from __future__ import annotations

import ast
import gc
import os
import re
import runpy
import subprocess
import sys
import threading
import tomllib
import weakref
from collections.abc import Iterator
from functools import partial
from importlib import import_module, metadata
from pathlib import Path
from unittest import mock

import httpx
import pytest
import uvicorn
from flwr.proto.message_pb2 import PullObjectRequest, PullObjectResponse
from flwr.supercore.constant import OBJECT_PUSH_SESSION_TTL_SECONDS
from flwr.supercore.primitives.asymmetric import generate_key_pairs
from flwr.supernode.fleet_http_client import FleetHttpClient
from flwr.supernode.node_auth_http_interceptor import NodeAuthHttpInterceptor
from packaging.requirements import Requirement
from support import TESTS
from support.app_grid import AppGrid, descending

import fedsim
from fedsim.cli import doctor
from fedsim.cli.main import main
from fedsim.flower import guard, internals
from fedsim.strategies.fedbuff import FedBuff

PUBLIC = {
    "flwr.app", "flwr.client", "flwr.clientapp", "flwr.common", "flwr.server", "flwr.server.strategy",
    "flwr.server.workflow", "flwr.serverapp", "flwr.serverapp.strategy",
}  # fmt: skip
"""The packages in Flower's reference. Their ``__all__`` is public."""


def private_uses(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (each.name for each in node.names if each.name.partition(".")[0] == "flwr")
        elif isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] == "flwr":
            public = import_module(node.module).__all__ if node.module in PUBLIC else ()
            yield from (f"{node.module}.{each.name}" for each in node.names if each.name not in public)
    yield from re.findall(r"""metadata\.__dict__|["']flwr\.\w+[.:]\w+|FLWR_(?:INTERNAL|PRIVATE)""", source)


def test_no_other_module_touches_private_names() -> None:
    package = Path(fedsim.__file__).parent
    found = {path.name: uses for path in package.rglob("*.py") if "flwr" in (text := path.read_text())
             if (uses := list(private_uses(text)))}  # fmt: skip
    assert found.keys() == {"internals.py", "app_names.py"}, found


def test_no_other_module_patches_a_library() -> None:
    package = Path(fedsim.__file__).parent
    patching = [path for path in package.rglob("*.py") if "unittest" in path.read_text()]
    assert patching == [package / "flower/internals.py"]


def test_the_declared_releases_end_with_the_tested_one() -> None:
    project = tomllib.loads((TESTS.parent / "pyproject.toml").read_text())["project"]
    (declared,) = (each.specifier for each in map(Requirement, project["dependencies"]) if each.name == "flwr")
    major, minor = map(int, internals.TESTED.split("."))
    releases = [f"{major}.{minor}.0", f"{major}.{minor + 1}.0", f"{major + 1}.0.0"]
    assert declared == internals.SUPPORTED
    assert f"flwr=={internals.TESTED}." in (TESTS.parent / "constraints.txt").read_text()
    assert list(declared.filter(releases)) == [f"{major}.{minor}.0"]
    assert metadata.version("flwr") in declared


@pytest.fixture
def undone(tmp_path: Path) -> Iterator[None]:
    """Undoes what the guard changes in this process, and fails if a server is started."""
    internals.check_names()
    modules = [import_module(f"flwr.{name}.main") for name in ("superlink", "supernode")]
    modules += [
        internals.fleet_handlers,
        internals.runtime_handlers,
        import_module("flwr.supernode.fleet_http_connection"),
        import_module("flwr.supernode.start_client_internal"),
    ]
    before = [dict(vars(module)) for module in modules]
    with (
        mock.patch.object(uvicorn.Config, "__init__", uvicorn.Config.__init__),
        mock.patch.object(uvicorn.Server, "run", side_effect=AssertionError("a server was started")),
        internals.replaced("node_signs", internals.node_signs),
        internals.replaced("sends_request", internals.sends_request),
        mock.patch.object(guard, "share_one_heap"),
        mock.patch.object(sys, "argv", ["fedsim"]),
        mock.patch.dict(os.environ, FLWR_HOME=str(tmp_path)),
    ):
        yield
    for module, names in zip(modules, before, strict=True):
        vars(module).update(names)


@pytest.mark.parametrize("program", ["superlink", "supernode"])
@pytest.mark.parametrize("change", ["renamed", "imported early", "not used"])
def test_no_server_starts_without_the_guard(program: str, change: str, undone, monkeypatch, capsys) -> None:
    module, cli = import_module(f"flwr.{program}.main"), import_module(f"flwr.{program}.cli")
    create = module.create_app
    monkeypatch.setattr(cli, f"flower_{program}", partial(uvicorn.run, object(), host="127.0.0.1", port=0))
    if change == "renamed":
        monkeypatch.delattr(module, "create_app")
    elif change == "imported early":
        monkeypatch.setattr(cli, "create_app", create, raising=False)
    assert main([program]) == 1
    reason = {"renamed": "lacks", "imported early": "cannot replace", "not used": "without fedsim's access control"}
    (line,) = capsys.readouterr().err.splitlines()
    assert reason[change] in line
    assert f"pip install 'flwr=={internals.TESTED}.*'" in line


@pytest.mark.parametrize("name", internals.REPLY_HANDLERS)
def test_no_superlink_starts_without_the_filter_of_replies(name: str, undone, monkeypatch) -> None:
    router = import_module("flwr.superlink.routers.fleet.router")
    monkeypatch.setattr(router, "handler", getattr(internals, name), raising=False)
    monkeypatch.setattr("flwr.superlink.cli.flower_superlink", lambda: pytest.fail("the superlink was started"))
    with pytest.raises(fedsim.SimulationError, match="cannot replace"):
        guard.superlink([])


def test_the_doctor_names_what_flower_lacks(monkeypatch, capsys) -> None:
    for check in ("_native", "_data", "_same_bits"):
        monkeypatch.setattr(doctor, check, str)
    monkeypatch.delattr("flwr.server.compat.app.run_fl")
    assert doctor.main() == 1
    assert re.search(r"private names: FAILED: flwr \S+ lacks flwr.server.compat.app:run_fl", capsys.readouterr().out)


@pytest.mark.parametrize("beside", [None, f"{internals.TESTED}.0"])
def test_the_doctor_names_the_version_of_a_nightly_build(beside: str | None, monkeypatch) -> None:
    installed, version = {"flwr-nightly": "1.99.0.dev1", "flwr": beside}, metadata.version

    def of_nightly(name: str) -> str:
        if name not in installed:
            return version(name)
        return installed[name] or version("no such one")

    monkeypatch.setattr(metadata, "version", of_nightly)
    with pytest.raises(fedsim.FedsimError, match=r"^flwr is 1\.99\.0\.dev1, fedsim deploy"):
        doctor._packages()


@pytest.mark.parametrize("command", ["superlink", "supernode", "deploy"])
def test_an_unknown_release_starts_no_deployment(command: str, undone, monkeypatch, capsys) -> None:
    monkeypatch.setattr(internals, "version", lambda: "2.0.0")
    assert main([command]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("fedsim: flwr 2.0.0 may have interfaces without fedsim's access control")


@pytest.mark.parametrize("beside", [{}, {"flwr": f"{internals.TESTED}.0"}])
def test_a_nightly_build_is_recognised_also_on_top_of_a_release(beside: dict, monkeypatch) -> None:
    installed = {"flwr-nightly": "1.99.0.dev1", **beside}
    monkeypatch.setattr(metadata, "version", lambda name: installed.get(name) or metadata.distribution("no such one"))
    with pytest.raises(fedsim.SimulationError, match=r"flwr 1\.99\.0\.dev1 may .* pip uninstall flwr flwr-nightly"):
        internals.require_supported()
    _, run = AppGrid(descending()).serve(FedBuff(), 1)
    assert run.manifest["versions"]["flwr"] == "1.99.0.dev1"


@pytest.fixture
def in_supernode(undone, monkeypatch) -> None:
    """This process has the changes of ``fedsim supernode``, whose program has failed."""
    monkeypatch.setattr("flwr.supernode.cli.flower_supernode", lambda: None)
    monkeypatch.setattr(os, "_exit", sys.exit)
    with pytest.raises(SystemExit, match="1"):
        guard.supernode([])


def test_a_supernode_soon_requests_a_missing_piece_again(in_supernode, monkeypatch) -> None:
    pauses = []
    stop = mock.Mock(is_set=lambda: False, wait=pauses.append)
    module = "flwr.supercore.inflatable.inflatable_utils"
    monkeypatch.setattr(f"{module}.threading", mock.Mock(Lock=threading.Lock, Event=lambda: stop))
    pull = mock.Mock(side_effect=[import_module(module).ObjectUnavailableError("a"), b"piece"])
    assert internals.node_pulls_objects(["a"], pull_object_fn=pull) == {"a": b"piece"}
    assert pauses == [pytest.approx(0.05, rel=0.2)]


def test_a_supernode_frees_an_answer_without_the_garbage_collector(in_supernode) -> None:
    answers = []

    def superlink(request: httpx.Request) -> httpx.Response:
        content = PullObjectResponse(object_content=b"x").SerializeToString()
        answer = httpx.Response(200, stream=httpx.ByteStream(content))
        answers.append(weakref.ref(answer))
        return answer

    gc.disable()
    try:
        with mock.patch.object(httpx.HTTPTransport, "handle_request", staticmethod(superlink)):
            client = FleetHttpClient.from_server_address("127.0.0.1:1", True, None, interceptors=[])
            assert client.PullObject(PullObjectRequest()).object_content == b"x"
        assert [each() for each in answers] == [None]
    finally:
        gc.enable()


def test_a_supernode_uploads_small_pieces_and_waits_for_them(in_supernode) -> None:
    piece = runpy.run_path(sys.modules["flwr.common.constant"].__file__)[internals.CHUNK_VARIABLE]  # as in a task
    context = mock.Mock(request=httpx.Request("POST", "http://127.0.0.1/v1/fleet/push-object"))
    context.request.extensions["timeout"] = httpx.Timeout(30).as_dict()
    NodeAuthHttpInterceptor(*generate_key_pairs()).intercept(context, mock.Mock())
    seconds = min(context.request.extensions["timeout"]["read"], OBJECT_PUSH_SESSION_TTL_SECONDS)
    assert 2 * piece * 8 / seconds < 0.1e6  # the slowest link in the documentation (bit/s)


WITHOUT_MODULES = """
import re, sys
from fedsim.cli.main import main

class Gone:
    def find_spec(self, name, path=None, target=None):
        if re.match(r"flwr\\.supercore", name):
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

sys.meta_path.insert(0, Gone())
from fedsim.strategies.fedbuff import FedBuff
print(*[main(words.split()) for words in sys.argv[1:]])
"""


def test_without_some_modules_of_flower_the_simulator_works_and_no_server_starts(tmp_path: Path) -> None:
    servers = ["superlink --insecure --host 127.0.0.1", "supernode --insecure --host 127.0.0.1", "deploy --local 1"]
    words = [sys.executable, "-c", WITHOUT_MODULES, "run problem=quadratic rounds=1", "list strategy", *servers]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=True, timeout=300)
    assert done.stdout.splitlines()[-1] == "0 0 1 1 1"
    for line in done.stderr.splitlines()[-3:]:
        assert re.fullmatch(r"fedsim: flwr .*: pip install 'flwr==.*'", line)
