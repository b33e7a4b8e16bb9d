"""Which runs form a group, what the group is called, and which group is its baseline."""

from __future__ import annotations

import sys

import pytest
import torch
from support.written_runs import FEDBUFF, groups_of, write_run
from torch import nn

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.data import Dataset
from fedsim.report import make_report
from fedsim.report.computed.baselines import find_baselines
from fedsim.runs import Run
from fedsim.runs.grouping.groups import as_groups, distinctions, group, relabelled
from fedsim.strategies.fedavg import FedAvg

X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))


def simulated(model, seed, out=None):
    problem = fedsim.Classification(Dataset.from_arrays(X, X[:, :2].argmax(1)), model=model)
    return fedsim.simulate(FedAvg(), problem, clients=2, cohort=2, stop=fedsim.Stop(rounds=1), seed=seed, out=out)


def maker(width, activation=nn.ReLU, scale=1.0):
    def make():
        module = nn.Sequential(nn.Linear(4, width), activation(), nn.Linear(width, 2))
        module[0].weight.data *= scale
        return module

    return make


def seeds_of(runs, warn=lambda _: None):
    return {label: [run.seed for run in each] for label, each in as_groups(runs, warn).items()}


def test_new_weights_belong_to_the_seed_and_shared_ones_are_a_setting():
    fresh = [simulated(maker(3)(), seed) for seed in (0, 1)]
    assert seeds_of(fresh) == {"fedavg": [0, 1]}
    pretrained = maker(3)()
    found = seeds_of([*fresh, simulated(pretrained, 2), simulated(pretrained, 3)])
    assert found.pop("model.weights=by seed") == [0, 1]
    assert list(found.values()) == [[2, 3]]


def test_functions_are_told_apart_by_their_models(tmp_path):
    runs = [simulated(maker(width), seed, tmp_path / str(seed)) for seed, width in enumerate((2, 5, 2))]
    wanted = {"model.parameters=16": [0, 2], "model.parameters=37": [1]}
    assert seeds_of(runs) == seeds_of(tmp_path) == wanted
    assert sorted(seeds_of([runs[0], runs[2], simulated(maker(2, nn.Tanh), 1)]).values()) == [[0, 2], [1]]


def test_runs_that_differ_in_a_closure_are_kept_and_repeated_ones_are_not():
    runs = [simulated(maker(2, scale=scale), seed) for seed in (0, 1) for scale in (1.0, 2.0)]
    assert as_groups(runs) == {"model.scale=1": runs[::2], "model.scale=2": runs[1::2]}
    for run in runs:  # as if the objects had hidden the difference
        del run.manifest["about_settings"]["evidence"]
    lines = []
    groups = as_groups([*runs, runs[0]], lines.append)
    assert groups == {"fedavg": runs[::2], "fedavg #2": runs[1::2]}
    assert ["left out" in line for line in lines] == [True, False]


def test_a_label_names_no_setting_without_effect(tmp_path):
    quick = ["problem=quadratic", "clients=4", "rounds=1"]
    assert main(["run", *quick, "cohort=2", "round.over_selection=1.5", f"out={tmp_path}/a"]) == 0
    assert main(["run", *quick, "strategy=dfedavg", "topology=full", f"out={tmp_path}/b"]) == 0
    assert list(as_groups(tmp_path)) == ["dfedavg, topology=full", "fedavg, cohort=2, round.over_selection=1.5"]


def test_labels_of_the_user(tmp_path):
    write_run(tmp_path / "a")
    for size in (2, 4):
        write_run(tmp_path / f"b{size}", strategy=FEDBUFF | {"buffer_size": size})
    groups = groups_of(tmp_path)
    words = ["fedbuff, buffer_size=4=K=4", "fedbuff=Buffered", "fedavg==1"]
    assert list(relabelled(groups, words)) == ["=1", "Buffered, buffer_size=2", "K=4"]
    for baseline in ("fedavg", "=1"):
        assert set(make_report(groups, labels=words, baseline=baseline).comparison.baselines.values()) == {"=1"}
    with pytest.raises(ConfigError, match="2 groups would have it"):
        relabelled(groups, ["fedavg=x", "fedbuff, buffer_size=4=x"])
    with pytest.raises(ConfigError, match="must be GROUP=TEXT"):
        relabelled(groups, ["Ours"])


def test_baselines_pair_across_tuned_rates_but_not_across_conditions(tmp_path):
    for index, (strategy, alpha) in enumerate(
        [({}, 1), ({}, 2), ({"strategy": FEDBUFF}, 1), ({"strategy": FEDBUFF}, 2)]
    ):
        write_run(tmp_path / str(index), local={"lr": index + 1}, partition={"alpha": alpha}, **strategy)
    groups, lines = groups_of(tmp_path), []
    first, second, third, fourth = groups
    assert find_baselines(groups, "fedavg", lines.append) == {third: first, fourth: second}
    assert not lines
    del groups[second]
    assert find_baselines(groups, "fedavg", lines.append) == {third: first, fourth: first}
    assert lines == [f"group {fourth}: paired with {first}, although more than the method differs"]


def test_several_releases_get_one_line(tmp_path):
    for lr in (1, 2):
        for seed, release in enumerate(("0.1.0", "0.2.0")):
            manifest = {"fedsim": release, "code_sha256": release, "python": f"3.1{seed}", "versions": {}}
            write_run(tmp_path / f"{lr}{seed}", seed=seed, manifest=manifest, lr=lr)
    releases, corrections = make_report(tmp_path, allow_changes=True).warnings
    assert "CHANGELOG.md" in corrections
    assert releases.startswith("groups lr=1; lr=2: runs differ in fedsim (0.1.0, 0.2.0), python (3.10, 3.11)")


def test_a_list_of_groups_cannot_lead_out_of_its_folder(tmp_path):
    write_run(tmp_path / "final/a")
    write_run(tmp_path / "tuning/a", seed=1)
    (tmp_path / "groups.json").write_text('{"Ours": ["final/a"]}')
    assert seeds_of(tmp_path) == {"Ours": [0]}
    (tmp_path / "groups.json").write_text('{"Ours": ["../a"]}')
    with pytest.raises(ConfigError, match="must be a list of folders below"):
        as_groups(tmp_path)


def test_grouping_makes_a_linear_number_of_calls():
    def calls(count):
        about = {"about_settings": {"implied": {"local": {"lr": 0.1}}}, "unused": []}
        configs = [{"seed": 0, "local": {"_target_": "a.B", "lr": lr}} for lr in range(count)]
        runs = [Run(None, each, {"settings": each, **about}) for each in configs]
        events, before = [], sys.getprofile()
        sys.setprofile(lambda *_: events.append(None))
        try:
            assert len(distinctions(group(runs))) == count
        finally:
            sys.setprofile(before)
        return len(events)

    few = calls(25)
    assert calls(100) < 4.4 * few
