"""Nodes with their own data measure the metrics of their clients, and send only these and counts."""

from __future__ import annotations

import numpy as np
import pytest
from PIL import Image
from support.grids import deployed, grid_of, killed, prepare_resume
from support.sites import ROWS, give, joins_late, site_table, sites_grid

import fedsim
from fedsim.core.errors import Interrupted
from fedsim.flower.messages import DESCRIBE, EVALUATE, HELD_OUT, TRAIN
from fedsim.problems.supervised import Supervised
from fedsim.report import make_report


def with_test_parts(grid, sites=range(3)):
    """Give these sites a file of test rows, and return the rows."""
    tests = {site: site_table(site + 4, 20 + site) for site in sites}
    for site, rows in tests.items():
        (folder := grid.folder / str(site)).mkdir()
        site_table(site).to_csv(folder / "train.csv", index=False)
        rows.to_csv(folder / "test.csv", index=False)
        grid.nodes[1000 + site].config["data"] = str(folder)
    return tests


def accuracies(run, tests):
    return [(run.predict(rows).prediction == rows.label).mean() for rows in tests.values()]


def test_sites_measure_their_test_parts_and_one_without_has_no_number(tmp_path, caplog):
    grid, replies = sites_grid(tmp_path, "rounds=3", "client_eval_every=2"), {}
    tests = with_test_parts(grid, [0, 2])
    grid.tamper = lambda asked, reply: replies.update({asked.metadata.message_type: reply.content}) or reply
    run = deployed(grid)
    first, last = accuracies(run, tests)
    np.testing.assert_allclose(run.clients.accuracy, [first, np.nan, last], rtol=1e-6)
    assert (tuple(run.clients.samples), tuple(run.clients.test_samples)) == (ROWS, (20, 0, 22))
    assert run.metrics.client_accuracy.iloc[-1] == pytest.approx((first + last) / 2)
    assert run.metrics.evaluated_sites.fillna(0).tolist() == [2, 0, 2, 2]
    curves = run.client_metrics.pivot(index="round", columns="client", values="accuracy")
    assert curves.index.tolist() == [0, 2, 3]
    np.testing.assert_allclose(curves.loc[3], [first, np.nan, last], rtol=1e-6)
    sent = {name: set(record) for name, record in replies[EVALUATE].items()}
    assert sent == {"metrics": {"loss", "accuracy"}, HELD_OUT: {"test"}}
    assert "client 1 is not evaluated: it has no held-out examples" in caplog.text
    assert "on the server's test set" in run.describe()
    assert "on the sites' own test examples" in run.describe()
    (table,) = make_report([run.path]).sites.tables
    assert "measured at the site" in table.heading
    assert [row[-1] for row in table.rows[::2]] == [f"{first:.3f}", f"{last:.3f}"]


