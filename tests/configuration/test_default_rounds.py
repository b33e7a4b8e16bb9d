"""The default of 100 rounds holds only where nothing else ends a run, or where a length is needed."""

import pytest
from support.flower_apps import answering, starting

import fedsim
from fedsim.cli.deploy_source import settings_of
from fedsim.cli.main import main
from fedsim.communication.privacy import GaussianNoise
from fedsim.configuration.command_line import compose_command
from fedsim.devices.compute import ConstantCompute
from fedsim.devices.network import NoNetwork
from fedsim.flower.simulated import App, FlowerApp
from fedsim.strategies.fedavg import FedAvg

SMALL = ["run", "problem=quadratic", "clients=4", "cohort=2", "local.steps=1"]


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("words", "rounds"),
    [
        ("", 100),
        ("target=0.8 patience=3", 100),
        ("time_limit=300", None),
        ("updates=5000", None),
        ("bytes=1000", None),
        ("joules=5 costs=energy", None),
        ("time_limit=300 rounds=7", 7),
        ("time_limit=300 schedule=cosine", 100),
        ("time_limit=300 schedule=cosine schedule.rounds=50", None),
        ("time_limit=300 strategy=single_merge", 100),
        ("time_limit=300 strategy=centralized", 100),
        ("time_limit=300 strategy=local", 100),
        ("time_limit=300 privacy=gaussian", None),
        ("updates=300 privacy=gaussian privacy.epsilon=1", 100),
        ("time_limit=300 privacy=examples privacy.epsilon=1", 100),
        ("time_limit=300 privacy=examples privacy.epsilon=1 privacy.tasks=9", None),
        ("updates=300 privacy=examples privacy.epsilon=1", None),
        ("strategy=flower app=somewhere", None),
        ("experiment=first ~rounds time_limit=300", None),
    ],
)
def test_the_rounds_of_a_simulation(words, rounds):
    assert compose_command(words.split(), "")[0]["rounds"] == rounds


@pytest.mark.parametrize(
    ("words", "rounds"),
    [
        ("", None),
        ("privacy=examples", 100),
        ("privacy=gaussian", 100),
        ("strategy=spiderboost", 100),
        ("privacy=gaussian privacy.budget=8", None),
        ("privacy=gaussian rounds=null", None),
    ],
)
def test_the_rounds_of_a_deployment_with_a_time_limit(words, rounds):
    assert compose_command(["time_limit=300", *words.split()], "", is_deployment=True)[0]["rounds"] == rounds


def test_a_stored_run_without_rounds_gets_them_if_it_is_deployed_with_privacy():
    assert main([*SMALL, "time_limit=0.5", "out=run"]) == 0
    run = fedsim.load("run")
    deployed = {words: settings_of(run, words.split())[0]["rounds"] for words in ("", "privacy=gaussian")}
    assert deployed == {"": None, "privacy=gaussian": 100}
    assert settings_of(run, ["privacy=gaussian", "rounds=null"])[0]["rounds"] is None


def test_each_run_of_a_sweep_uses_its_whole_budget():
    assert main([*SMALL, "-m", "updates=null,300,400", "out=sweep"]) == 0
    assert sorted(run.summary["updates"] for run in fedsim.load("sweep")) == [200, 300, 400]


def test_a_flower_app_makes_all_its_rounds():
    from flwr.serverapp.strategy import FedAvg as FlowersFedAvg

    server = starting(lambda: FlowersFedAvg(fraction_evaluate=0), rounds=102)
    run = fedsim.simulate(FlowerApp(App(server, answering())), clients=2)
    assert (run.summary["round"], run.summary["stopped"]) == (102, "app")


def private_run(stop, **more):
    strategy = FedAvg(fedsim.LocalSGD(steps=1), weighting="uniform")
    system, privacy = fedsim.System(ConstantCompute(mean=0.125), NoNetwork()), GaussianNoise(epsilon=2)
    return fedsim.simulate(
        strategy, fedsim.Quadratic(), system, stop=stop, privacy=privacy, clients=4, cohort=4, **more
    )


def test_the_noise_for_an_epsilon_suits_the_rounds_that_fit_into_the_time_limit():
    run = private_run(fedsim.Stop(rounds=10**9, time_limit=5))
    assert (run.summary["stopped"], run.summary["round"]) == ("time_limit", 40)
    assert 1.9 < run.metrics["epsilon"].iloc[-1] <= 2


def test_such_a_run_keeps_its_epsilon_with_a_larger_time_limit():
    saved = {"out": "run", "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
    private_run(fedsim.Stop(rounds=1000, time_limit=5), **saved)
    run = private_run(fedsim.Stop(rounds=1000, time_limit=50), resume=True, **saved)
    assert run.summary["stopped"] == "privacy budget"
    assert run.metrics["epsilon"].iloc[-1] <= 2
