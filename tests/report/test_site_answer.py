"""The answer with which a report by site begins, from runs with folds and patients."""

from __future__ import annotations

import re
import shutil
import warnings
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import roc_auc_score

import fedsim
from fedsim.data.partitions import Natural
from fedsim.plots.fonts import families_for
from fedsim.problems.models import Logistic
from fedsim.report import make_report
from fedsim.report.computed.site_results import Site
from fedsim.report.computed.site_statistics import Score
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.local import Local

# The last name begins with a very rare Chinese character.
SITES, FOLDS = ["north", "south", "\U00030000west"], 2


def visits() -> pd.DataFrame:
    rng = np.random.default_rng(0)
    patient = np.repeat(np.arange(108), 2)
    x, site = rng.normal(size=len(patient)), patient % 3
    ill = np.where(site == 2, rng.random(len(x)) < 0.9, x + rng.normal(size=len(x)) > 0)
    age = np.where(site == 0, 0, rng.normal(240, 40, len(x)).round())
    return pd.DataFrame({"x": x, "chol": age, "patient": patient, "site": np.array(SITES)[site], "label": ill})


def fold_data(fold: int, **settings) -> fedsim.Dataset:
    return fedsim.Dataset.from_frame(visits(), client="site", group="patient", folds=FOLDS, fold=fold, **settings)


@pytest.fixture(scope="module")
def groups(tmp_path_factory):
    def run(strategy, fold):
        data = fold_data(fold, scaling="features")
        problem = fedsim.Classification(data, Logistic(), Natural(), metrics=["auc", "accuracy"])
        out = tmp_path_factory.mktemp("run") / "run"
        fedsim.simulate(strategy(), problem, clients=3, cohort=3, stop=fedsim.Stop(rounds=6), out=out)
        return fedsim.load(out)

    return {label: [run(kind, k) for k in range(FOLDS)] for label, kind in (("Together", FedAvg), ("Alone", Local))}


def report_of(groups, **options):
    return make_report(groups, warn=lambda _: None, **options)


def test_gains_are_those_of_the_files_and_come_first(groups) -> None:
    means = {
        label: pd.concat(pd.read_parquet(run.path / "sites.parquet") for run in runs).groupby("natural_client")["auc"]
        for label, runs in groups.items()
    }
    gains, report = means["Together"].mean() - means["Alone"].mean(), report_of(groups)
    frame = report.sites.frame.query("group == 'Together'").set_index("site")
    assert frame["gain"].to_dict() == pytest.approx(gains.to_dict())
    assert frame["mean_gain"].tolist() == pytest.approx([gains.mean()] * 3)
    assert frame[["test_rows", "test_units", "seeds"]].drop_duplicates().to_numpy().tolist() == [[72, 36, 1]]
    assert f"{abs(gains.mean()):.3f} in auc" in report.verdict[0]
    assert repr(report).split()[:8] == report.verdict[0].split()[:8]
    assert [len(each) for each in report.rankings["final"].samples.values()] == [1]  # folds are no seeds


def test_the_jackknife_leaves_out_whole_patients(groups) -> None:
    frame, run = visits(), groups["Together"][1]
    tested = (
        frame["x"]
        .astype(np.float32)
        .isin(fold_data(1, features=["x"], scaling="none").test_x.flatten().float().numpy())
    )
    rows = frame[tested & (frame["site"] == "south")]
    risk = run.predict(rows).iloc[:, -1].to_numpy()
    others = [(rows["patient"] != each).to_numpy() for each in rows["patient"].unique()]
    stored = run.sites.set_index("natural_client").loc["south"]
    assert stored["auc"] == pytest.approx(roc_auc_score(rows["label"], risk))
    assert stored["jackknife_auc"] == pytest.approx([roc_auc_score(rows["label"][own], risk[own]) for own in others])


def test_a_model_that_answers_the_majority_is_named(groups) -> None:
    report = report_of(groups, metric="accuracy")
    share = visits().groupby("site")["label"].mean()[SITES[2]]
    assert report.sites.frame.set_index("site").loc[SITES[2], "constant"].tolist() == pytest.approx([share] * 2)
    (sentence,) = (each for each in report.verdict if each.startswith("No better than a constant prediction"))
    assert sentence.endswith(f"Alone at {SITES[2]}.")


