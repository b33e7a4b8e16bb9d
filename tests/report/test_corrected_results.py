"""A report says when its runs lie on both sides of a corrected result, and has every warning in each format."""

from __future__ import annotations

import csv
import io
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from support.releases import unpacked
from support.small_federation import FEATURES, problem, simulate, small
from support.written_runs import made_up_run, write_run

import fedsim
from fedsim.problems.models import Mlp
from fedsim.report import make_report
from fedsim.runs.grouping.corrections import correction_warnings
from fedsim.strategies.fedasync import FedAsync
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedproto import FedProto
from fedsim.strategies.moon import Moon


def of(release: str, run: fedsim.Run, **more: Any) -> fedsim.Run:
    return replace(run, manifest={**run.manifest, "fedsim": release, **more})


def across(run: fedsim.Run, old: str = "0.2.0", new: str = "0.3.0") -> str:
    return "\n".join(correction_warnings({"A": [of(old, run), of(new, run)]}))


@pytest.mark.parametrize(("strategy", "waits"), [(FedBuff, True), (FedAsync, False), (FedAvg, False)])
@pytest.mark.parametrize("keeps", [True, False])
def test_client_state_was_only_lost_under_a_buffer(strategy: Any, waits: bool, keeps: bool) -> None:
    rule = fedsim.LocalSGD(steps=1, optimizer=fedsim.optimizers.AdamW(), keep_optimizer=keeps)
    run = fedsim.simulate(strategy(rule), fedsim.Quadratic(), stop=fedsim.Stop(updates=24), clients=4, cohort=4)
    assert ("waited in a buffer" in across(run)) == (waits and keeps)


@pytest.mark.parametrize("name", ["peers", "python_peers"])
def test_the_release_that_began_a_run_counts(name: str) -> None:
    run = fedsim.load(unpacked("0.1.0") / "complete" / name)
    resumed = of("0.3.0", run, changed_on_resume=["torch 1 -> 2", "fedsim 0.2.0 -> 0.3.0"])
    (line,) = correction_warnings({"old": [resumed], "new": [of("0.10.0", run)]})
    assert line.startswith("group old: runs lie on both sides of a corrected result: before fedsim 0.3.0, the messages")
    (line,) = correction_warnings({"resumed": [resumed], "old": [of("0.2.0", run)]})
    assert line.startswith("group resumed: a run was resumed across a corrected result: before fedsim 0.3.0, the mess")
    assert not correction_warnings({"old": [of("0.2.0", run)]})
    assert not across(run, "0.3.0", "0.4.0")


@pytest.mark.parametrize(
    ("name", "settings", "old", "expected"),
    [
        ("fedadam", {}, "0.1.0", []),
        ("python_table", {}, "0.1.0", []),
        ("private", {}, "0.2.0", []),
        ("private", {}, "0.1.0", ["epsilon was computed"]),
        ("private", {"initial": "model.safetensors"}, "0.2.0", ["the initial model"]),
        ("table", {"patience": 3}, "0.2.0", ["patience"]),
        ("fedadam", {"model": {"_target_": "mine.Net"}}, "0.2.0", ["if it assigns weight.data"]),
        ("fedadam", {"attack": {"_target_": "fedsim.communication.attacks.Backdoor"}}, "0.1.0", ["backdoor"]),
    ],
)
def test_only_the_corrections_of_a_run_are_named(
    name: str, settings: dict[str, Any], old: str, expected: list[str]
) -> None:
    run = fedsim.load(unpacked("0.1.0") / "complete" / name)
    lines = across(replace(run, config={**run.config, **settings}), old).splitlines()
    assert all(words in line for words, line in zip(expected, lines, strict=True))


