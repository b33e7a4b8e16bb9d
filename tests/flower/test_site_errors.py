"""An error of a node with its own data reaches the server without file names and values."""

from __future__ import annotations

import numpy as np
import pytest
from PIL import Image
from support.grids import deployed, grid_of

from fedsim.core.errors import ConfigError, SimulationError
from fedsim.flower.messages import TRAIN

SECRET = "Doe_Jane"
SETTINGS = "problem=classification", "model=logistic", "partition=iid", "rounds=1", "clients=1", "cohort=1"


def write_images(folder):
    for kind in "ab":
        (folder / kind).mkdir(parents=True)
        for number in range(10):
            Image.new("L", (4, 4), 9 * number).save(folder / kind / f"{SECRET}_{number}.png")


def errors_of(grid, capsys, before_reply=lambda asked: None):
    """Run until the only node has failed, and return the errors that it has sent. Its output must have the details."""
    errors = []

    def record(asked, reply):
        before_reply(asked)
        if reply.has_error():
            errors.append(reply.error.reason)
        return reply

    grid.tamper = record
    with pytest.raises(SimulationError):
        deployed(grid)
    assert SECRET in capsys.readouterr().err
    assert errors
    assert SECRET not in str(errors)
    return errors


def image_grid(folder, site, *more):
    write_images(folder / "server")
    data = "data=image_folder", f"data.path={folder}/server"
    grid = grid_of(folder, *SETTINGS, *data, *more, speeds=(), wait_seconds=1.0)
    grid.add(1000, data=str(site))
    return grid


@pytest.mark.parametrize("fault", ["damaged", "class", "missing"])
def test_images(tmp_path, capsys, fault):
    site = tmp_path / SECRET
    if fault != "missing":
        write_images(site)
    if fault == "damaged":
        (site / f"a/{SECRET}_3.png").write_bytes(b"damaged")
    if fault == "class":
        (site / "a").rename(site / SECRET)
    assert "the node's output has the details" in errors_of(image_grid(tmp_path, site), capsys)[0]


def test_lazy_images_that_fail_in_a_task(tmp_path, capsys):
    write_images(tmp_path / "site")
    grid = image_grid(tmp_path, tmp_path / "site", "data.lazy=true")
    errors_of(grid, capsys, lambda asked: [each.write_bytes(b"damaged") for each in tmp_path.glob("site/*/*.png")])
    assert any(each.metadata.message_type == TRAIN for each in grid.pushed)


def test_arrays(tmp_path, capsys):
    np.savez(tmp_path / "server.npz", x=np.eye(20), y=np.resize(["a", "b"], 20))
    np.savez(tmp_path / "site.npz", x=np.eye(20), y=np.resize(["a", SECRET], 20))
    data = "data=npz", f"data.path={tmp_path}/server.npz"
    grid = grid_of(tmp_path, *SETTINGS, *data, speeds=(0,), node_data=f"{tmp_path}/site.npz", wait_seconds=1)
    assert "the node's output has the details" in errors_of(grid, capsys)[0]


def crashes(node_config):
    return float(SECRET)


def refuses(node_config):
    raise ConfigError(f"{SECRET} has no label")


@pytest.mark.parametrize(
    ("loader", "kind"),
    [
        (f"{__name__}:crashes", "in crashes: ValueError"),
        (f"{__name__}:refuses", "ConfigError"),
        ("reads_at_import:load", "FileNotFoundError"),
    ],
)
def test_loaders(tmp_path, capsys, monkeypatch, loader, kind):
    (tmp_path / "reads_at_import.py").write_text(f"open('{SECRET}.csv')")
    monkeypatch.syspath_prepend(tmp_path)
    assert kind in errors_of(grid_of(tmp_path, speeds=(0,), loader=loader, wait_seconds=1.0), capsys)[0]
