"""The server's sum of the clients' states stays exact with compressed, late and lost updates."""

from __future__ import annotations

import pytest
import torch
from support import hashes, interrupted
from support.grids import deployed, grid_of, killed

import fedsim
from fedsim.cli.main import main
from fedsim.communication.compression import QSGD, Half, Int8, NaturalCompression, RandomK, Sign, TopK
from fedsim.devices import Faults
from fedsim.devices.compute import UniformCompute
from fedsim.flower.guard import STATE_VARIABLE
from fedsim.flower.node.client_store import ClientStore, _read
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.feddyn import FedDyn
from fedsim.strategies.scaffold import Scaffold
from fedsim.strategies.scaffold_m import ScaffoldMomentum

METHODS = {
    "scaffold": (Scaffold, {}),
    "scaffold_m": (ScaffoldMomentum, {"beta": 0.5}),
    "feddyn": (FedDyn, {"alpha": 1.0}),
    "fedadmm": (FedADMM, {"rho": 1.0}),
}
CODECS = {
    "topk": TopK(0.5),
    "topk both ways": TopK(0.5, direction="both"),
    "randomk": RandomK(0.75),
    "qsgd": QSGD(),
    "sign": Sign(),
    "natural": NaturalCompression(),
    "half": Half(),
    "int8": Int8(),
}


def simulate(name, codec, rounds, dimension=4, **more):
    kind, settings = METHODS[name]
    round = fedsim.Round(over_selection=1.3, stragglers="late")
    strategy = kind(fedsim.LocalSGD(steps=5, lr=0.1), round=round, **settings)
    system = fedsim.System(UniformCompute(), faults=Faults(dropout=0.1))
    stop = fedsim.Stop(rounds=rounds, target=1e-7)
    problem = fedsim.Quadratic(dimension)
    return fedsim.simulate(
        strategy, problem, system, stop=stop, clients=4, cohort=3, eval_every=10, compression=codec, **more
    )


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("name", METHODS)
def test_the_optimum_is_reached_with_dropouts_and_late_updates(name, codec):
    run = simulate(name, CODECS[codec], rounds=400)
    assert {"late", "dropped"} <= set(run.events.outcome)
    assert run.metrics.distance.iloc[-1] <= 1e-7


@pytest.mark.parametrize(("strategy", "feedback"), [("scaffold", "error"), ("fedavg", "none")])
def test_a_run_states_the_feedback_that_it_has_used_and_can_be_repeated(strategy, feedback, tmp_path):
    first, again = tmp_path / "first", tmp_path / "again"
    assert (
        main(["run", f"strategy={strategy}", "compression=qsgd", "problem=quadratic", "rounds=3", f"out={first}"]) == 0
    )
    run = fedsim.load(first)
    assert run.setting("compression.feedback") == run.settings["compression.feedback"] == feedback
    assert main(["run", f"experiment={first}/config.yaml", f"out={again}"]) == 0
    assert fedsim.load(again).manifest["model_sha256"] == run.manifest["model_sha256"]


def test_errors_that_are_larger_than_the_vector_do_not_grow():
    codec = QSGD(bits=2)
    with pytest.raises(fedsim.ConfigError, match="would grow"):
        codec.check_errors_shrink()
    assert simulate("scaffold", codec, rounds=400, dimension=10).metrics.distance.iloc[-1] <= 1e-7


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize("codec", [TopK(feedback="none"), QSGD(bits=8, feedback="difference")], ids=str)
def test_other_feedback_is_rejected(name, codec):
    with pytest.raises(fedsim.ConfigError, match=f"compression.feedback={codec.feedback}: leave it out"):
        simulate(name, codec, rounds=1)


@pytest.mark.parametrize("codec", ["topk", "qsgd"])
@pytest.mark.parametrize("name", METHODS)
def test_a_resumed_run_has_the_same_bits(name, codec, tmp_path):
    def run(**more):
        return simulate(name, CODECS[codec], 12, checkpoint=fedsim.CheckpointSchedule(client_gigabytes=0), **more)

    def has_waiting_update(sim):
        return sim.round >= 5 and sim.waiting_clients()

    assert hashes(interrupted(run, tmp_path / "run", has_waiting_update)) == hashes(run())


def at_client(name, state, feedback):
    """Return the client's term in the server's sum, less what it has not sent yet."""
    if name == "feddyn":
        return state["total"] - feedback["delta"]
    if name == "fedadmm":
        return state["model"] + state["dual"] / 0.01 - feedback["delta"]
    return state["control"] - feedback["control_change"]


@pytest.mark.parametrize(("codec", "stragglers"), [("topk", "cancel"), ("qsgd", "late")])
@pytest.mark.parametrize("name", METHODS)
def test_a_deployment_has_the_sum_of_its_nodes_after_lost_updates_and_a_kill(
    name, codec, stragglers, tmp_path, monkeypatch
):
    settings = f"strategy={name}", f"compression={codec}", "local.steps=1", "rounds=8", "cohort=2", "eval_every=0"
    rounds = "round.over_selection=1.5", f"round.stragglers={stragglers}"
    grid, seen = grid_of(tmp_path, *settings, *rounds, "problem.dimension=4", speeds=(0.5, 0.5, 0.75)), []
    monkeypatch.setenv(STATE_VARIABLE, str(tmp_path / "nodes"))
    killed(grid, lambda deployment: deployment.round == 4)
    for node, seconds in zip(grid.nodes.values(), (1.0, 0.25, 0.25), strict=True):
        node.per_step = seconds
    run = deployed(grid, observer=seen.append)
    assert {"late", "cancelled"} & set(run.events.outcome)

    terms = []
    for client, node in seen[-1].pool.nodes.items():
        store = ClientStore(_read(next((tmp_path / "nodes").glob(f"*-{client}.safetensors"))))
        store.resolve(node.accepted, ())
        terms.append(at_client(name, store.current(), store.feedback_vectors()))
    at_server = getattr(seen[-1].strategy, {"feddyn": "total", "fedadmm": "theta"}.get(name, "control"))
    torch.testing.assert_close(at_server, sum(terms) / 3)