@pytest.mark.parametrize(
    ("problem_settings", "strategy", "expected"),
    [
        ({"micro_batch": 4, "loss": {"_target_": "torch.nn.CrossEntropyLoss"}}, None, ["problem.micro_batch"]),
        ({"micro_batch": 4}, None, []),
        ({"server_examples": 10, "class_weights": [1, 9]}, "mine.Method", ["a mean of the batches' means"]),
        ({"server_examples": 10, "class_weights": [1, 9]}, None, []),
        ({"server_examples": 10}, "mine.Method", []),
    ],
)
def test_losses_in_parts_are_named_where_they_had_weights(problem_settings, strategy, expected):
    run = fedsim.load(unpacked("0.1.0") / "complete" / "fedadam")
    config = {**run.config, "problem": run.config["problem"] | problem_settings}
    if strategy:
        config["strategy"] = {"_target_": strategy}
    lines = across(replace(run, config=config), "0.8.0", "0.9.0").splitlines()
    assert all(words in line for words, line in zip(expected, lines, strict=True))


@pytest.mark.parametrize("name", ["devices", "python_narrow", "busy_server", "energy"])
def test_times_that_were_right_get_no_warning_about_the_clock(name: str) -> None:
    lines = across(fedsim.load(unpacked("0.3.0") / "complete" / name), "0.3.0", "0.4.0")
    assert "FLOPs" not in lines
    assert "server's step" not in lines


class OwnFedProto(FedProto):
    pass


@pytest.mark.parametrize(
    ("strategy", "models", "is_corrected"),
    [
        (OwnFedProto, Mlp(FEATURES, dropout=0.5), True),
        (FedProto, [Mlp(FEATURES), Mlp([4, FEATURES], dropout=0.5)], True),
        (FedProto, [Mlp(FEATURES), small], True),
        (FedProto, Mlp(FEATURES), False),
        (partial(FedProto, layer="1"), small, False),
        (Moon, small, False),
    ],
)
def test_features_after_dropout_are_named_where_a_model_may_have_it(
    strategy: Any, models: Any, is_corrected: bool
) -> None:
    assert ("dropout" in across(simulate(strategy(), problem(models), 1), "0.4.0", "0.5.0")) == is_corrected


def test_every_warning_is_in_each_format(tmp_path: Path) -> None:
    for seed, release in enumerate(["0.2.0", "0.3.0"]):
        manifest = {"fedsim": release, "code_sha256": release, "own_code": {"my_rule.py": release}}
        write_run(tmp_path / str(seed), seed=seed, manifest=manifest, patience=2)
    report = make_report({"Ours": tmp_path}, warnings=["=first\n\\input{x} <b>"], warn=lambda _: None)
    _, *lines = report.warnings
    assert ["my_rule.py" in lines[0], "patience" in lines[1]] == [True, True]
    (row,) = csv.DictReader(io.StringIO(report.text("csv")))
    texts = [row["warnings"], report._repr_html_(), repr(report), *map(report.text, ("rich", "markdown", "latex"))]
    assert all(line in " ".join(text.split()) for line in lines for text in texts)
    assert row["warnings"].startswith("'=first")
    assert [line[0] for line in report.text("latex").splitlines() if "\\input" in line] == ["%"]
    assert "<b>" not in report.text("markdown") + report._repr_html_()
    report.write(tmp_path)
    assert all(b"my_rule.py" in (tmp_path / name).read_bytes() for name in ("report.png", "report.pdf"))


@pytest.mark.parametrize(
    ("key", "settings"), [("initial_sha256", {"initial": "org/base"}), ("hub_commit", {"model": {"name": "org/base"}})]
)
@pytest.mark.parametrize("second", ["a", "b"])
def test_an_input_that_has_changed_between_runs_is_named(
    tmp_path: Path, key: str, settings: dict[str, Any], second: str
) -> None:
    for seed, digit in enumerate(["a", second]):
        write_run(tmp_path / str(seed), seed=seed, manifest={key: digit * 40}, **settings)
    lines = make_report({"Ours": tmp_path}, warn=lambda _: None).warnings
    wanted = [True] if second == "b" else []
    assert ["org/base" in line and "(aaaaaaaa, bbbbbbbb)" in line for line in lines] == wanted


@pytest.mark.parametrize("value", ["no", "yes", False])
def test_only_a_text_for_false_has_switched_an_option_on(value: Any) -> None:
    run = made_up_run(
        config={"optimizer": {"_target_": "fedsim.optimizers.TorchOptimizer", "centered": value}}, loss=[1]
    )
    assert ("a text such as no" in across(run, "0.11.0", "0.12.0")) == (value == "no")
