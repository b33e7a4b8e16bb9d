"""Each of several architectures behaves as it does in a run of its own."""

from __future__ import annotations

import json
from functools import partial

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file
from support import hashes, interrupted
from support.local_steps import Sizes
from support.small_federation import CLIENTS, DATA, THREE, Normed, arrays, deep, problem, simulate, small

import fedsim
from fedsim import CheckpointSchedule, LocalSGD
from fedsim.cli.main import main
from fedsim.data.partitions import Natural
from fedsim.devices import Energy
from fedsim.devices.compute import ConstantCompute
from fedsim.devices.device_classes import DeviceCompute
from fedsim.devices.network import LognormalNetwork
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.problems.models import Architectures
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.feddf import FedDF
from fedsim.strategies.fedproto import FedProto
from fedsim.strategies.heterofl import HeteroFL
from fedsim.strategies.local import Local

METHODS = {"feddf": partial(FedDF, steps=3), "fedproto": FedProto, "local": Local}


def applied(run):
    return run.events[run.events.outcome == "applied"].sort_values("task", ignore_index=True)


@pytest.mark.parametrize(
    ("number", "settings", "more"),
    [
        (0, {}, {}),
        (2, {}, {"compression": fedsim.TopK()}),
        (2, {"private": "head"}, {}),
        (1, {}, {"privacy": fedsim.ExampleNoise()}),
    ],
)
def test_one_architecture_for_all_is_a_run_with_this_model(number, settings, more):
    def run(strategy, model):
        system = fedsim.System(DeviceCompute(), costs=Energy(train_watts=5))
        return simulate(strategy, problem(model, **settings), system=system, **more)

    models = THREE[:2] if "privacy" in more else THREE
    several, alone = run(FedDF(steps=0), Architectures(models, [number])), run(FedDF(steps=0), models[number])
    torch.testing.assert_close({name: several.model[f"{number}.{name}"] for name in alone.model}, alone.model)
    columns = ["down_bytes", "up_bytes", "train_seconds"]
    pd.testing.assert_frame_equal(applied(several)[columns], applied(alone)[columns], rtol=1e-6)
    columns = ["accuracy", "val_loss", "personal_accuracy", "joules"]
    pd.testing.assert_frame_equal(several.metrics[columns], alone.metrics[columns], rtol=1e-5)


def test_faster_devices_get_larger_models_and_pay_for_their_own():
    run = simulate(FedDF(LocalSGD(steps=3), steps=0), problem(THREE), 1)
    clients = run.clients.sort_values("seconds_per_step")
    assert list(clients.architecture) == [1, 1, 2, 2, 0, 0]
    # Multiplications of a forward pass, and twice as many backwards, except for the gradient of the inputs.
    work = np.array([3 * (40 + 20) - 40, 3 * (128 + 80 + 20) - 128, 3 * (72 + 45 + 20) - 72]) / 556
    events = applied(run).join(run.clients[["architecture", "seconds_per_step"]], on="client")
    np.testing.assert_allclose(events.train_seconds, 3 * events.seconds_per_step * work[events.architecture], 1e-6)
    sizes = [sum(each.nbytes for each in make().state_dict().values() if each.is_floating_point()) for make in THREE]
    assert list(events.up_bytes) == list(events.down_bytes) == [sizes[each] for each in events.architecture]


@pytest.mark.parametrize("name", METHODS)
def test_metrics_are_given_for_each_architecture_and_as_means_over_clients(name):
    run = simulate(METHODS[name](), problem(Architectures(THREE, [0, 0, 0, 1, 2, 2]), server_examples=0.1))
    last = run.metrics.iloc[-1]
    own = run.clients.groupby("architecture").personal_accuracy.mean()
    assert [last[f"architecture{each}_personal_accuracy"] for each in range(3)] == pytest.approx(list(own))
    each = [last[f"architecture{number}_accuracy"] for number in range(3)]
    judged = run.clients[run.clients.test_samples > 0] if name == "fedproto" else run.clients
    assert last.accuracy == pytest.approx(np.average(each, weights=np.bincount(judged.architecture)))


