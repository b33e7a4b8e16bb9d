"""Usual names and forms are rejected with a hint, and what the hint names works."""

import re
import shlex
from pathlib import Path

import pytest

import fedsim
from fedsim.cli.main import FIGURE_NAMES, main
from fedsim.configuration.compose import Composer
from fedsim.core.messages.usual_names import USUAL_KEYS, USUAL_METHODS
from fedsim.report.writing.figures import FIGURES
from fedsim.strategies.fedavg import FedAvg


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def rejection(words: str, capsys: pytest.CaptureFixture[str]) -> str:
    assert main(shlex.split(words)) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert len(line) < 200
    return line


HINTS = {
    "strategy=silo": "mean strategy=afa_cs",
    "strategy=MultiKrum": "mean aggregator=multi_krum?",
    "strategy=compass": "mean 'fedcompass'?",
    "strategy=QFedAvg": "does not have this method",
    "strategy=fedgkt": "name, `fedsim list strategy` lists all",
    "data=fmnist": "mean data=fashion_mnist?",
    "data=tiny_imagenet": "mean data=image_folder data.path=FOLDER?",
    "data=CINIC-10": "mean data=image_folder data.path=FOLDER?",
    "data=celeba": "mean data=leaf data.path=FOLDER data.images=IMAGES",
    "data=sent140": "data.item=4 data.length=140 partition=natural (with your own model",
    "model=resnet50": "does not have this model",
    "model=vgg16_bn": "does not have this model",
    "model=ResNet-18": "mean 'resnet18'?",
    "fedavg": "mean strategy=fedavg?",
    "strategy=fedprox strategy.proximal_mu=1": "mean local.prox?",
    "+strategy.proximal_mu=1": "mean local.prox?",
    "strategy=moon mu=1": "mean strategy.mu or local.prox?",
    "min_fit_clients=5": "mean cohort (the number of clients per round)?",
    "num-server-rounds=3": "mean rounds?",
    "server_learning_rate=1": "mean strategy.server_lr?",
    "strategy=fedadam server_learning_rate=1": "mean server.lr?",
    "strategy=fedadam strategy.beta_1=0.5": "mean server.beta1?",
    "server_momentum=0.9": "server.momentum (needs server=momentum",
    "strategy=flower num_rounds=3": "write strategy.run_config.num_rounds=3",
    "-m strategy=fedavg,fedbuff local_epochs=1,2": "mean local.epochs?",
    "model_depth=3": "`fedsim list model`",
    "--lr 0.1": "use local.lr;",
}


@pytest.mark.parametrize("words", HINTS)
def test_a_usual_name_leads_to_ours(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert HINTS[words] in rejection(f"run {words}", capsys)


def test_only_the_fraction_of_a_strategy_is_the_cohort(capsys: pytest.CaptureFixture[str]) -> None:
    assert "cohort" in rejection("run strategy.fraction=0.1", capsys)
    assert "cohort" not in rejection("run attack.fraction=0.1", capsys)


def test_every_key_of_the_table_exists() -> None:
    config = Composer()(["server=adam", "aggregator=krum", "privacy=gaussian", "schedule=step", "data=table"])
    for key in USUAL_KEYS:
        group, _, name = key.rpartition(".")
        assert name in list(config[group] if group else config), key


@pytest.mark.parametrize("words", [each for meant in USUAL_METHODS.values() for each in meant])
def test_every_method_of_the_table_runs(words: str) -> None:
    model = ["model.batch_norm=true"] if "norms" in words else []
    assert main(["run", "rounds=1", "clients=10", "local.steps=1", *model, *words.split()]) == 0


def test_a_study_gets_the_hints(capsys: pytest.CaptureFixture[str]) -> None:
    Path("study.yaml").write_text("budget: {rounds: 1}\nmethods: {A: {strategy: fedprox, grid: {proximal_mu: [0, 1]}}}")
    assert rejection("compare study.yaml", capsys).endswith("did you mean local.prox?")


FORMS = {
    "status": "`fedsim list DIR`",
    "list runs/new": "no such directory",
    "run -m dry_run=true": "--dry-run",
    "report 'my study' --format html": "write --html",
    "reprot": "`fedsim report`",
    "rounds=3": "`fedsim run rounds=3`",
    "plot 'my study'": "`fedsim plot time 'my study'`",
    "plot 'my study' bytes": "`fedsim plot bytes 'my study'`",
    "plot loss 'my study'": "`fedsim plot time DIR --metric loss`",
    "resume 'my study'": "`fedsim compare ... --out 'my study'`",
    "compare 'my study'": "`fedsim compare ... --out 'my study'`",
    "resume study.yaml": "`fedsim compare study.yaml`",
    "run study.yaml": "`fedsim compare study.yaml`",
    "compare fedavg fedbuff": "`fedsim run -m strategy=fedavg,fedbuff`",
}


@pytest.mark.parametrize("words", FORMS)
def test_a_wrong_form_leads_to_the_right_one(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("my study/tuning").mkdir(parents=True)
    Path("my study/.fedsim-plan.json").touch()
    Path("study.yaml").touch()
    assert FORMS[words] in rejection(words, capsys)


def test_a_folder_may_have_the_name_of_a_figure(capsys: pytest.CaptureFixture[str]) -> None:
    assert set(FIGURE_NAMES) == {*fedsim.plots.FIGURES, *FIGURES}
    Path("time").mkdir()
    assert "name a figure" not in rejection("plot time time", capsys)


CALLS = {
    "fedsim.sweep(strategy='fedavg', rounds=2)": lambda: fedsim.simulate("fedavg", rounds=2),
    "fedsim.sweep(strategy='fedprox')": lambda: fedsim.simulate("fedprox"),
    "write FedAvg()": lambda: fedsim.simulate(FedAvg),
    "stop=fedsim.Stop(rounds=2)": lambda: fedsim.simulate(FedAvg(), rounds=2),
    "did you mean clients": lambda: fedsim.simulate(FedAvg(), num_supernodes=2),
    "local=fedsim.LocalSGD(prox=...)": lambda: FedAvg(proximal_mu=1),
    "pass cohort": lambda: FedAvg(fraction_fit=0.1),
    "did you mean server_lr?": lambda: FedAvg(server_learning_rate=1),
}


@pytest.mark.parametrize("hint", CALLS)
def test_a_wrong_call_leads_to_the_right_one(hint: str) -> None:
    with pytest.raises((TypeError, fedsim.ConfigError), match=re.escape(hint)):
        CALLS[hint]()


def test_an_interrupted_run_without_a_folder_names_out() -> None:
    def interrupt(sim: object) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt, match=r"out=.*would have saved it"):
        fedsim.simulate(FedAvg(), observer=interrupt)
    with pytest.raises(KeyboardInterrupt, match=r"^$"):
        fedsim.simulate(FedAvg(), observer=interrupt, out="run")
