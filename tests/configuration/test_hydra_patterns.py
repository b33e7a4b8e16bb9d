"""The forms that Hydra's manual teaches give the configuration of the command that they spell out."""

from __future__ import annotations

from pathlib import Path

import pytest
from hydra.types import RunMode

from fedsim import ConfigError
from fedsim.cli.main import main
from fedsim.configuration.command_line import compose_command
from fedsim.configuration.compose import compose
from fedsim.configuration.hydra_versions import plugin_choice
from fedsim.runs import load
from fedsim.sweeps.checking.grids import overrides_of_runs

GLOBAL = "# @package _global_\n"
FILES = {
    "conf/experiment/tiny.yaml": f"{GLOBAL}clients: 4\n",
    "conf/experiment/including.yaml": f"{GLOBAL}defaults:\n  - /common\n  - /debug: short\n",
    "conf/experiment/rates.yaml": f"{GLOBAL}hydra: {{sweeper: {{params: {{local.lr: '0.01,0.2'}}}}}}\n",
    "conf/experiment/steps.yaml": f"{GLOBAL}hydra: {{sweeper: {{params: {{local.steps: '1,2'}}}}}}\n",
    "conf/experiment/serial.yaml": f"{GLOBAL}defaults:\n  - override /hydra/launcher: basic\n",
    "conf/experiment/elsewhere.yaml": f"{GLOBAL}defaults:\n  - override /hydra/launcher: not_installed\nseed: 3\n",
    "conf/common.yaml": f"{GLOBAL}clients: 11\n",
    "conf/debug/short.yaml": f"{GLOBAL}rounds: 2\n",
    "conf/debug/long.yaml": f"{GLOBAL}rounds: 3\n",
    "conf/strategy/small.yaml": "defaults: [fedbuff]\nbuffer_size: 3\n",
    "conf/strategy/smaller.yaml": "defaults: [small, _self_]\nbuffer_size: 2\n",
    "conf/strategy/adaptive.yaml": "defaults: [fedadam]\n",
    "conf/strategy/components.yaml": "defaults: [fedpg]\n",
    "conf/strategy/misspelt.yaml": "defaults: [fedbuf]\n",
    "conf/strategy/circle.yaml": "defaults: [circle]\n",
    "conf/local/rate.yaml": "lr: 0.3\n",
    "conf/local/mixed.yaml": "defaults: [sgd, rate]\n",
    "conf/hydra/launcher/two.yaml": "defaults: [fedsim]\nprocesses: 2\n",
    "beside.yaml": "defaults: [fedbuff]\nbuffer_size: 4\n",
}


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write(FILES)


def values(command: str) -> dict:
    return compose_command(command.split(), "add -m")[0]


@pytest.mark.parametrize(
    ("form", "spelled_out"),
    [
        ("+experiment=tiny", "clients=4"),
        ("++strategy=fedbuff", "strategy=fedbuff"),
        ("strategy=smaller", "strategy=fedbuff strategy.buffer_size=2"),
        ("strategy=beside", "strategy=fedbuff strategy.buffer_size=4"),
        ("strategy=adaptive", "strategy=fedadam"),
        ("strategy=components", "strategy=fedpg"),
        ("local=mixed", "local.lr=0.3"),
        ("+debug=short", "rounds=2"),
        ("experiment=including debug=long", "clients=11 rounds=3"),
        ("experiment=conf/debug/../common.yaml", "clients=11"),
        ("experiment=elsewhere", "seed=3"),
        ("out=runs/${hydra:runtime.choices.server}", "out=runs/plain"),
    ],
)
def test_a_form_equals_its_command(form: str, spelled_out: str) -> None:
    assert values(form) == values(spelled_out)


@pytest.mark.parametrize(("name", "message"), [("misspelt", "did you mean 'fedbuff'"), ("circle", "includes itself")])
def test_a_wrong_base_is_named(name: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        values(f"strategy={name}")


def test_no_file_takes_the_place_of_one_of_fedsim_or_hydra() -> None:
    usual = values("strategy=fedasync clients=5 +debug=short")
    names = "config", "plugins", "hydra/config", "hydra/launcher/fedsim", "hydra/output/default", "clients/5"
    write({f"conf/{name}.yaml": f"{GLOBAL}seed: 9\n" for name in names})
    assert values("strategy=fedasync clients=5 +debug=short") == usual


def test_one_run_warns_of_a_grid(capsys: pytest.CaptureFixture[str]) -> None:
    values("experiment=rates")
    assert "hydra.sweeper.params: has no effect in one run; for a sweep add -m" in capsys.readouterr().err


@pytest.mark.parametrize(("word", "launcher"), [("experiment=serial", "basic"), ("hydra/launcher=two", "fedsim")])
def test_a_file_chooses_the_launcher(word: str, launcher: str) -> None:
    assert plugin_choice(compose([word], RunMode.MULTIRUN), "launcher") == launcher


def test_the_command_line_takes_precedence_over_the_grid_of_a_swept_file() -> None:
    words = ["experiment=rates,steps", "local.lr=0.5"]
    assert [" ".join(each) for each in overrides_of_runs(compose(words, RunMode.MULTIRUN), words)] == [
        "experiment=rates local.lr=0.5",
        "experiment=steps local.lr=0.5 local.steps=1",
        "experiment=steps local.lr=0.5 local.steps=2",
    ]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("experiment=rates,steps hydra/sweeper=basic", "experiment=rates: has hydra.sweeper.params of its own"),
        ("experiment=serial,tiny", "experiment=serial: has hydra/launcher=basic"),
        ("hydra.job.chdir=true", "must be false"),
        ("hydra.output_subdir=.hydra", "must be null"),
        ("hydra/job_logging=default", "each run writes its own log"),
    ],
)
def test_what_a_sweep_cannot_follow_is_rejected(words: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "-m", *words.split(), "out=sweep"]) == 2
    assert message in capsys.readouterr().err
    assert not Path("sweep").exists()


def test_swept_experiments_run_their_own_grids() -> None:
    quick = ["rounds=1", "model=logistic", "clients=4", "cohort=2"]
    assert main(["run", "-m", "+experiment=rates,steps", *quick, "out=sweep"]) == 0
    names = sorted(path.parent.name for path in Path("sweep").glob("*/manifest.json"))
    assert names == ["rates_lr0.01", "rates_lr0.2", "steps_steps1", "steps_steps2"]
    assert '"local.lr","local.steps"' in Path("sweep/index.csv").read_text()
    assert main(["run", "local.steps=2", *quick, "out=single"]) == 0
    assert load("single").manifest["model_sha256"] == load("sweep/steps_steps2").manifest["model_sha256"]
