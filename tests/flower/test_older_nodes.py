"""Today's server with nodes that run the code of earlier releases."""

from __future__ import annotations

import json
import sys

import pandas as pd
import pytest
from safetensors.torch import load_file
from support.deployed import difference
from support.grids import IMAGES, composed, deployed, grid_of, killed
from support.old_nodes import use_releases, with_fixed_times
from support.releases import CODE, RELEASES
from support.sites import sites_grid

from fedsim.configuration.choices import CONFIG_FOLDER, load_choice
from fedsim.core.errors import SimulationError
from fedsim.data.partitions import Iid
from fedsim.flower.messages import CONFIG_KEY, DeploymentConfig
from fedsim.flower.newer_settings import ADDED, set_apart
from fedsim.flower.node.learner import SERVER_GROUPS
from fedsim.runs.grouping.corrections import release_number

OLDER = sorted(
    (path.name for path in RELEASES.glob("*.*.*") if release_number(path.name) >= (0, 5)), key=release_number
)


def for_older_nodes(config):
    return json.loads(DeploymentConfig(config, {}).run_config()[CONFIG_KEY])["config"]


def assert_as_today(tmp_path, make_grid, *releases):
    """Compare the model with that of today's nodes, and return both runs."""
    runs = []
    for name, grid in (
        ("old", use_releases(make_grid(tmp_path / "old"), *releases)),
        ("new", make_grid(tmp_path / "new")),
    ):
        grid.tamper = with_fixed_times
        runs.append(deployed(grid))
        assert set(runs[-1].events.query("outcome == 'applied'").client) == {0, 1, 2}, name
    assert difference(*(load_file(run.path / "model.safetensors") for run in runs)) < 1e-6
    return runs


@pytest.mark.parametrize("release", OLDER)
def test_each_new_setting_of_a_released_choice_is_declared(release):
    assert (RELEASES / release / CODE).exists()
    for choice, before in json.loads((RELEASES / release / "settings.json").read_text())["command"].items():
        if (group := choice.partition("=")[0]) not in SERVER_GROUPS:
            present = dict(load_choice(group, CONFIG_FOLDER / f"{choice.replace('=', '/')}.yaml").items_ex(False))
            sent = set_apart({group: present}, ())[0][group]
            assert sent.keys() <= before.keys(), f"{choice}: add its new settings to ADDED"
            assert sent["_target_"] == before["_target_"]
            for name in present.keys() - sent.keys():
                added = ADDED[f"{group}.{name}"]
                assert (name in before) == (release_number(added.release) <= release_number(release))
                assert before.get(name, added.older) == added.older


def test_a_reader_takes_back_the_settings_of_its_release_only():
    given = DeploymentConfig(*composed(*IMAGES, "schedule=step", "group=mine"))
    values = json.loads(given.run_config()[CONFIG_KEY])
    values["since"]["10.0.0"], values["server"]["later"] = {"local.later": 1}, 1
    assert DeploymentConfig.parse({CONFIG_KEY: json.dumps(values)}) == given


class Seeded(Iid):
    def __init__(self, seed=7):
        super().__init__(seed=seed)


class Inheriting(Iid):
    pass


@pytest.mark.parametrize("name", ["Seeded", "Inheriting"])
def test_a_users_class_keeps_a_setting_whose_default_is_another(name, monkeypatch):
    config = {"partition": {"_target_": f"{__name__}.{name}", "seed": None}}
    assert ("seed" in for_older_nodes(config)["partition"]) == (name == "Seeded")
    first = DeploymentConfig(config, {}).run_config()
    monkeypatch.delitem(sys.modules, __name__)  # as in `fedsim resume`
    assert DeploymentConfig.parse(first).run_config() == first


