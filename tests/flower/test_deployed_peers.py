"""Decentralized methods on nodes, with the gossip steps at the server."""

from __future__ import annotations

import re
import sys
from types import ModuleType

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file
from support import manual
from support.deployed import difference, simulated
from support.grids import deployed, grid_of, killed, prepare_resume
from support.sites import away, failing, site_table, sites_grid

import fedsim
from fedsim.calibration.devices import calibrate
from fedsim.cli.main import main
from fedsim.core.errors import Interrupted
from fedsim.flower.messages import TRAIN, unpack_tensors

MGS = "strategy=dfedsam_mgs", "topology=line", "local.steps=2", "rounds=3"
DIGITS = "problem=classification data=digits partition=iid model.hidden=[8]"
SPEEDS = 0.5, 1.0, 1.5


@pytest.fixture(autouse=True)
def guide(tmp_path, monkeypatch):
    """Makes the classes of the guide importable from ``peers_guide``."""
    monkeypatch.setenv("FEDSIM_NODE_STATE", str(tmp_path / "states"))
    module = ModuleType("peers_guide")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    for name in "RareGossip", "PushSum", "GradientTracking", "AsyncGossip":
        text = manual.snippet_with(f"class {name}", "docs/how-to/peers.md").text
        exec(re.split(r"\nmethod = |\nfedsim.simulate", text)[0], vars(module))
        (tmp_path / f"{name}.yaml").write_text(f"_target_: peers_guide.{name}")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("support.grids.TESTS", tmp_path)


def own_model(run, peer):
    return load_file(run.path / f"own_models/{peer}.safetensors")


@pytest.mark.parametrize(
    ("absent", "thirds"), [((), [[2, 1, 0], [1, 1, 1], [0, 1, 2]]), ((2,), [[2, 1, 0], [1, 2, 0], [0, 0, 3]])]
)
def test_the_server_mixes_what_the_nodes_send_and_counts_only_that(tmp_path, caplog, absent, thirds):
    grid = grid_of(tmp_path, *MGS, "checkpoint.own_models=true", speeds=SPEEDS, wait_seconds=1.0)
    for peer in absent:
        grid.remove(1000 + peer)
    rounds = [[], [], []]

    def record(asked, reply):
        if asked.metadata.message_type == TRAIN:
            task = asked.content["task"]
            sent = unpack_tensors(asked.content, "start")["start"], unpack_tensors(reply.content, "payload")["model"]
            rounds[task["earlier_tasks"]].append((task["client"], *sent))
        return reply

    grid.tamper = record
    run = deployed(grid)
    models, nbytes = np.tile(rounds[0][0][1], (3, 1)), 0
    for tasks in rounds:
        assert len(tasks) == 3 - len(absent)
        for peer, start, trained in tasks:
            np.testing.assert_allclose(start, models[peer], atol=1e-12)
            models[peer] = trained
            nbytes += trained.nbytes
        models = np.linalg.matrix_power(np.array(thirds) / 3, 4) @ models
    for peer in range(3):
        np.testing.assert_allclose(*own_model(run, peer).values(), models[peer], atol=1e-12)
    np.testing.assert_allclose(*run.model.values(), models.mean(axis=0), atol=1e-12)
    assert run.summary["up_bytes"] == run.summary["down_bytes"] == nbytes
    assert run.links.empty
    assert "the server sees every peer's model" in (run.path / "run.log").read_text()
    assert ("deployment.min_sites=3 waits for all sites" in caplog.text) == bool(absent)


