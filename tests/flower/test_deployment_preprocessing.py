"""Server and nodes preprocess alike, and a private deployment fits nothing on protected rows."""

import json
from contextlib import nullcontext

import numpy as np
import pandas as pd
import pytest
from support.deployed import difference, simulated
from support.grids import deployed, grid_of
from support.sites import site_table, sites_grid

from fedsim import Dataset
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.flower.checks.site_checks import SiteError, check_order
from fedsim.flower.node.node_data import scaled_as_server

RANDOM = np.random.default_rng(0)
FRAME = pd.DataFrame({"age": RANDOM.normal(50, 10, 120), "ward": RANDOM.choice(["a", "b"], 120)})
FRAME["label"] = (FRAME.age > 55).astype(int)
TABLE = ("data=table", "model=logistic", "partition=iid", "local.batch_size=10")
PRIVATE = ("privacy=gaussian", "privacy.noise_multiplier=0", "strategy.weighting=uniform")


@pytest.mark.parametrize("problem", ["classification problem.class_weights=balanced", "regression data.label=age"])
def test_nodes_fit_on_the_same_test_rows_as_the_server(tmp_path, problem):
    FRAME[:90].to_csv(tmp_path / "train.csv", index=False)
    FRAME[90:].to_csv(tmp_path / "test.csv", index=False)
    grid = grid_of(tmp_path / "runs", *f"problem={problem}".split(), *TABLE, f"data.path={tmp_path}", *PRIVATE)
    run = deployed(grid)
    assert run.guarantee.not_covered == ()
    assert json.loads((run.path / "encoding.json").read_text())["data"]["fitted_on_test"]
    assert difference(run.model, simulated(grid, (0.0, 0.0, 0.0)).model) < 1e-6


def test_a_private_deployment_without_public_rows_is_refused(tmp_path, capsys):
    FRAME.to_csv(tmp_path / "rows.csv", index=False)
    words = "problem=classification", *TABLE, f"data.path={tmp_path}/rows.csv", "privacy=examples"
    with pytest.raises(ConfigError, match=r"the scaling, categories of this .* a test file, .* data.scaling=none"):
        deployed(grid_of(tmp_path, *words))
    command = ["deploy", *words, "clients=3", f"out={tmp_path}/out", "--folder", str(tmp_path / "federation")]
    assert main(command) == 2
    assert "protected examples" in capsys.readouterr().err
    assert [each.name for each in tmp_path.iterdir()] == ["rows.csv"]
    assert main([*command, "deployment.node_data=own.csv"]) == 0


def test_the_table_of_the_server_is_public_if_nodes_have_their_own(tmp_path):
    seen = []
    run = deployed(sites_grid(tmp_path, "privacy=examples", "local.batch_size=10"), observer=seen.append)
    assert not any(each.startswith("pooled") for each in run.guarantee.not_covered)
    np.testing.assert_allclose(
        seen[0].problem.encoding.moments, Dataset.from_frame(site_table(9, 200)).encoding.moments
    )


@pytest.mark.parametrize(
    ("change", "moved"),
    [
        (lambda frame: frame, None),
        (lambda frame: frame.rename(columns={"age": "alter"}).replace("well", "zdravy"), None),
        (lambda frame: frame[["smoker", "age", "label"]], "features"),
        (lambda frame: frame.replace("no", "zero"), "features"),
        (lambda frame: frame.replace("well", "healthy"), "classes"),
    ],
)
def test_a_loader_must_have_the_servers_order_of_features_and_classes(change, moved):
    frame = pd.DataFrame({"age": [3.0, 9, 4, 1] * 9, "smoker": ["no", "yes"] * 18, "label": ["well", "sick"] * 18})
    own, server = (Dataset.from_frame(each).encoding for each in (change(frame), frame))
    with pytest.raises(SiteError, match=f"^the {moved} of its loader") if moved else nullcontext():
        check_order(own, server)


@pytest.mark.parametrize("scaling", [None, "none"])
@pytest.mark.parametrize("kind", ["frame", "arrays"])
def test_the_examples_of_a_loader_are_scaled_as_the_server_scales(scaling, kind):
    server = Dataset.from_frame(FRAME[:60], test=FRAME[:2], features=["age"], scaling=scaling).encoding
    own, x = FRAME[60:], FRAME[["age"]].to_numpy()
    if kind == "frame":
        data = Dataset.from_frame(own, test=own, features=["age"])
    else:
        data = Dataset.from_arrays(x[60:], own.label, x[60:], own.label)
    expected = x[60:] if scaling else (x[60:] - x[:60].mean()) / x[:60].std()
    np.testing.assert_allclose(scaled_as_server(data, {"scaling": scaling}, server).train_x, expected, atol=1e-5)
