"""The study ``cifar10``, briefly and on random images in the format of CIFAR-10."""

from __future__ import annotations

import pickle
import re
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from support import ROOT, manual
from support.quiet import check_quiet

import fedsim
from experiments.cifar10.__main__ import write
from experiments.cifar10.stored import store, stored_groups
from fedsim.studies.definition.file import read_study
from fedsim.studies.planning.plan import Plan


@pytest.fixture(autouse=True)
def stand_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    folder, rng = Path("data/cifar-10-batches-py"), np.random.default_rng(0)
    folder.mkdir(parents=True)
    for name in (*(f"data_batch_{number}" for number in range(1, 6)), "test_batch"):
        batch = {
            b"batch_label": name.encode(),
            b"labels": [*range(10)] * 2,
            b"data": rng.integers(256, size=(20, 3072), dtype=np.uint8),
            b"filenames": [b"%d.png" % number for number in range(20)],
        }
        (folder / name).write_bytes(pickle.dumps(batch, protocol=2))


def test_the_study_allows_all_methods_the_same_clients(capsys, caplog) -> None:
    plan = Plan(read_study({"base": "cifar10"}, {}), [], True, False)
    assert len(plan.methods) == 7
    assert not plan.warnings
    check_quiet("cifar10", capsys.readouterr().err, caplog)


def test_all_methods_train_the_resnet() -> None:
    settings = {"clients": 3, "availability.p": 0.6, "local.steps": 1, "local.batch_size": 2}
    methods = {"FedCompass": {"strategy.min_steps": 1, "strategy.max_steps": 2, "strategy.server_lr": 1}}
    study = {"base": "cifar10", "settings": settings, "methods": methods, "budget": {"rounds": 2}, "seeds": [0]}
    result = fedsim.compare(study, out="study", jobs=1)
    runs = fedsim.load("study")
    assert len(runs) == 7
    assert not result.failed
    for run in runs:
        assert np.isfinite(run.metrics.loss).all()
        assert run.metrics.loss.iloc[-1] != run.metrics.loss.iloc[0]


BRIEF = ["clients=30", "rounds=4", "local.steps=1", "local.batch_size=2"]
OTHERS = dict.fromkeys(("FedAU", "SCAFFOLD-M", "FedADMM", "AFA-CD", "FedCompass"))


def test_the_guide_lets_all_peers_train_and_the_report_follows() -> None:
    (block,) = [each for each in manual.blocks("docs/how-to/cifar10.md") if each.file == "cifar10_peers.yaml"]
    peers = yaml.safe_load(block.text)
    before, after = (
        fedsim.compare(each, *BRIEF, "model=lenet", "seed=0", out="study", jobs=1) for each in ("cifar10", peers)
    )
    assert len(before.report.limitations) == 6
    (new,) = set(after.report.limitations) - set(before.report.limitations)
    assert new.startswith("All peers of DFedSAM-MGS train")
    assert len(after.report.limitations) == 6
    assert after.groups["DFedSAM-MGS, Same rounds"][0].totals["updates"] == 4 * 30
    assert len(list(Path("study/final").glob("*_seed0_*"))) == 8


def test_the_lenet_study_tunes_each_method_around_its_value_in_cifar10(capsys, caplog) -> None:
    waiting = fedsim.compare("cifar10_lenet", "clients=30", dry_run=True).runs
    assert len(waiting) == 7 * 3
    check_quiet("cifar10", capsys.readouterr().err, caplog)
    untuned, tuned = (read_study({"base": name}, {}) for name in ("cifar10", "cifar10_lenet"))
    for before, method in zip(untuned.methods, tuned.methods, strict=True):
        ((key, values),) = method.grid.items()
        assert {**untuned.settings, **before.settings}[key] in values


def test_the_lenet_study_is_a_base_although_it_has_one() -> None:
    study = {"base": "cifar10_lenet", "methods": OTHERS | {"FedProx": {"like": "FedAvg", "local.prox": 0.1}}}
    assert len(fedsim.compare(study, "clients=30", out="study", dry_run=True).runs) == 3 * 3


def test_the_tuned_study_tunes_all_rates_and_gives_equal_work(capsys, caplog) -> None:
    assert len(fedsim.compare("cifar10_tuned", "clients=30", dry_run=True).runs) == 7 * 3
    check_quiet("cifar10", capsys.readouterr().err, caplog)
    study = read_study({"base": "cifar10_tuned"}, {})
    assert {tuple(each.grid) for each in study.methods} == {("local.lr",)}
    (peers,) = [each.settings for each in study.methods if each.label == "DFedSAM-MGS"]
    assert peers["local.steps"] == study.settings["availability.p"] * study.settings["local.steps"]