@pytest.mark.parametrize(
    "words",
    [
        *(f"strategy={each} topology=line" for each in ("dfedavg", "dfedavgm", "dfedsam", "dpsgd")),
        "strategy=single_merge",
        "strategy=RareGossip topology=line",
        "strategy=PushSum topology=pull topology.rate=1",
        "strategy=GradientTracking topology=line",
        "strategy=dfedavg topology=line strategy.mix_online_only=true strategy.eval_peers=end",
        "strategy=dfedavg topology=line optimizer=adamw local.keep_optimizer=true schedule=step",
        f"strategy=dfedsam_mgs topology=line {DIGITS} model.batch_norm=true",
        f"strategy=dfedavg topology=line {DIGITS} strategy.own_start=true strategy.keep_variance=true",
        f"strategy=dfedavg topology=line {DIGITS} attack=label_flip attack.clients=[1] problem.client_test=0.2",
        # Large enough to be mixed in place
        "strategy=dfedavg topology=erdos_renyi",
        f"strategy=dfedsam_mgs topology=line {DIGITS} model.hidden=[16000]",
    ],
)
def test_a_deployment_with_a_killed_server_equals_its_simulation(tmp_path, words):
    grid = grid_of(tmp_path, *words.split(), "local.steps=1", "rounds=4", speeds=SPEEDS)
    killed(grid, lambda run: run.round == 3)
    run, expected = deployed(grid), simulated(grid, SPEEDS)
    assert difference(run.model, expected.model) <= 1e-6
    same = expected.metrics.columns.drop(["time", "up_bytes", "down_bytes"])
    pd.testing.assert_frame_equal(run.metrics[same], expected.metrics[same], atol=1e-6)


def test_a_run_that_is_stopped_between_gossip_steps_resumes(tmp_path):
    def stop(run):
        if run.round == 1 and run.strategy.gossip_done == 2:
            raise Interrupted("stopped", 2)

    grid = grid_of(tmp_path, *MGS, speeds=SPEEDS)
    with pytest.raises(Interrupted):
        deployed(grid, observer=stop)
    prepare_resume(grid)
    assert difference(deployed(grid).model, simulated(grid, SPEEDS).model) <= 1e-12


@pytest.mark.parametrize("strategy", ["dfedsam_mgs", "dpsgd", "GradientTracking", "RareGossip"])
def test_a_round_whose_tasks_all_fail_is_repeated(tmp_path, strategy):
    words = f"strategy={strategy}", "topology=line", "local.steps=1", "local.batch_size=10000", "rounds=3"
    grid = grid_of(tmp_path, *words)
    push, refused = grid.push_messages, {3, 4, 5}

    def refusing(messages):  # errors of all nodes would be an outage, in which the tasks stay open
        return push([each for each in messages if each.content.get("task", {}).get("task") not in refused])

    grid.push_messages = refusing
    run = deployed(grid)
    assert run.summary["outcomes"]["dropped"] == 3
    assert run.clients.applied.tolist() == [3, 3, 3]
    assert difference(run.model, simulated(grid, SPEEDS).model) <= 1e-9


def test_tasks_that_keep_failing_spend_no_round(tmp_path):
    grid = grid_of(tmp_path, *MGS)
    failing(grid, lambda task: task["task"] >= 3)
    with pytest.raises(fedsim.SimulationError, match=r"CUDA out of memory.* saved"):
        deployed(grid)
    prepare_resume(grid)
    failing(grid, lambda task: False)
    assert difference(deployed(grid).model, simulated(grid, SPEEDS).model) <= 1e-12


@pytest.mark.parametrize("how", ["node", "file"])
@pytest.mark.parametrize("site", [0, 2])
def test_with_all_sites_required_an_outage_leaves_the_model_as_it_is(tmp_path, how, site):
    whole, broken = (sites_grid(tmp_path / each, *MGS, speeds=SPEEDS, min_sites=3, outage_seconds=500) for each in "ab")
    away(broken, [site], 5.5, 100, how)
    run = deployed(broken)
    assert run.summary["sites"][site]["absences"] == 1
    torch.testing.assert_close(run.model, deployed(whole).model)


def with_test_files(folder):
    words = *MGS, "strategy.gossip=1", "checkpoint.own_models=true", "client_eval_every=1", "data.scaling=none"
    for site in range(3):
        (folder / str(site)).mkdir(parents=True)
        site_table(site).to_csv(folder / f"{site}/train.csv", index=False)
        site_table(site + 3, 30).to_csv(folder / f"{site}/test.csv", index=False)
    return sites_grid(folder, *words, node_data=f"{folder}/{{client}}")


