"""Warnings of results that cannot be compared: other problems, and stored runs with a reversed metric."""

import contextlib
import json
import os
import re

import pytest
import torch
from support.written_runs import groups_of, made_up_run, write_run

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.overrides import parse
from fedsim.core.messages.repeats import shown_texts
from fedsim.data import Dataset
from fedsim.problems.models import Logistic
from fedsim.report import make_report
from fedsim.report.making import report_of_cases
from fedsim.report.wording.conditions import unequal_conditions
from fedsim.runs.grouping.cases import Case
from fedsim.strategies.fedavg import FedAvg
from fedsim.sweeps.checking.validation import values_by_key, warn_of_own_defaults


def top1_error(outputs, targets):
    return (outputs.argmax(1) != targets).double()


def classification(**settings):
    x = torch.randn(300, 4, generator=torch.Generator().manual_seed(0))
    return fedsim.Classification(Dataset.from_arrays(x, x[:, :3].argmax(1)), Logistic(), **settings)


def test_groups_with_different_problems_get_a_warning(tmp_path, capsys):
    for problem in (fedsim.Quadratic(), fedsim.LeastSquares()):
        fedsim.simulate(
            FedAvg(), problem, stop=fedsim.Stop(rounds=1), clients=10, out=tmp_path / type(problem).__name__
        )
    assert main(["report", str(tmp_path), "--format", "markdown"]) == 0
    assert "groups learn different problems (LeastSquares, Quadratic)" in capsys.readouterr().err


@pytest.mark.parametrize(("more", "warnings"), [([], 1), (["problem=quadratic"], 0)])
def test_a_sweep_names_what_its_strategies_bring(more, warnings, caplog):
    shown_texts().clear()
    words = ["strategy=fedavg,fedzo", "seed=0,1", *more]
    warn_of_own_defaults(words, values_by_key(parse(words)))
    assert (
        caplog.text.count("strategy=fedzo: also sets problem=quadratic clients=10") == len(caplog.messages) == warnings
    )


def test_the_summary_and_the_last_line_show_a_divergence():
    for lr, diverges in ((3, True), (0.1, False)):
        run = fedsim.simulate(FedAvg(fedsim.LocalSGD(lr=lr)), fedsim.Quadratic(), stop=fedsim.Stop(rounds=10))
        assert ("diverged" in run.summary) == ("DIVERGED" in run.describe()) == diverges


def test_a_model_without_shared_parameters_gets_a_warning(caplog):
    shown_texts().clear()
    fedsim.simulate(FedAvg(), classification(private="head", client_test=0.2), stop=fedsim.Stop(rounds=1), clients=5)
    assert "all parameters are private" in caplog.text


def with_unequal_work(folder, stopped):
    for steps in (1, 5):
        table = {"accuracy": [0.1, 0.9], "updates": [0, 40], "samples": [0, 400 * steps]}
        run = write_run(folder / str(steps), local={"steps": steps}, table=table)
        (run / "summary.json").write_text(json.dumps({"stopped": stopped, "updates": 40, "samples": 400 * steps}))
    return groups_of(folder)


@pytest.mark.parametrize(("stopped", "is_free"), [("rounds", True), ("bytes", True), ("time_limit", False)])
def test_local_work_gets_a_warning_only_if_the_budget_does_not_count_it(stopped, is_free, tmp_path):
    warnings = make_report(with_unequal_work(tmp_path, stopped)).warnings
    assert any("local work" in line for line in warnings) == is_free


@pytest.mark.parametrize(
    ("stopped", "clients", "steps", "unit"),
    [
        ("rounds", 100, 5, None),
        ("rounds", 100, 10, "round"),
        ("rounds", 10, 5, "update"),
        ("updates", 100, 5, "update"),
    ],
)
def test_more_clients_make_up_for_fewer_steps_in_a_budget_of_rounds(stopped, clients, steps, unit):
    def group(clients, steps):
        summary = {"stopped": stopped, "round": 2, "updates": 2 * clients, "samples": 2 * clients * steps}
        return [made_up_run(summary=summary, accuracy=[0.1, 0.5, 0.9])]

    lines = unequal_conditions({"FedAvg": group(10, 50), "Peers": group(clients, steps)})
    assert [re.search(r"examples per (\w+)", line)[1] for line in lines] == ([unit] if unit else [])


def test_a_warning_is_printed_once_and_a_file_of_the_output_has_it(tmp_path):
    groups = with_unequal_work(tmp_path / "runs", "rounds")

    def print_to(out, error):
        with out, error, contextlib.redirect_stdout(out), contextlib.redirect_stderr(error):
            make_report(groups).print()

    log, table, errors = (tmp_path / name for name in ("log", "table", "errors"))
    print_to(log.open("a"), log.open("a"))
    print_to(table.open("w"), errors.open("w"))
    assert [each.read_text().count("local work") for each in (log, table, errors)] == [1, 1, 1]
    reader, writer = os.pipe()
    print_to(os.fdopen(writer, "w"), errors.open("w"))  # as with `| tee`, where the terminal shows both streams
    with os.fdopen(reader) as pipe:
        assert (pipe.read() + errors.read_text()).count("local work") == 1


def test_a_scenario_without_a_target_gets_no_warning_about_the_time_to_one(tmp_path):
    for steps, seconds in ((1, 10.0), (2, 9.0)):
        table = {"accuracy": [0.1, 0.9], "time": [0.0, seconds], "version": [0, 5]}
        write_run(tmp_path / str(steps), local={"steps": steps}, table=table)
    for targets, count in (([0.5], 1), ([], 0)):
        report = report_of_cases([Case("IID", targets=targets, groups=groups_of(tmp_path))])
        assert sum("evaluations are rare" in line for line in report.warnings) == count