@pytest.mark.parametrize("is_changed", [False, True])
def test_the_tuned_study_names_the_handicaps_that_its_runs_have(is_changed: bool) -> None:
    admm, peers = {"local.lr": 0.1}, {"local.lr": 0.1}
    if is_changed:
        admm["strategy.server_lr"], peers["local.steps"] = 0.5, 1
    methods = OTHERS | {"FedAvg": None, "FedADMM": admm, "DFedSAM-MGS": peers}
    study = {"base": "cifar10_tuned", "methods": methods, "tuning": None}
    text = " ".join(fedsim.compare(study, *BRIEF, "rounds=1", "seed=0", out="study", jobs=1).report.limitations)
    assert ["only 5 local steps" in text, "server learning rate is not tuned" in text] == [not is_changed] * 2


def test_the_stored_numbers_give_the_verdict_and_the_table_of_the_report() -> None:
    grid = {"grid": {"local.lr": [0.1, 0.2]}}
    methods = OTHERS | {"DFedSAM-MGS": None, "FedAvg": grid, "SCAFFOLD-M": grid}
    study = {"base": "cifar10_tuned", "methods": methods, "tuning": {"by": "late"}}
    result = fedsim.compare(study, *BRIEF, "seed=0,1", out="study", jobs=1)
    Path("README.md").write_text("<!-- final -->\n\n| old |\n\n<!-- end -->\n")
    store(Path("study"), Path())
    shutil.copy(ROOT / "experiments/cifar10/final/fedavg_seed4.csv", "final")  # of another study
    shutil.rmtree("study/tuning")  # as in a study of the chosen values
    store(Path("study"), Path())
    shutil.move("study", "elsewhere")
    write(Path())
    verdict = " ".join(result.reports["Same rounds"].verdict)
    assert verdict.replace(" on the test set", "") in Path("README.md").read_text()  # the files do not name the split
    assert len(Path("tuning.csv").read_text().splitlines()) == 1 + 2 * 2
    assert Path("curves.png").exists()
    for label, estimate in result.reports["Same rounds"].rankings["late"].estimates.items():
        (rate,) = result.chosen[f"{label}, Same rounds"].values()
        assert re.search(rf"\| {label} \({rate}\) \| \**{100 * estimate.value:.1f}\b", Path("README.md").read_text())


@pytest.mark.parametrize("added", [{"strategy": "fedbuff"}, {"like": "FedAvg", "local.prox": 0.1}])
def test_a_folder_of_other_runs_or_of_none_leaves_the_stored_numbers(added) -> None:
    folder = shutil.copytree(ROOT / "experiments/cifar10", Path("copy"))
    before = {path: path.read_bytes() for path in folder.rglob("*.csv")}
    study = {"base": "cifar10", "methods": OTHERS | {"DFedSAM-MGS": None, "Mine": added}}
    fedsim.compare(study, *BRIEF, "model=lenet", "seed=0", out="study", jobs=1)
    for name, reason in (("study", "other runs"), ("typo", "no complete run")):
        with pytest.raises(fedsim.ConfigError, match=reason):
            store(Path(name), folder)
    assert {path: path.read_bytes() for path in folder.rglob("*.csv")} == before


def test_the_pages_show_the_stored_runs_of_all_seeds() -> None:
    folder = shutil.copytree(ROOT / "experiments/cifar10", Path("copy"))
    groups, study = stored_groups(folder), read_study({"base": "cifar10_tuned"}, {})
    assert {label: [run.seed for run in runs] for label, runs in groups.items()} == {
        each.label: list(study.seeds) for each in study.methods
    }
    write(folder)
    page = (folder / "README.md").read_text()
    assert page == (ROOT / "experiments/cifar10/README.md").read_text()
    results = re.findall(r"^\| \S+ \([\d.]+\) \| \**([\d.]+ ± [\d.]+)", page, re.M)
    assert len(results) == len(study.methods)
    guide = (ROOT / "docs/how-to/cifar10.md").read_text()
    assert [each for each in results if each in guide] == []  # a copy there would not be kept up to date


def test_the_stored_runs_have_the_best_rates_of_the_stored_trials() -> None:
    folder = ROOT / "experiments/cifar10"
    trials = pd.read_csv(folder / "tuning.csv")
    best = trials.sort_values("late val_accuracy").groupby("method").lr.last().to_dict()
    study = read_study(yaml.safe_load((folder / "rates.yaml").read_text()), {})
    assert {each.label: each.settings["local.lr"] for each in study.methods if not each.grid} == best
    for label, runs in stored_groups(folder).items():
        assert {run.column("lr")[0] for run in runs} == {best[label]}