@pytest.mark.parametrize("name", ["feddf", "local"])
def test_clients_without_examples_are_in_no_mean(name):
    models = Architectures([small, deep], [0, 0, 1, 1, 1, 1])
    run = simulate(
        METHODS[name](), fedsim.Classification(DATA, models, Sizes(65, 65, 65, 0, 0, 0), server_examples=0.1)
    )
    assert list(run.clients.samples > 0) == [True] * 3 + [False] * 3
    last = run.metrics.iloc[-1]
    assert last.loss == pytest.approx((2 * last.architecture0_loss + last.architecture1_loss) / 3)
    if name == "local":  # one client has trained the second architecture
        x, y = DATA.test_x, DATA.test_y
        (module := deep()).load_state_dict({key[2:]: each for key, each in run.model.items() if key[0] == "1"})
        assert last.architecture1_loss == pytest.approx(torch.nn.functional.cross_entropy(module(x), y).item())


@pytest.mark.parametrize("slow", ["down", "up"])
def test_of_equal_processors_those_with_faster_links_get_larger_models(slow):
    network = LognormalNetwork(**{slow: 1e-3})
    run = simulate(Local(), problem(THREE), 1, system=fedsim.System(ConstantCompute(), network))
    assert list(run.clients.sort_values(f"{slow}_bytes_per_second").architecture) == [0, 0, 2, 2, 1, 1]


def test_too_many_architectures_are_rejected():
    with pytest.raises(fedsim.ConfigError, match=r"models: has 1,000 entries, and must have at most 256"):
        problem([small] * 1000)


def test_all_methods_have_the_same_clients():
    runs = [simulate(make(), problem(THREE, server_examples=0.2), 1) for make in METHODS.values()]
    runs.append(simulate(HeteroFL(), problem(deep, server_examples=0.2), 1))
    tables = [run.clients.filter(regex="samples|^class_") for run in runs]
    assert all(each.equals(tables[0]) for each in tables)
    assert len({tuple(run.clients.architecture) for run in runs[:3]}) == 1


@pytest.mark.parametrize("make", [FedAvg, FedBuff, HeteroFL])
def test_strategies_with_one_model_reject_a_list(make):
    with pytest.raises(fedsim.ConfigError, match=f"^model=architectures: {make.__name__} needs one model"):
        simulate(make(), problem(THREE))


def test_a_model_that_does_not_fit_is_named():
    with pytest.raises(fedsim.ConfigError, match=r"^model\.models\.1: "):
        simulate(Local(), problem([small, lambda: torch.nn.Linear(3, 4)]))


@pytest.mark.parametrize("name", METHODS)
def test_a_resume_and_threads_change_no_bit(name, tmp_path):
    def run(**more):
        system = fedsim.System(DeviceCompute(server_gflops=0.001))
        return simulate(METHODS[name](), problem(THREE, server_examples=0.2), 4, system=system, **more)

    resumed = interrupted(run, tmp_path, lambda sim: sim.round == 2)
    assert hashes(resumed) == hashes(run(pool=InlinePool(group=1))) == hashes(run(pool=InlinePool(threads=2)))


@pytest.mark.parametrize("name", ["feddf", "fedproto"])
def test_ray_changes_no_bit(name):
    runs = [
        simulate(METHODS[name](), problem(THREE, server_examples=0.2), pool=pool)
        for pool in (InlinePool(), RayPool(workers=1))
    ]
    assert hashes(runs[0]) == hashes(runs[1])


@pytest.mark.parametrize("name", METHODS)
def test_each_model_is_saved_and_predicts(name, tmp_path):
    checkpoint = CheckpointSchedule(own_models=name != "feddf")
    run = simulate(METHODS[name](), problem(THREE, server_examples=0.1), out=tmp_path, checkpoint=checkpoint)
    x = arrays(7, 5)[0]
    for client, number in enumerate(run.clients.architecture):
        file, choice = (f"own_models/{client}", {"client": client})
        if name == "feddf":
            file, choice = f"architectures/{number}", {"architecture": number}
        module = THREE[number]().eval()
        module.load_state_dict(load_file(tmp_path / f"{file}.safetensors"))
        got = run.predict(x, **choice).filter(like="probability")
        np.testing.assert_allclose(got, module(x).softmax(-1).detach(), atol=1e-6)
    with pytest.raises(fedsim.ConfigError, match=r"choose one by --(architecture|client)"):
        run.predict(x)