@pytest.mark.xdist_group("older nodes")
class TestRealCode:
    def test_sites_train_as_todays(self, tmp_path):
        cases = ["strategy=scaffold", "compression=topk", "group=mine"], ["strategy=fedbuff", "schedule=step"]
        for release in OLDER:
            for number, words in enumerate([*cases, ["strategy=dfedsam_mgs", "topology=line"]]):
                (folder := tmp_path / f"{release}-{number}").mkdir()
                assert_as_today(folder, lambda out, words=words: sites_grid(out, *words), release, release)

    def test_images(self, tmp_path):
        words = *IMAGES, "local.steps=2", "strategy=fedavg_m"
        assert_as_today(tmp_path, lambda out: grid_of(out, *words), "0.5.0", "0.6.0")

    def test_privacy_is_counted_as_today(self, tmp_path):
        words = "privacy=examples", "privacy.noise_multiplier=3", "local.batch_size=10", "local.steps=2"
        old = deployed(use_releases(sites_grid(tmp_path / "old", *words), "0.5.0", "0.6.0"))
        assert old.events.outcome.tolist().count("applied") == 6
        assert old.metrics.epsilon.tolist() == deployed(sites_grid(tmp_path / "new", *words)).metrics.epsilon.tolist()

    def test_sites_evaluate_from_0_6_on(self, tmp_path, caplog):
        words = "problem.client_test=0.3", "client_eval_every=1"
        old, new = assert_as_today(tmp_path, lambda out: sites_grid(out, *words), "0.6.0", OLDER[-1])
        columns = ["test_samples", "accuracy", "loss"]
        pd.testing.assert_frame_equal(old.clients[columns], new.clients[columns], atol=1e-6)
        mixed = deployed(use_releases(sites_grid(tmp_path / "mixed", *words), "0.5.0", "0.6.0"))
        assert mixed.clients.accuracy.notna().tolist() == [False, True, True]
        assert "client 0 is not evaluated" in caplog.text

    def test_a_resume_with_a_new_setting_of_the_server(self, tmp_path, monkeypatch):
        monkeypatch.setenv("FEDSIM_NODE_STATE", str(tmp_path / "states"))
        expected = deployed(sites_grid(tmp_path / "new", "strategy=scaffold", "rounds=3"))
        grid = use_releases(sites_grid(tmp_path, "strategy=scaffold", "rounds=3", min_sites=3), "0.5.0", "0.6.0")
        killed(grid, lambda run: run.version == 1)
        assert DeploymentConfig.parse(grid.run_config).settings.min_sites == 3
        assert difference(*(load_file(run.path / "model.safetensors") for run in (deployed(grid), expected))) < 1e-6

    def test_a_run_that_needs_a_newer_node_names_site_version_and_setting(self, tmp_path, caplog):
        needs = "runs fedsim 0.5.0, and partition.seed=3 needs fedsim 0.6.0 or later; upgrade this node"
        for words, unset, line in [
            ("partition.seed=3", "", f"client 1 {needs}"),
            ("partition.seed=3", "num-partitions", f"client 1 {needs}"),
            ("partition.seed=3", "partition-id", f"it {needs}"),
            ("partition=equal_dirichlet", "", "client 1 runs fedsim 0.5.0, and reports: partition._target_="),
            (
                "strategy=fedavg_m local.weight_decay=0.1",
                "",
                "client 1 runs fedsim 0.5.0, and reports: local.weight_decay=0.1",
            ),
        ]:
            caplog.clear()
            data = "problem=classification", "data=digits", "model=logistic", "local.steps=1", "overwrite=true"
            grid = grid_of(tmp_path, *data, *words.split(), wait_seconds=130.0, poll_seconds=10.0)
            grid.nodes[1001].config.pop(unset, None)
            assert set(deployed(use_releases(grid, "0.6.0", "0.5.0")).events.client) == {0, 2}
            assert caplog.text.count(f"node 1001 is rejected: {line}") == 1
            assert f"within 130 s; rejected: {line}" in caplog.text

    def test_a_changed_number_of_the_local_rule_needs_0_7(self, tmp_path):
        def change(run):
            run.strategy.jobs["train"].prox = 0.5 * bool(run.version)

        for release in "0.5.0", "0.6.0":
            with pytest.raises(SimulationError, match=f"local.prox=0.5: .* client 1 runs fedsim {release}"):
                deployed(use_releases(sites_grid(tmp_path / release, "rounds=4"), None, release), observer=change)
        assert deployed(
            use_releases(sites_grid(tmp_path / "0.7.0", "rounds=4"), None, "0.7.0"), observer=change
        ).finished


def own_optimizer(model, lr, centered=False, mode="on"): ...


def test_older_nodes_get_false_for_a_switch_with_the_text_no(monkeypatch):
    for make in ("torch.optim.RMSprop", f"{__name__}.own_optimizer"):
        section = {"_target_": "fedsim.optimizers.TorchOptimizer", "make": make, "centered": "no", "mode": "off"}
        assert for_older_nodes({"optimizer": section}) == {"optimizer": section | {"centered": False}}
    first = DeploymentConfig({"optimizer": section}, {}).run_config()
    monkeypatch.delitem(sys.modules, __name__)  # as in `fedsim resume`
    assert DeploymentConfig.parse(first).config == {"optimizer": section}
    assert DeploymentConfig.parse(first).run_config() == first
