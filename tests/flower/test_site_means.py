"""The numbers of a deployment say on whose rows they were measured, and only like is compared with like."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
import torch
from support.grids import deployed, killed
from support.sites import give, joins_late, site_table, sites_grid

import fedsim
from fedsim.cli.main import main
from fedsim.flower.messages import TRAIN
from fedsim.flower.server.site_best import SiteBest
from fedsim.report import make_report

TESTED = "local.steps=1", "problem.client_test=0.3"


def best_of(evaluations, best=None):
    best = best or SiteBest(("score", "above"))
    for version, (sites, score) in enumerate(evaluations):
        best.expect(set(map(int, sites)))
        best.offer({"version": version, "score": score}, lambda: None)
    return best.row["score"], best.since


@pytest.mark.parametrize(
    ("evaluations", "expected"),
    [
        ([("01", 9), ("01", 8), ("012", 5), ("012", 4)], (5, 1)),
        ([("012", 5), ("01", 9), ("", 0), ("0", 1), ("012", 4)], (5, 1)),
        ([("01", 5), ("02", 9), ("01", 9)], (5, 0)),
        ([("01", 5), ("02", 9), ("012", 3)], (3, 0)),
    ],
)
def test_the_best_model_is_chosen_among_evaluations_of_the_same_sites(evaluations, expected):
    assert best_of(evaluations) == expected


@pytest.mark.parametrize("is_resumed", [False, True])
def test_early_stopping_begins_again_when_a_hard_site_joins(tmp_path, is_resumed):
    words = "rounds=60", "patience=6", "problem.monitor=personal", "problem.client_validation=0.3"
    grid, hard = sites_grid(tmp_path, *TESTED, *words, "checkpoint.events=1"), site_table(2, 100)
    give(grid, 2, hard.assign(u=0.0, v=0.0, label=list("abc" * 33 + "a")))
    for site in range(2):
        easy = site_table(site)
        give(grid, site, easy.assign(u=3.0 * (easy.label == "a"), v=3.0 * (easy.label == "b")))
    joins_late(grid, seconds=7.5)
    if is_resumed:
        killed(grid, lambda sim: sim.round == 7)
    run = deployed(grid)
    rows = run.metrics.set_index("round")
    assert rows.evaluated_sites[rows.personal_val_accuracy.idxmax()] == 2
    best = rows.query("evaluated_sites == 3").personal_val_accuracy.idxmax()
    assert (run.summary["best"]["round"], run.summary["round"]) == (best, best + 6)


def test_the_mean_of_the_sites_comes_first_and_names_them(tmp_path):
    grid = sites_grid(tmp_path, *TESTED, "rounds=5")
    grid.clock.later(3.5, lambda: grid.remove(1001))
    run = deployed(grid)
    report, mean = make_report([run]), run.clients.accuracy.mean()
    first, second = run.describe().split("(2 of 3 sites: clients 0 and 2)")
    assert f"{mean:.4g} on the sites' own" in first
    assert "updates by site 5/2/5, client 1 absent for" in second
    assert "on the server's test set (valid only if no site trains on these rows)" in second
    assert f"{mean:.3f}" in report.verdict[0]
    assert "2 of 3 sites" in report.verdict[0]
    assert "valid only if no site trains on these rows" in " ".join(report.verdict)


def test_sites_that_do_not_evaluate_get_one_warning(tmp_path, caplog):
    run = deployed(sites_grid(tmp_path, "local.steps=1"))
    assert caplog.text.count("add problem.client_test=0.2") == 1
    assert "no site trains on these rows" in run.describe()
    assert "no site trains on these rows" in make_report([run]).warnings[0]


@pytest.mark.parametrize(
    ("before", "after", "reason"),
    [
        (TESTED, (*TESTED, "local.lr=0.1", "problem.client_test=0.2"), None),
        (TESTED, (*TESTED, "seed=1", "rounds=0"), None),
        (TESTED, (*TESTED, "seed=1", "clients=4"), "set seed=0"),
        (TESTED, (*TESTED, "problem.client_test=0.4"), "set problem.client_test=0.3"),
        (TESTED[:1], TESTED, "held no rows out at the sites"),
    ],
)
def test_a_continued_model_is_tested_on_the_same_rows_or_rejected(tmp_path, before, after, reason):
    first = deployed(sites_grid(tmp_path / "first", *before))
    grid = sites_grid(tmp_path / "next", *after, f"initial={first.path}/model.safetensors")
    if reason:
        with pytest.raises(fedsim.ConfigError, match=reason):
            deployed(grid)
    elif "seed=1" in after:
        assert deployed(grid).metrics.personal_loss.iloc[-1] == first.metrics.personal_loss.iloc[-1]
    else:
        assert deployed(grid).finished


def test_a_stored_model_is_evaluated_at_the_sites_without_training(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    grid = sites_grid(tmp_path, *TESTED, "strategy=scaffold")
    first = deployed(grid)
    Path("out").rename("lr=0.5, first")
    words = "deployment.evaluate_only=true", f"deployment.node_data={tmp_path}/{{client}}.csv", "out=scored"
    assert main(["deploy", "./lr=0.5, first", *words]) == 0
    grid.restart()
    grid.run_config, grid.pushed = tomllib.loads(Path("deployment/run.toml").read_text()), []
    run = deployed(grid)
    assert TRAIN not in {each.metadata.message_type for each in grid.pushed}
    torch.testing.assert_close(run.model, first.model, rtol=0, atol=0)
    assert make_report([run]).sites.frame.value.tolist() == first.clients.accuracy.tolist()
    assert "WARNING" not in (run.path / "run.log").read_text()
    assert main(["report", "scored"]) == 0


@pytest.mark.parametrize(
    ("settings", "error"),
    [({"evaluate_only": True}, "needs a model"), ({"min_sites": 4}, "at most clients=3"), ({"min_sites": 0}, ">= 1")],
)
def test_impossible_settings_are_rejected_before_the_run(tmp_path, settings, error):
    with pytest.raises(fedsim.ConfigError, match=error):
        deployed(sites_grid(tmp_path, **settings))
    assert not (tmp_path / "out").exists()


def test_evaluating_a_run_of_peers_says_that_their_own_models_are_not_used(tmp_path, caplog):
    first = deployed(sites_grid(tmp_path / "first", *TESTED, "strategy=dfedavg"))
    initial = f"initial={first.path}/model.safetensors"
    deployed(sites_grid(tmp_path / "second", *TESTED, "strategy=dfedavg", initial, evaluate_only=True))
    assert caplog.text.count("not those of the peers' own models") == 1
