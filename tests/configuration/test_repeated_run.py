"""``experiment=RUN/config.yaml`` repeats a run."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest
import yaml
from support.releases import unpacked
from support.written_runs import write_run

import fedsim
from fedsim import ConfigError
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.choices import extra_choices
from fedsim.configuration.compose import compose_run
from fedsim.configuration.repeated_run import read_experiment
from fedsim.runs.loading import MARKER
from fedsim.strategies.fedavg import FedAvg

AGAIN = "experiment=first/config.yaml"
SMALL = "clients=4 cohort=2 rounds=2 local.steps=2"
CONVEX = f"{SMALL} problem=quadratic"


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("repeated.py").write_text("from fedsim.strategies.fedavg import FedAvg\nclass Ours(FedAvg): ...\n")
    yield
    sys.modules.pop("repeated", None)


def composed(words):
    config, choices = compose_run(words.split(), Path.cwd())
    choices.pop("experiment", None)
    return config, choices


def run(words):
    return Assembly(*composed(words)).run()


def test_a_repetition_has_the_same_bits_and_name_and_spares_the_original():
    first = run(f"{SMALL} strategy=fedsam model=logistic partition=iid out=first overwrite=true")
    second = run(AGAIN)
    assert second.path.parent.name == "runs"
    assert not second.config["overwrite"]
    for key in ("model_sha256", "config_sha256", "choices", "strategy"):
        assert second.manifest[key] == first.manifest[key]


@pytest.mark.parametrize(
    ("original", "changes"),
    [
        ("strategy=fedadam schedule=cosine group=Mine checkpoint.keep_final=true", "strategy=fedprox rounds=7"),
        ("strategy=fedprox local.prox=0.0", "seed=3"),
    ],
)
def test_overrides_act_as_on_the_original_command(original, changes):
    run(f"{CONVEX} {original} out=first")
    assert composed(f"{AGAIN} {changes}") == composed(f"{CONVEX} {original} {changes}")


def test_a_repetition_keeps_a_default_that_differs_from_its_preset():
    """FedProx has 0.01, and the local rule's own default is 0."""
    config, choices = composed("strategy=fedprox local.prox=0.0")
    folder = write_run(Path("first"), manifest={"choices": choices}, **config)
    (folder / MARKER).touch()
    assert read_experiment(folder / "config.yaml")["local"] == {"prox": 0.0}


def test_a_class_without_a_yaml_file_keeps_its_name():
    with extra_choices({("strategy", "Ours"): "repeated.Ours"}):
        run(f"{CONVEX} strategy=Ours out=first")
        expected = composed(f"{CONVEX} strategy=Ours")
    assert composed(AGAIN) == expected
    assert composed(f"{AGAIN} strategy=fedavg") == composed(CONVEX)


def test_a_copy_keeps_its_folder_and_names_its_classes():
    words = f"{SMALL} strategy=scaffold model=logistic partition=iid out=first"
    run(words)
    shutil.copy("first/config.yaml", "copy.yaml")
    assert composed("experiment=copy.yaml") == composed(words)


@pytest.mark.parametrize(
    ("release", "name"),
    [("1f05eae", "dfedsam"), ("0.1.0", "scaffold"), ("0.13.0", "anarchic"), ("0.14.0", "fedadam")],
)
def test_a_copy_from_an_earlier_release_has_the_settings_of_its_run(release, name):
    stored = unpacked(release) / "complete" / name / "config.yaml"
    shutil.copy(stored, "copy.yaml")
    assert composed("experiment=copy.yaml out=again")[0] == composed(f"experiment={stored} out=again")[0]


def test_an_edited_copy_from_an_earlier_release_keeps_its_edits():
    settings = yaml.safe_load((unpacked("0.13.0") / "complete/scaffold/config.yaml").read_text())
    Path("copy.yaml").write_text(yaml.safe_dump(settings | {"strategy": "fedbuff", "rounds": 7}))
    config, choices = composed("experiment=copy.yaml")
    assert (choices["strategy"], config["rounds"]) == ("fedbuff", 7)


def test_the_class_of_another_strategy_is_not_labelled_fedavg():
    made = run(f"{CONVEX} strategy._target_=fedsim.strategies.scaffold.Scaffold out=runs/first")
    assert [made.settings["strategy"], *fedsim.load("runs").table.label] == ["scaffold"] * 2


def test_a_run_of_python_objects_is_rejected():
    fedsim.simulate(FedAvg(), stop=fedsim.Stop(rounds=1), clients=2, cohort=2, out="first")
    with pytest.raises(ConfigError, match="built from Python objects"):
        composed(AGAIN)


def test_an_edited_file_applies_like_any_experiment_but_spares_the_original():
    first = run(f"{CONVEX} pool.kernel=torch out=first overwrite=true")
    for strategy, name in ({"_target_": "repeated.Ours"}, "Ours"), ("fedbuff", "FedBuff"):
        Path("first/config.yaml").write_text(yaml.safe_dump(first.config | {"strategy": strategy, "seed": "${rounds}"}))
        config, _ = composed(AGAIN)
        assert config["strategy"]["_target_"].endswith(name)
        assert (config["seed"], config["pool"]["kernel"]) == (2, "torch")
        assert (config["out"], config["overwrite"]) == (None, False)


def test_an_untrusted_study_imports_no_code_that_a_run_names():
    first = run(f"{CONVEX} out=first")
    Path("first/config.yaml").write_text(yaml.safe_dump(first.config | {"strategy": {"_target_": "repeated.Ours"}}))
    for method in "experiment: first/config.yaml", "strategy: a-of-class-repeated.Ours":
        Path("study.yaml").write_text(f"budget: {{rounds: 1}}\nmethods:\n  A:\n    {method}\n")
        with pytest.raises(ConfigError, match=r"--trust|repeated\.Ours"):
            fedsim.compare("study.yaml")
    assert "repeated" not in sys.modules
