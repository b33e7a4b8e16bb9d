"""Studies by name: those that are installed with the package, and the user's own files."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from support.quiet import check_quiet

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.yaml_files import read_settings
from fedsim.core.errors import ConfigError
from fedsim.core.messages.repeats import shown_texts
from fedsim.report import make_report
from fedsim.studies.command import INCLUDED, SITES, _study_file
from fedsim.studies.definition.cases import cases_of
from fedsim.studies.definition.file import read_study
from fedsim.studies.planning.plan import Plan
from fedsim.studies.planning.splits import brought_splits
from fedsim.studies.site_study import for_the_data


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_a_file_of_the_user_takes_precedence_but_a_folder_does_not() -> None:
    Path("methods").mkdir()  # as out=methods leaves it
    assert _study_file(Path("methods")) == INCLUDED / "methods.yaml"
    Path("methods.yaml").touch()
    assert _study_file(Path("methods")) == Path("methods.yaml")


@pytest.mark.parametrize("given", ["method", "methods.yaml", "experiments/methods/study.yaml"])
def test_a_missing_study_names_the_included_one(given: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["compare", given]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    names = "anarchic, cifar10, cifar10_lenet, cifar10_tuned, dfedsam_mgs, fedadmm, fedau, fedcompass, methods, "
    names += "scaffold_m, sites"
    assert line.endswith(f"an included study: {names}")
    assert not any(Path().iterdir())


def test_the_list_has_the_claim_and_the_cost_of_each_method(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", "studies"]) == 0
    text = capsys.readouterr().out
    entries = {name: " ".join(rest.split()) for name, rest in re.findall(r"^  (\w+)(.*(?:\n   .*)*)", text, re.M)}
    for name in ("fedau", "fedcompass", "scaffold_m", "dfedsam_mgs"):
        seeds = read_study({"base": name}, {}).seeds
        assert re.fullmatch(rf"Claim: .* CPU minute.* smaller .*embedded images, {len(seeds)} seeds.*", entries[name])
    assert main(["list"]) == 0
    assert f"(details: fedsim list studies)\n  {' '.join(entries)}\n" in capsys.readouterr().out


def test_the_study_of_anarchic_fl_gives_equal_work(capsys, caplog) -> None:
    study = read_study({"base": "anarchic"}, {})
    synchronous, *anarchic = (each.settings for each in study.methods)
    mean_steps = [np.arange(1, each["strategy.max_steps"] + 1).mean() for each in anarchic]
    assert (mean_steps, list(study.budget)) == ([synchronous["local.steps"]] * 2, ["updates"])
    fedsim.compare("anarchic", "data=digits", "seed=0", dry_run=True)
    check_quiet("anarchic", capsys.readouterr().err, caplog)


def test_a_study_states_only_what_differs_from_its_base() -> None:
    base = read_study(read_settings(INCLUDED / "scaffold_m.yaml"), {})
    assert read_study({"base": "scaffold_m"}, {}) == base
    methods = {"SCAFFOLD": None, "FedAvg": {"grid": {"local": {"lr": [1, 2]}}}, "Mine": {"strategy": "fedprox"}}
    content = {"base": "scaffold_m", "settings": {"local": {"steps": 3}}, "budget": {"bytes": 9}, "methods": methods}
    study = read_study(content, {"clients": 7})
    assert study.settings == {**base.settings, "local.steps": 3, "clients": 7}
    assert (study.budget, study.seeds) == ({"bytes": 9}, base.seeds)
    assert [each.label for each in study.methods] == ["FedAvg", "SCAFFOLD-M", "FedADMM", "Mine"]
    assert (study.methods[0].settings, study.methods[0].grid) == ({"strategy": "fedavg"}, {"local.lr": [1, 2]})
    assert read_study({"base": "scaffold_m", "vary": {"time_limit": [1, 2]}}, {}).budget == {}


@pytest.mark.parametrize("own", [{"budget": {"rounds": 50}}, {"vary": {"rounds": [50]}}])
def test_a_budget_replaces_those_in_the_scenarios_of_the_base(own: dict) -> None:
    cases = cases_of(read_study({"base": "dfedsam_mgs", **own}, {}))
    assert [alone.budget for _, alone in cases] == [{"rounds": 50}] * 2


@pytest.mark.parametrize("share", [0.2, 0.4])
def test_methods_whose_clients_hold_out_other_shares_get_a_warning(share: float, caplog) -> None:
    methods = {"A": {"strategy": "fedavg"}, "P": {"strategy": "fedproto", "problem.client_test": share}}
    brought_splits(
        read_study({"budget": {"rounds": 1}, "settings": {"problem.client_test": 0.2}, "methods": methods}, {})
    )
    assert ("problem.client_test: differs between the methods" in caplog.text) == (share != 0.2)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ({"base": "fedua"}, "base=fedua: .*fedau"),
        ({"base": "../included/fedau"}, "base="),
        ({"base": "sites"}, "chosen.yaml"),
        ({"base": "fedau", "methods": {"MIFFA": None}}, "leave out=MIFFA: .*MIFA"),
        ({"base": "fedau", "methods": {"MIFA": 3}}, "must be a mapping"),
    ],
)
def test_a_wrong_base_is_rejected(content: dict, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read_study(content, {})


@pytest.fixture
def clinics() -> pd.DataFrame:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(180, 2))
    rows = pd.DataFrame({"a": x[:, 0], "b": x[:, 1], "ill": np.where(x[:, 0] + rng.normal(size=180) > 0, "yes", "no")})
    Path("clinics").mkdir()
    for at in range(3):
        rows[at::3].to_csv(f"clinics/site{at}.csv", index=False)
    rows.assign(Hospital=np.arange(180) % 2).to_csv("all.csv", index=False)
    return rows


@pytest.mark.parametrize(
    ("given", "metric", "wanted"),
    [
        ({}, "auc", {"clients": 3, "cohort": 3, "data.folds": 5}),
        ({"data.path": "all.csv"}, "auc", {"clients": 2, "data.client": "Hospital"}),
        ({"data.label": "a", "problem": "regression"}, "mean_absolute_error", {"problem.scale_targets": True}),
        ({"data.time": "b", "problem.metrics": "brier_score"}, "brier_score", {"data.folds": None}),
        ({"data.hold_out": "site1", "cohort": 1}, "auc", {"clients": 2, "cohort": 1}),
    ],
)
def test_the_data_complete_the_study_of_sites(clinics: pd.DataFrame, given: dict, metric: str, wanted: dict) -> None:
    given = {"data.path": "clinics", "data.label": "ill", **given}
    study, warnings = for_the_data(read_study(read_settings(SITES), given), given, trust=False)
    assert (study.metric, {key: study.settings.get(key) for key in wanted}) == (metric, wanted)
    assert bool(warnings) == ("data.folds" not in study.settings)


def test_correlated_columns_get_a_rate_that_converges(clinics: pd.DataFrame) -> None:
    clinics.assign(site=np.arange(180) % 2, **{f"a{at}": clinics["a"] for at in range(30)}).to_csv("w.csv", index=False)
    given = {"data.path": "w.csv", "data.label": "b", "problem": "regression"}
    rate = for_the_data(read_study(read_settings(SITES), given), given, trust=False)[0].settings["local.lr"]
    assert 0.25 < rate * 2 * 31 < 2  # the curvature of 31 equal columns; gradient descent diverges above 2
    pd.read_csv("w.csv").assign(b=range(180)).to_csv("w.csv", index=False)
    given = {"data.path": "w.csv", "data.duration": "b", "data.event": "ill"}
    study = for_the_data(read_study(read_settings(SITES), given), given, trust=False)[0]
    assert study.metric == "c_index"
    assert 0.25 < study.settings["local.lr"] * 31 < 1.5


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("", "needs your data"),
        ("data.path=clinics data.label=il", "there is no column il"),
        ("data.path=clinics/site0.csv data.label=ill", "has one site"),
    ],
)
def test_wrong_data_get_one_line(clinics: pd.DataFrame, words: str, message: str, capsys) -> None:
    assert main(["compare", "sites", *words.split()]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not Path("runs").exists()


def test_the_study_of_sites_tunes_each_fold_and_tests_each_row(clinics: pd.DataFrame, capsys, caplog) -> None:
    clinics[::3].assign(b=0).to_csv("clinics/site0.csv", index=False)
    result = fedsim.compare("sites", "data.path=clinics", "data.label=ill", "data.folds=2")
    check_quiet("sites", capsys.readouterr().err, caplog)
    for label, runs in result.groups.items():
        for fold, run in enumerate(runs):
            choice = result.choices[f"{label}, fold {fold}"]
            tuned = [each for candidate in choice.candidates for each in candidate.runs]
            assert {each.manifest["data_sha256"] for each in tuned} == {run.manifest["data_sha256"]}
            best = min(tuned, key=lambda each: each.column("personal_val_loss")[-1])
            assert run.setting("local.weight_decay") == best.setting("local.weight_decay")
    assert result.report.sites.frame["test_rows"].tolist() == [60] * 9
    assert Path("runs/sites/report.md").read_text().startswith(result.report.verdict[0])
    assert "column b is constant (0) at site0" in Path("runs/sites/report.md").read_text()
    assert fedsim.compare("runs/sites/chosen.yaml", out="runs/sites").report.verdict == result.report.verdict
    of_sweep = make_report("runs/sites/tuning", metric="auc", warn=lambda _: None)
    assert [len(runs) for runs in of_sweep.comparison.groups.values()] == [2] * 9


def test_a_study_prints_a_finding_of_the_data_check_once(clinics: pd.DataFrame, capsys, caplog) -> None:
    clinics[::3].assign(b=0).to_csv("clinics/site0.csv", index=False)
    data = {"data": "table", "data.path": "clinics", "data.label": "ill", "data.client": "file", "partition": "natural"}
    settings = {**data, "clients": 3, "cohort": 3, "model": "logistic"}
    shown_texts().clear()
    result = fedsim.compare({"settings": settings, "budget": {"rounds": 1}, "seeds": [0], "methods": {"A": {}}}, jobs=1)
    assert (capsys.readouterr().err + caplog.text).count("column b is constant") == 1
    assert any("column b is constant" in line for line in result.report.warnings)


def test_a_study_may_tune_with_a_final_seed_of_its_base() -> None:
    first, *others = read_study({"base": "scaffold_m"}, {}).seeds
    content = {
        "base": "scaffold_m",
        "tuning": {"seeds": [first]},
        "methods": {"FedAvg": {"grid": {"local.lr": [1, 2]}}},
    }
    assert read_study(content, {}).seeds == others


def test_a_method_that_ignores_a_shared_setting_is_noted_without_a_warning() -> None:
    methods = {"FedAvg": {}, "FedCompass": {"strategy": "fedcompass"}}
    content = {"settings": {"problem": "quadratic", "local.steps": 5}, "budget": {"rounds": 1}, "methods": methods}
    plan = Plan(read_study(content, {}), [], True, False)
    assert (plan.printed, plan.notes) == ([], ["FedCompass ignores local.steps; it chooses its steps itself."])


def splits_of(settings: dict, **methods: dict) -> dict:
    return brought_splits(read_study({"budget": {"rounds": 1}, "settings": settings, "methods": methods}, {}))


def test_all_methods_get_the_share_that_one_brings_for_the_server(caplog) -> None:
    key, feddf = "problem.server_examples", {"strategy": "feddf"}
    assert splits_of({}, D=feddf, A={"strategy": "fedavg"}, Own={"strategy": "unknown"}) == {key: 0.1}
    assert splits_of(feddf, D={}) == {key: 0.1}
    assert splits_of({key: 0.3}, D=feddf, A={key: 0.3}) == splits_of({}, A={key: "public.npz"}, B={}) == {}
    assert splits_of({}, A={"problem.client_test": 0}, B={}) == {}
    assert not caplog.text
    for own in ({key: 0.3}, {"grid": {key: [0.1, 0.3]}}):
        with pytest.raises(ConfigError, match=rf"^{key}=0\.3: only some methods"):
            splits_of({}, D=feddf, A=own)
    splits_of({}, A={"grid": {"problem.client_validation": [0.1, 0.2]}})
    assert "problem.client_validation: differs" in caplog.text