def test_sites_measure_the_entries_of_a_mapping_and_the_chosen_positive_class(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code = "def rates(outputs, y):\n    return {'acc': (outputs.argmax(1) == y).double(), 'rows': len(y)}\n"
    (tmp_path / "site_rates.py").write_text(code)
    first, metrics = min(site_table(0).label), "problem.metrics=[{_target_: site_rates.rates}, recall]"
    grid = sites_grid(tmp_path, "rounds=1", "client_eval_every=1", metrics, f"problem.positive={first}")
    tests = with_test_parts(grid)
    run = deployed(grid)
    np.testing.assert_allclose(run.clients.acc, accuracies(run, tests))
    assert run.metrics.client_rows.iloc[-1] == 21
    recalls = [(run.predict(rows).prediction == first)[rows.label == first].mean() for rows in tests.values()]
    np.testing.assert_allclose(run.clients.recall, recalls)


@pytest.mark.parametrize("settings", [(), ("client_eval_every=1",), ("problem.client_test=0.2", "data.time=u")])
def test_without_held_out_examples_there_is_no_number(tmp_path, settings):
    run = deployed(sites_grid(tmp_path, *settings))
    assert tuple(run.clients.samples) == ROWS
    assert "accuracy" not in run.clients
    assert run.metrics.filter(regex="client_|personal_").empty


def test_no_row_changes_its_part_when_a_file_grows(tmp_path, monkeypatch):
    seen, evaluate = [], Supervised.evaluate_clients

    def recording(problem, x, clients, part):
        if clients[0] == 2 and part == "test":
            rows = (problem.part_rows(clients, each) for each in ("training", "test", "validation"))
            seen.append([set(map(tuple, problem.train_x[each].tolist())) for each in rows])
        return evaluate(problem, x, clients, part)

    monkeypatch.setattr(Supervised, "evaluate_clients", recording)
    grid = sites_grid(tmp_path, "problem.client_test=0.2", "problem.client_validation=0.1", "client_eval_every=2")
    grid.clock.later(2.5, lambda: give(grid, 2, site_table(2, 1000)[::-1]))
    sizes = deployed(grid).clients.loc[2, ["samples", "test_samples", "validation_samples"]].tolist()
    assert all(set() < old < new for old, new in zip(*seen, strict=True))
    assert sizes == list(map(len, seen[1])) == pytest.approx([700, 200, 100], abs=40)
    assert len(set().union(*seen[1])) == sum(sizes) == 1000


@pytest.mark.parametrize(
    "settings",
    [
        "strategy=fedbuff", "strategy=scaffold compression=topk", "model=mlp model.hidden=[4] model.batch_norm=true",
        "eval_seconds=3", "round.deadline=3", "problem.client_validation=0.2 problem.monitor=personal patience=9",
    ],
)  # fmt: skip
def test_each_row_gets_the_replies_about_its_model(tmp_path, settings):
    grid = sites_grid(tmp_path, "rounds=4", "client_eval_every=1", *settings.split(), speeds=(1.0, 2.0, 5.0))
    for site in with_test_parts(grid):
        site_table(9, 30).to_csv(tmp_path / f"{site}/test.csv", index=False)
    (tmp_path / "server.csv").unlink()
    (tmp_path / "server.csv").symlink_to(tmp_path / "0")  # so all have the server's test set
    run = deployed(grid)
    rows = run.metrics.dropna(subset="client_loss")
    assert len(rows) >= 3
    assert rows.evaluated_sites.iloc[-1] == 3
    np.testing.assert_allclose(rows.client_loss, rows.loss, rtol=1e-5)
    replies = fedsim.load(run.path).client_metrics.dropna(subset="loss").merge(rows, on="time")
    np.testing.assert_allclose(replies.loss_x, replies.loss_y, rtol=1e-5)
    assert replies.groupby("time").size().tolist() == rows.evaluated_sites.tolist()


def test_personal_models_are_evaluated_at_their_nodes(tmp_path):
    runs = []
    for name, settings in ("all", ["local.keep_model=true"]), ("alone", []):
        grid = sites_grid(tmp_path / name, "rounds=1", "client_eval_every=1", *settings)
        with_test_parts(grid)
        if name == "alone":
            for node in (1001, 1002):
                grid.remove(node)
        runs.append(deployed(grid).clients)
    assert runs[0].personal_loss[0] == pytest.approx(runs[1].loss[0]) != runs[0].loss[0]


@pytest.mark.parametrize("fault", ["no held-out parts", "text", "negative count", "silence"])
def test_a_site_without_a_valid_reply_has_no_number(tmp_path, caplog, fault):
    grid = sites_grid(tmp_path, "problem.client_test=0.3", ttl_seconds=20.0)
    grid.nodes[1001].silent = (EVALUATE,) if fault == "silence" else ()

    def tamper(asked, reply):
        kind = asked.metadata.message_type if asked.metadata.dst_node_id == 1001 else TRAIN
        if kind == DESCRIBE and fault == "no held-out parts":
            del reply.content[HELD_OUT]
        if kind == EVALUATE:
            reply.content["metrics" if fault == "text" else HELD_OUT].update(accuracy="high", test=-1)
        return reply

    grid.tamper = tamper
    assert deployed(grid).clients.accuracy.isna().tolist() == [False, True, False]
    assert "client 1 is not evaluated" in caplog.text or "client 1 has not evaluated" in caplog.text


def test_numbers_of_the_servers_rows_are_deleted_when_a_node_brings_its_own(tmp_path):
    grid = sites_grid(tmp_path, "problem.client_test=0.2", "client_eval_every=1", "rounds=8", node_data="")
    tests = with_test_parts(grid, [2])
    joins_late(grid, seconds=4.5)
    run = deployed(grid)
    assert np.isnan(run.metrics.client_accuracy[0])
    kept = run.metrics.dropna(subset="client_accuracy").time.tolist()
    assert fedsim.load(run.path).client_metrics.time.unique().tolist() == kept
    assert run.metrics.evaluated_sites.iloc[-1] == 3
    assert [run.clients.accuracy[2]] == pytest.approx(accuracies(run, tests))


@pytest.mark.parametrize("round", [2, 4])
def test_a_resumed_run_evaluates_at_the_sites(tmp_path, round):
    grid = sites_grid(tmp_path, "client_eval_every=2", "rounds=4", "checkpoint.events=1")
    tests = with_test_parts(grid)
    killed(grid, lambda run: run.round == round)
    run = deployed(grid)
    assert run.metrics.dropna(subset="client_loss")["round"].tolist() == [0, 2, 4]
    assert run.client_metrics.dropna()["round"].tolist() == [0, 0, 0, 2, 2, 2, 4, 4, 4]
    assert run.clients.accuracy.tolist() == pytest.approx(accuracies(run, tests))


@pytest.mark.parametrize("privacy", ["gaussian", "examples"])
def test_the_guarantee_names_the_metrics_of_sites(tmp_path, privacy):
    grid = sites_grid(tmp_path, f"privacy={privacy}", "strategy.weighting=uniform", "client_eval_every=1")
    with_test_parts(grid)
    assert "the metrics of clients" in deployed(grid).guarantee.not_covered


@pytest.mark.parametrize("lazy", ["false", "true"])
def test_equal_images_are_held_out_one_by_one(tmp_path, lazy):
    for number in range(60):
        (folder := tmp_path / "images" / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2), number % 2 * 99).save(folder / f"{number}.png")
    data = "problem=classification", "data=image_folder", f"data.path={folder.parent}", f"data.lazy={lazy}"
    grid = grid_of(tmp_path, *data, "model=logistic", "problem.client_test=0.2", node_data=str(folder.parent))
    clients = deployed(grid).clients
    assert clients.test_samples.between(4, 22).all()
    assert (clients.samples + clients.test_samples == 60).all()


