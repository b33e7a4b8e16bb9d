"""Privacy in a deployment: nodes add the noise that the server accounts for, and every reply counts."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
import torch
from support.deployed import difference, simulated
from support.grids import IMAGES, deployed, grid_of, killed

from fedsim.cli.main import main
from fedsim.communication.privacy import epsilon
from fedsim.flower.messages import TRAIN, DataEncoding, DeploymentConfig

PRIVATE = ("privacy=gaussian", "strategy.weighting=uniform")
AT_NODES = (*PRIVATE, "privacy.noise_by=client")


@pytest.mark.parametrize(("noise_by", "updates"), [("client", 3), ("server", 1)])
def test_the_chosen_noise_is_in_the_model(tmp_path, caplog, noise_by, updates):
    wide = ("problem=quadratic", "problem.dimension=5000", "rounds=1", "local.batch_size=10")
    run = deployed(grid_of(tmp_path, *PRIVATE, *wide, f"privacy.noise_by={noise_by}", "privacy.epsilon=1"))
    noise = run.guarantee.noise_multiplier
    assert 0.99 < run.guarantee.epsilon == epsilon(1, noise / 2, 1e-5) <= 1
    assert float(run.model["x"].std()) == pytest.approx(noise * updates**0.5 / 3, rel=0.1)  # ten standard errors
    assert "follows from its seed" not in caplog.text


@pytest.mark.parametrize(
    "overrides",
    [
        ("rounds=4", "round.deadline=5", "local.steps=6"),
        ("strategy=fedbuff", "cohort=2", "rounds=4"),
        ("rounds=50", "privacy.budget=25"),
    ],
)
def test_every_task_that_a_node_gets_is_a_release(tmp_path, overrides):
    grid = grid_of(tmp_path, *AT_NODES, *overrides, speeds=(0.25, 0.625, 1.125))
    run = deployed(grid)
    tasks = Counter(each.metadata.dst_node_id for each in grid.pushed if each.metadata.message_type == TRAIN)
    assert run.guarantee.epsilon == epsilon(max(tasks.values()), 0.5, 1e-5)
    assert run.guarantee.epsilon <= (run.setting("privacy.budget") or float("inf"))


def test_a_deployment_counts_its_initial_model_and_may_get_a_larger_budget(tmp_path, caplog, monkeypatch):
    first = deployed(grid_of(tmp_path / "first", *AT_NODES, "rounds=2"))
    three, five = (epsilon(releases + 0.5, 0.5, 1e-5) for releases in (3, 5))
    settings = (f"initial={first.path}/model.safetensors", f"privacy.budget={three}", "rounds=50")
    grid = grid_of(tmp_path, *AT_NODES, *settings)
    killed(grid, lambda deployment: deployment.version == 1)
    started = DeploymentConfig.parse(grid.run_config)

    def resume(path, changed, *_):
        grid.run_config = replace(started, config={**started.config, **changed}).run_config()
        return 0

    monkeypatch.setattr("fedsim.cli.resume.resume_deployment", resume)
    assert main(["resume", str(tmp_path / "out"), f"privacy.budget={five}"]) == 0
    killed(grid, lambda deployment: deployment.version == 2)
    assert main(["resume", str(tmp_path / "out")]) == 0
    run = deployed(grid)
    assert (run.summary["stopped"], run.guarantee.not_covered) == ("privacy budget", ())
    assert run.guarantee.epsilon == pytest.approx(epsilon(2 + 5, 0.5, 1e-5))
    assert "same seed" not in caplog.text  # the noise of deployments is secret


def test_nodes_clip_the_change_of_their_adapters(tmp_path):
    idle_clip = ("privacy.noise_multiplier=0", "privacy.clip=0.1", "local.steps=2", "local.clip=1")
    grid = grid_of(tmp_path, *IMAGES, *AT_NODES, "strategy=flora", *idle_clip)
    plain = grid_of(tmp_path, *IMAGES, "strategy=flora", "strategy.weighting=uniform", *idle_clip[2:])
    assert difference(deployed(grid).model, simulated(plain, (1.0, 1.0, 1.0)).model) <= 1e-6


@pytest.mark.parametrize(
    "stage",
    [
        ("compression=topk", "compression.share=0.3"),
        (*AT_NODES, "privacy.noise_multiplier=0", "privacy.clip=0.01"),
    ],
)
def test_nodes_and_server_agree_that_a_first_update_is_a_whole_model(tmp_path, stage):
    grid = grid_of(tmp_path, *IMAGES, "strategy=fedadmm", "local.steps=1", *stage)
    assert difference(deployed(grid).model, simulated(grid, (1.0, 1.0, 1.0)).model) <= 1e-6


def test_the_server_plans_for_all_clients_before_their_nodes_report_examples(tmp_path):
    settings = (*IMAGES, *PRIVATE, "round.sampling=online", "rounds=1", "local.steps=1")
    run = deployed(grid_of(tmp_path, *settings, loader="support.own_data:examples"))
    assert run.summary["version"] == 1
    assert all(torch.isfinite(each).all() for each in run.model.values())


def test_nodes_get_no_ranges_of_columns(tmp_path, monkeypatch):
    sent, pack = [], DataEncoding.pack
    monkeypatch.setattr(DataEncoding, "pack", lambda self: sent.append(self.json) or pack(self))
    (tmp_path / "rows.csv").write_text("age,label\n" + "".join(f"{row % 17},{row % 2}\n" for row in range(60)))
    table = ("problem=classification", "data=table", f"data.path={tmp_path}/rows.csv", "partition=iid", "clients=3")
    deployed(grid_of(tmp_path, *table, "data.scaling=none", "privacy=examples", "rounds=1"))
    assert sent
    assert all("age" in each and "ranges" not in each for each in sent)


EXAMPLES = (*IMAGES, "privacy=examples", "local.steps=2", "local.batch_size=50", "local.lr=0.1")


def test_nodes_draw_secret_batches_and_noise_of_the_accounted_size(tmp_path, caplog):
    settings = (*EXAMPLES, "rounds=1", "privacy.epsilon=0.05")
    one, other = (deployed(grid_of(tmp_path / name, *settings)) for name in "ab")
    assert one.clients["epsilon"].between(0.049, 0.05).all()
    apart = torch.cat([(one.model[name] - other.model[name]).flatten() for name in one.model])
    per_step = 0.1 * one.guarantee.noise_multiplier / 50
    assert float(apart.std()) == pytest.approx(per_step * (2 * 2 / 3) ** 0.5, rel=0.1)  # two runs, steps; three clients
    assert "follows from its seed" not in caplog.text
    without_noise = (*EXAMPLES, "rounds=1", "privacy.noise_multiplier=0")
    assert difference(*(deployed(grid_of(tmp_path / name, *without_noise)).model for name in "cd")) > 0


@pytest.mark.parametrize("limit", ["rounds=3", "privacy.tasks=3"])
def test_every_private_task_that_was_sent_counts_after_a_restart(tmp_path, limit):
    grid = grid_of(tmp_path, *EXAMPLES, "rounds=9", limit, speeds=(0.25, 0.5, 0.75))
    killed(grid, lambda deployment: deployment.version == 2 and deployment.updates > 6)
    run = deployed(grid)
    sent = Counter(each.metadata.dst_node_id for each in grid.pushed if each.metadata.message_type == TRAIN)
    assert list(run.clients["private_steps"]) == [2 * sent[1000 + client] for client in range(3)]
    assert (max(sent.values()) > 3) == (limit == "rounds=3")


def test_correlated_noise_is_cancelled_after_a_restart(tmp_path):
    wide = ("problem=quadratic", "problem.dimension=5000", "rounds=2", "local.batch_size=10", "privacy.clip=0.01")
    grid = grid_of(
        tmp_path, *PRIVATE, *wide, "privacy.correlation=0.95", "privacy.noise_multiplier=300", speeds=(1,) * 3
    )
    killed(grid, lambda deployment: deployment.version == 1 and deployment.updates == 3 and deployment.now > 0)
    secret = tmp_path / "out/checkpoint/secret_noise"
    assert secret.stat().st_mode & 0o077 == 0
    run = deployed(grid)
    assert float(run.model["x"].std()) == pytest.approx(1, rel=0.1)  # 1.41 without the noise of the first model
    assert not secret.exists()
