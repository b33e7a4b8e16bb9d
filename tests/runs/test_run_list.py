"""A folder of runs is a list with tables, whose numbers are those of reports and figures."""

from __future__ import annotations

import json
import pickle
import shutil

import numpy as np
import pandas as pd
import pytest
from IPython.lib.pretty import pretty
from matplotlib.figure import Figure
from support.releases import unpacked

import fedsim
from fedsim.report import make_report
from fedsim.report.computed.summaries import summarise
from fedsim.runs.grouping.cases import Claim
from fedsim.strategies.fedbuff import FedBuff


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    root = tmp_path_factory.mktemp("runs")
    for size, seed in np.ndindex(2, 3):
        stop, out = fedsim.Stop(updates=8 + 4 * size), root / f"<script>${size}{seed}$"
        fedsim.simulate(
            FedBuff(buffer_size=size + 1), fedsim.Quadratic(), stop=stop, clients=6, cohort=2, seed=seed, out=out
        )
    return root


@pytest.mark.parametrize("release", ["1f05eae", "0.1.0", "0.2.0", "0.13.0"])
def test_stored_sweeps_have_the_values_of_their_index(release):
    path = unpacked(release) / "sweep"
    table, index = fedsim.load(path).table, pd.read_parquet(path / "index.parquet")
    index = index[[(path / name / "manifest.json").exists() for name in index["member"]]].sort_values("member")
    names = ["strategy", "seed", *index.filter(like="final_")]
    assert len(index) > 0
    assert table[table["status"] == "complete"][names].to_numpy().tolist() == index[names].to_numpy().tolist()


@pytest.mark.parametrize("study", ["0.2.0/study", "0.13.0/study", "0.13.0/folds"])
def test_a_study_has_the_runs_and_numbers_of_its_report(study):
    release, name = study.split("/")
    path = unpacked(release) / name / "complete"
    runs, report = fedsim.load(path), make_report(path)
    pd.testing.assert_frame_equal(make_report(runs).frame, report.frame)
    means = runs.table.groupby("label")[f"final_{report.comparison.target.metric}"].mean()
    assert means.to_dict() == pytest.approx(
        {
            label: summarise(group, report.comparison.target).final.mean
            for label, group in report.comparison.groups.items()
        }
    )


def test_a_report_counts_a_run_once_and_answers_claims_only_with_all_runs(tmp_path):
    path = shutil.copytree(unpacked("0.13.0") / "study/complete", tmp_path / "study")
    listed = json.loads((path / "cases.json").read_text())
    listed["cases"][0]["claims"] = [vars(Claim("FedBuff is better.", "FedBuff", ["FedAvg"], "final"))]
    (path / "cases.json").write_text(json.dumps(listed))
    runs = fedsim.load(path)
    twice = make_report(runs + fedsim.load(path))
    assert (list(twice.frame["seeds"]), len(twice.claims)) == ([2, 2], 1)
    assert not make_report(runs.filter(seed=0)).claims


def test_a_sweep_in_a_notebook_names_only_the_runs_that_diverged(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr("fedsim.studies.sweeping.in_notebook", lambda: True)
    runs = fedsim.sweep({"local.lr": [0.1, 50]}, problem="quadratic", rounds=5, out=tmp_path / "rates", jobs=1)
    assert runs.table[["local.lr", "diverged"]].to_numpy().tolist() == [[0.1, False], [50, True]]
    pd.testing.assert_frame_equal(runs.metrics, fedsim.load(tmp_path / "rates").metrics)
    printed = capfd.readouterr()
    assert ": finished " not in printed.out
    assert "1 of 2 runs diverged: lr50" in printed.err


@pytest.mark.parametrize("x", ["time", "round", "bytes"])
def test_seaborn_draws_our_mean_and_band(folder, x):
    import seaborn

    runs = fedsim.load(folder).filter({"strategy.buffer_size": 2})
    ours, theirs = Figure().subplots(2)
    fedsim.plots.metric_against(runs, x, "distance", ours, yscale="linear", steps=True)
    seaborn.lineplot(runs.curves(x), x=x, y="distance", errorbar=("pi", 100), ax=theirs)
    unit = [1e6 if x == "bytes" else 1, 1]
    np.testing.assert_allclose(theirs.lines[0].get_xydata(), ours.lines[0].get_xydata() * unit)
    our_band, their_band = (np.unique(ax.collections[0].get_paths()[0].vertices[:, 1]) for ax in (ours, theirs))
    np.testing.assert_allclose(their_band, our_band)


def test_filters_keep_columns_and_name_mistakes(folder):
    runs = fedsim.load(folder)
    some = runs.filter(updates=12, seed=[0, 2])
    assert some.table[["setting.updates", "seed"]].to_numpy().tolist() == [[12, 0], [12, 2]]
    assert some.metrics["updates"].min() == 0
    (label,) = set(runs.table.query("`setting.updates` == 12")["label"])
    assert set(pickle.loads(pickle.dumps(some)).filter(label=label).curves("rounds")["label"]) == {label}
    runs.table["updates_done"] = 0  # the user's own copy
    assert {run.summary["updates"] for run in runs.filter(updates_done=8)} == {8}
    with pytest.raises(fedsim.ConfigError, match=r"did you mean 'local\.lr'"):
        runs.filter({"local.lrr": 1})
    with pytest.raises(fedsim.ConfigError, match="seed=7: no run has this value, allowed: 0, 1, 2"):
        runs.filter(seed=[0, 7])


def test_rows_keep_their_run_if_another_is_left_out(folder, tmp_path):
    runs = fedsim.load(shutil.copytree(folder, tmp_path / "copy"))
    shutil.rmtree(runs[1].path / "events.parquet")
    kept = {(run.setting("strategy.buffer_size"), run.seed): run for run in runs[:1] + runs[2:]}
    rows = dict(list(runs.events.groupby(["strategy.buffer_size", "seed"])))
    assert rows.keys() == kept.keys()
    for key, run in kept.items():
        pd.testing.assert_frame_equal(rows[key][run.events.columns].reset_index(drop=True), run.events)


def test_it_is_a_list_whose_tables_follow_changes_and_are_lazy(folder, tmp_path):
    runs = fedsim.load(shutil.copytree(folder, tmp_path / "copy"))
    shutil.rmtree(runs[0].path / "events.parquet")
    assert runs[:2] + runs[2:] == list(runs)
    assert len(runs.table) == 6
    assert not any("events" in vars(run) for run in runs)
    assert runs.events["run"].nunique() == 5
    runs.sort(key=lambda run: run.seed)
    assert list(runs.table["seed"]) == list(pickle.loads(pickle.dumps(runs)).table["seed"]) == [0, 0, 1, 1, 2, 2]


def test_cells_show_text_as_text(folder):
    runs = fedsim.load(folder)
    assert "&lt;script&gt;" in runs[0]._repr_html_()
    assert "strategy.buffer_size" in runs._repr_html_()
    assert len(pretty(runs + runs + runs).splitlines()) == 15  # a title, a header, twelve rows and a note
    assert all(
        "<script>" not in html and "mathjax_ignore" in html for html in (runs._repr_html_(), runs[0]._repr_html_())
    )