def test_each_site_is_judged_by_its_own_architecture():
    (x, y), sites = arrays(300), np.arange(300) // 50
    data = fedsim.Dataset.from_arrays(x, y, clients=sites)
    made = fedsim.Classification(data, Architectures([small, Normed], [1]), Natural())
    alone = fedsim.Classification(data, Normed, Natural())
    tables = [simulate(FedDF(steps=0), each).sites[["loss", "accuracy"]] for each in (made, alone)]
    assert len(tables[0]) == CLIENTS
    pd.testing.assert_frame_equal(*tables, rtol=1e-5)


def test_a_list_on_the_command_line(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "conf/model").mkdir(parents=True)
    (tmp_path / "conf/model/own.yaml").write_text("_target_: torch.nn.Linear\nin_features: 30\nout_features: 2\n")
    words = ["run", "strategy=feddf", "strategy.steps=2", "data=breast_cancer", "clients=4", "rounds=1"]
    words += ["model=architectures", "model.models=[logistic,{model:mlp,hidden:3},own]", "out=run"]
    assert main(words) == main([*words, "overwrite=true"]) == 0
    assert fedsim.load("run").model["1.1.weight"].shape == (3, 30)
    np.save("x.npy", np.zeros((2, 30)))
    assert main(["predict", "run", "x.npy", "--architecture", "2"]) == 0
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")  # the signature of the run only holds in its folder
    assert main(["predict", "../run", "../x.npy", "--architecture", "1"]) == 0
    assert main(["predict", "../run", "../x.npy", "--architecture", "2"]) == 2
    assert "--trust" in capsys.readouterr().err
    assert main(["run", "model=[mlp,lenet]"]) == main(["run", "model=architectures", "model.models=[mpl]"]) == 2
    first, second = capsys.readouterr().err.splitlines()
    assert "model=architectures model.models=[mlp,lenet]" in first
    assert "mpl is an unknown name" in second


def test_a_study_sets_the_same_examples_aside_for_all_methods(tmp_path, capsys):
    settings = {"data": "breast_cancer", "model.hidden": 4, "clients": 4, "partition": "iid"}
    methods = {
        "A": {"strategy": "fedavg"},
        "D": {"strategy": "feddf", "strategy.steps": 1},
        "P": {"strategy": "fedproto"},
    }
    study = {"settings": settings, "budget": {"rounds": 1}, "seeds": [0]}
    groups = fedsim.compare({**study, "methods": methods}, out=tmp_path / "a", jobs=1).groups
    assert "personal_accuracy is compared" in capsys.readouterr().err
    tables = [runs[0].clients.filter(regex="samples|^class_") for runs in groups.values()]
    assert [each.equals(tables[0]) for each in tables] == [True] * 3
    methods["D"]["problem.server_examples"] = 0.3
    with pytest.raises(fedsim.ConfigError, match="only some methods set this share aside"):
        fedsim.compare({**study, "methods": methods}, out=tmp_path / "b", jobs=1)


def test_a_list_in_an_untrusted_study_imports_nothing(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "conf/model").mkdir(parents=True)
    (tmp_path / "conf/model/theirs.yaml").write_text("_target_: their_models.Net\n")
    (tmp_path / "their_models.py").write_text("open('imported', 'w').close()\nclass Net: ...")
    method = {"strategy": "feddf", "model": "architectures", "model.models": ["mlp", "theirs"]}
    (tmp_path / "study.yaml").write_text(json.dumps({"budget": {"rounds": 1}, "methods": {"D": method}}))
    with pytest.raises(fedsim.ConfigError, match="--trust"):
        fedsim.compare("study.yaml", out="runs")
    assert not (tmp_path / "imported").exists()