def test_each_site_evaluates_the_mean_model_and_its_own(tmp_path):
    run = deployed(with_test_files(tmp_path))
    for site in range(3):
        rows = site_table(site + 3, 30)
        x, y = torch.tensor(rows[["u", "v"]].to_numpy()).float(), torch.tensor(rows.label.map("abc".index))
        for column, model in ("loss", run.model), ("personal_loss", own_model(run, site)):
            bias, weight = sorted(model.values(), key=torch.Tensor.dim)
            loss = torch.nn.functional.cross_entropy(x @ weight.T + bias, y)
            assert run.clients[column][site] == pytest.approx(loss.item(), abs=1e-5)


def test_only_the_server_needs_the_file_of_the_graph(tmp_path):
    (edges := tmp_path / "edges.csv").write_text("0,1\n1,2\n")
    grid = grid_of(tmp_path, *MGS, "topology=file", f"topology.path={edges}", wait_seconds=1.0)
    run = deployed(grid, observer=lambda run: edges.unlink(missing_ok=True))
    assert difference(run.model, simulated(grid_of(tmp_path, *MGS), SPEEDS).model) <= 1e-12


@pytest.mark.parametrize("strategy", ["dfedavg", "dpsgd"])
def test_private_steps_are_counted_as_in_a_simulation(tmp_path, strategy):
    private = "privacy=examples", "privacy.noise_multiplier=1", "data.mean=0.3", "data.std=0.4"
    grid = grid_of(tmp_path, f"strategy={strategy}", *DIGITS.split(), *private, "local.steps=1", "rounds=3")
    run = deployed(grid)
    assert run.clients.private_steps.tolist() == [3, 3, 3]
    assert run.guarantee.epsilon == simulated(grid, SPEEDS).guarantee.epsilon


def test_a_node_with_a_pause_is_rejected(tmp_path, caplog):
    grid = grid_of(tmp_path, *MGS, wait_seconds=1.0)
    grid.nodes[1001].config["pause"] = 5
    deployed(grid)
    assert "node 1001 is rejected: pause=5: this peer would be offline" in caplog.text


def test_calibration_fits_no_links(tmp_path):
    deployed(grid_of(tmp_path, *MGS, "rounds=5", speeds=SPEEDS))
    timed = {"down_seconds": 0.4, "up_seconds": 0.4, "down_bytes": 10**8, "up_bytes": 10**8}
    run = fedsim.load(tmp_path / "out")
    run.events[list(timed)] = list(timed.values())  # as if a superlink had timed long transfers
    result = calibrate(run)
    assert result.devices[["down", "up"]].isna().all(axis=None)
    assert "say nothing about links between peers" in result.notes[0]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("strategy=dfedsam_mgs compression=topk", "compression=topk: must be none to deploy strategy=dfedsam_mgs;"),
        ("strategy=dfedavgm local=ditto", "local=ditto: gives each peer of strategy=dfedavgm a second model"),
        ("strategy=dfedavg problem.private=head problem.client_test=0.2", "problem.private: "),
        ("strategy=dfedavgm privacy=gaussian privacy.noise_by=client", "privacy=gaussian: must be none or"),
        ("strategy=dfedavgm privacy=gaussian", "examples with strategy=dfedavgm,"),
        ("strategy=dfedavgm attack=sign_flip", "attack=sign_flip: must be none"),
        ("strategy=dfedavgm local.keep_model=true", "local.keep_model="),
        *((f"strategy={each}", f"strategy={each}: sends single") for each in ("dadao", "sapo", "AsyncGossip")),
    ],
)
def test_what_needs_a_simulation_is_refused_under_the_typed_name(capsys, words, said):
    assert main(["deploy", "clients=3", *words.split()]) == 2
    assert said in capsys.readouterr().err
