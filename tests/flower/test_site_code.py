"""A node that would train with other code than the server's is rejected."""

from __future__ import annotations

import sys
from dataclasses import replace

import pytest
from support.grids import IMAGES, deployed, grid_of

from fedsim.flower import client_app
from fedsim.flower.checks.node_code import code_hashes
from fedsim.flower.messages import LISTED, NAMED_CODE, DeploymentConfig

CODE = {
    "site_method": "import site_rate, site_loader\nfrom fedsim.strategies.fedavg import FedAvg as Own\n",
    "site_rate": "RATE = 1\n",
    "site_loader": "from support.own_data import examples\n",
}


@pytest.fixture(autouse=True)
def modules(tmp_path, monkeypatch):
    for name, text in CODE.items():
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in CODE:
        sys.modules.pop(name, None)


def grid_with_copy(folder, module, *overrides, **settings):
    """Client 1 has other ends of lines in a module, and client 2 another text."""
    copies = CODE[module], CODE[module].replace("\n", "\r\n"), CODE[module] + "EDITED = True\n"

    def app(message, context):
        (folder / f"{module}.py").write_bytes(copies[context.node_config["partition-id"]].encode())
        return client_app.app(message, context)

    grid = grid_of(folder, "strategy._target_=site_method.Own", *overrides, wait_seconds=1.0, **settings)
    grid.client_app = app
    return grid


def trained(run):
    return set(run.events.query("outcome == 'applied'")["client"])


@pytest.mark.parametrize(
    ("module", "is_sent", "clients"),
    [("site_method", True, 2), ("site_method", False, 2), ("site_rate", True, 2), ("site_rate", False, 3)],
)
def test_only_an_imported_file_that_is_kept_out_of_the_app_may_differ(tmp_path, caplog, module, is_sent, clients):
    grid = grid_with_copy(tmp_path, module)
    launch = {LISTED: [f"{NAMED_CODE}/{name}.py" for name in CODE if is_sent or name != module]}
    grid.run_config = replace(DeploymentConfig.parse(grid.run_config), launch=launch).run_config()
    assert trained(deployed(grid)) == set(range(clients))
    assert (f"rejected: it has another version of {module}.py than" in caplog.text) == (clients == 2)


def test_a_loader_may_differ(tmp_path):
    grid = grid_with_copy(tmp_path, "site_loader", *IMAGES, "rounds=1", loader="site_loader:examples")
    assert trained(deployed(grid)) == {0, 1, 2}


def test_a_copy_that_is_replaced_after_its_import_stays_rejected(tmp_path):
    grid = grid_with_copy(tmp_path, "site_rate", "local.steps=1", speeds=(70.0,) * 3)

    def replace_copy():
        (tmp_path / "site_rate.py").write_text(CODE["site_rate"])
        grid.client_app = client_app.app

    grid.clock.later(5, replace_copy)
    assert trained(deployed(grid)) == {0, 1}


def test_the_hash_is_that_of_the_copy_that_an_import_finds(tmp_path, monkeypatch):
    config = {"strategy": {"_target_": "site_method.Own"}}
    __import__("site_method")
    of_server = code_hashes(config)
    (tmp_path / "node").mkdir()
    (tmp_path / "node/site_rate.py").write_text("RATE = 2\n")
    monkeypatch.syspath_prepend(tmp_path / "node")
    del sys.modules["site_rate"]
    assert [name for name, digest in code_hashes(config).items() if digest != of_server[name]] == ["site_rate.py"]