@pytest.mark.parametrize("stopped_in", [None, 2, 3])
def test_the_wait_for_slow_evaluations_takes_no_time_and_can_be_stopped(tmp_path, stopped_in):
    grid = sites_grid(tmp_path, "client_eval_every=2", "rounds=3", "checkpoint.events=1")
    tests, takes = with_test_parts(grid), grid._takes
    grid._takes = lambda message: 5.0 if message.metadata.message_type == EVALUATE else takes(message)

    def stop(run):
        if run.round == stopped_in and grid.pushed[-1].metadata.message_type == EVALUATE:
            raise Interrupted("Interrupt", 2)

    if stopped_in:
        with pytest.raises(Interrupted):
            deployed(grid, observer=stop)
        prepare_resume(grid)
    run = deployed(grid)
    assert run.metrics.time.tolist() == pytest.approx([0, 1, 2, 3], abs=0.01)
    assert run.metrics.evaluated_sites.fillna(0).tolist() == [3, 0, 3, 3]
    assert run.clients.accuracy.tolist() == pytest.approx(accuracies(run, tests))


def arrays(node):
    parts = site_table(node["partition-id"]), site_table(7, 11)
    return fedsim.Dataset.from_arrays(*(x for each in parts for x in (each[["u", "v"]].to_numpy(), list(each.label))))


def test_a_loaders_test_set_is_the_sites_test_part(tmp_path):
    run = deployed(sites_grid(tmp_path, "problem.client_test=0.2", node_data="", loader=f"{__name__}:arrays"))
    assert (tuple(run.clients.samples), set(run.clients.test_samples)) == (ROWS, {11})


def test_errors_of_a_regression_have_the_unit_of_the_targets(tmp_path):
    grid = sites_grid(
        tmp_path,
        "problem=regression",
        "data.label=u",
        "problem.metrics=mean_absolute_error",
        "model=mlp",
        "local.lr=0.01",
        "client_eval_every=2",
    )
    tests = with_test_parts(grid)
    run = deployed(grid)
    errors = [(run.predict(rows).prediction - rows.u).abs().mean() for rows in tests.values()]
    assert run.clients.mean_absolute_error.tolist() == pytest.approx(errors, rel=1e-5)
