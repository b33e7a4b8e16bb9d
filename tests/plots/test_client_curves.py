"""The figure ``client_metrics``."""

import numpy as np
import pandas as pd
from support.written_runs import groups_of, write_run

from fedsim import plots
from fedsim.cli.main import main


def written(path, values, **config):
    """Write a run whose clients have these accuracies, ``[3, clients]``."""
    rounds, clients = np.indices(values.shape).reshape(2, -1)
    table = {"round": rounds, "time": 10.0 * rounds, "updates": rounds, "client": clients}
    (folder := write_run(path, **config) / "client_metrics.parquet").mkdir()
    table |= {"accuracy": values.ravel() / 2, "personal_accuracy": values.ravel()}
    pd.DataFrame(table).to_parquet(folder / "part-000000.parquet")
    pd.DataFrame({"natural_client": [f"site {each}" for each in range(values.shape[1])]}).to_parquet(
        path / "clients.parquet"
    )
    return path


def test_few_clients_have_named_lines_without_their_gaps(tmp_path):
    values = np.array([[0.1, np.nan, 0.3], [np.nan, np.nan, 0.6], [0.7, np.nan, 0.9]])
    ax = plots.client_metrics(written(tmp_path, values), x="time")
    assert {line.get_label(): line.get_xydata().tolist() for line in ax.lines} == {
        "site 0": [[0, 0.1], [20, 0.7]],
        "site 2": [[0, 0.3], [10, 0.6], [20, 0.9]],
    }


def test_many_clients_show_the_extremes_and_the_statistics_of_all(tmp_path):
    values = np.random.default_rng(0).random((3, 1000))
    ax = plots.client_metrics(written(tmp_path, values))
    ends = [each[-1, 1] for each in ax.collections[0].get_segments()]
    assert (len(ends), min(ends), max(ends)) == (100, values[-1].min(), values[-1].max())
    expected = [values.mean(axis=1), *np.percentile(values, [10, 90], axis=1)]
    np.testing.assert_allclose([line.get_ydata() for line in ax.lines], expected)


def test_panels_share_the_metric_and_the_axis(tmp_path):
    for lr in (0.2, 0.8):
        written(tmp_path / str(lr), np.full((3, 2), lr), local={"lr": lr})
    panels = plots.draw("client_metrics", groups_of(tmp_path), metric="accuracy").axes
    assert [ax.lines[0].get_ydata()[0] for ax in panels] == [0.1, 0.4]
    assert panels[0].get_ylim() == panels[1].get_ylim()


def test_a_missing_table_or_column_gets_one_line(tmp_path, capsys):
    assert main(["plot", "client_metrics", str(write_run(tmp_path / "without"))]) == 2
    assert "client_eval_every=5" in capsys.readouterr().err
    assert (
        main(["plot", "client_metrics", str(written(tmp_path / "with", np.ones((3, 2)))), "--metric", "acuracy"]) == 2
    )
    assert "metric=acuracy: not in the client_metrics" in capsys.readouterr().err