def test_a_tiny_site_has_a_possible_interval_and_does_not_hide_the_gain_of_the_others(groups) -> None:
    def site(name: str, rows: int, gain: float, noise: float) -> Site:
        together = Score(0.6 + gain, 0.6 + gain + noise * np.resize([1, -1], 10))
        scores = {"Together": {"0": {None: together}}, "Alone": {"0": {None: Score(0.6, [0.6] * 10)}}}
        return Site(name, [rows], {None: [(rows, rows)]}, scores=scores)

    sites, clients = report_of(groups).sites, [site("a", 400, 0.04, 0.002), site("b", 500, 0.06, 0.002)]
    sites = replace(sites, results=replace(sites.results, clients=[*clients, site("tiny", 11, 0.3, 0.2)]))
    assert sites.verdict[0].startswith("On average, a site gains 0.050 in auc")
    assert sites.verdict[0].endswith("2 sites; too small to count: tiny).")
    assert {"mean", "0.600", "0.650"} <= set(sites.tables[0].rows[-1])
    assert sites.frame.query("site == 'tiny'")[["gain_low", "gain_high"]].dropna().to_numpy().tolist() == [[-1, 1]]


@pytest.mark.parametrize("level", [0, 20])
def test_a_pooled_r2_is_shown_with_that_within_sites_if_their_levels_make_it(level: int) -> None:
    rng, north = np.random.default_rng(0), np.arange(300) % 2
    x = rng.normal(size=300)
    frame = pd.DataFrame({"x": x, "where": north + 0.1 * rng.normal(size=300), "site": north})
    frame["label"] = (level * north if level else x) + 0.3 * rng.normal(size=300)
    data = fedsim.Dataset.from_frame(frame, client="site", targets="numbers", scaling="features")
    problem = fedsim.Regression(data, Logistic(), Natural(), metrics="r2")
    run = fedsim.simulate(FedAvg(), problem, clients=2, cohort=2, stop=fedsim.Stop(rounds=8))
    report, pooled = report_of({"Together": [run]}), run.summary["metrics"]["r2"]
    assert pooled > 0.5
    assert (run.sites["r2"] < 0).tolist() == [bool(level)] * 2
    for text in (run.describe(), report.verdict[0], " ".join(report.warnings)):
        assert bool(re.search(r"(?i)within sites.* -\d", text)) == bool(level)


def test_the_concordance_index_is_explained(groups) -> None:
    sites = report_of(groups).sites
    (table,) = replace(sites, results=replace(sites.results, metric="c_index")).tables
    assert table.notes[0].startswith("C-index: the concordance index")


def test_missing_seeds_are_named(groups, tmp_path) -> None:
    run = groups["Together"][0]
    copy = shutil.copytree(run.path, tmp_path / "old", ignore=shutil.ignore_patterns("sites.parquet"))
    older = replace(run, path=copy, manifest={**run.manifest, "settings": {**run.manifest["settings"], "seed": 1}})
    verdict = " ".join(report_of({**groups, "Together": [*groups["Together"], older]}).verdict)
    assert "Together by site are from only 1 of 2 seeds" in verdict
    assert "unequal (Alone 1, Together 2)" in verdict


def test_a_name_without_a_font_is_a_number(groups) -> None:
    sites = report_of(groups).sites
    (table,) = sites.tables
    number = next(row[table.columns.index("no.")] for row in table.rows if row[0] == SITES[2])
    with warnings.catch_warnings(action="error"):
        (figure := sites.figure()).canvas.draw()
    assert f"no. {number} (72)" in [each.get_text() for each in figure.axes[0].get_yticklabels()]


def test_another_installed_font_is_found() -> None:
    assert (
        len(families_for("\N{MATHEMATICAL BOLD FRAKTUR CAPITAL A}")) == 2
    )  # matplotlib has it in STIX, not in DejaVu Sans


def test_findings_are_in_every_format_once(groups, tmp_path) -> None:
    report_of(groups).write(tmp_path, html=True, latex=True)
    finding = "column chol is constant (0) at north"
    for kind in (".md", ".html", ".csv", ".tex", "_table.tex", "_sites.csv", "_sites.tex"):
        assert finding in (tmp_path / f"report{kind}").read_text("utf-8"), kind
    assert (tmp_path / "report.md").read_text("utf-8").count(finding) == 1
