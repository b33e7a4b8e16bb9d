"""Figures for a paper: lines, bands, names, colours, axes and reference lines."""

from __future__ import annotations

import itertools
from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure
from scipy import stats
from support.written_runs import FEDAVG, FEDBUFF, groups_of, write_run

import fedsim
from fedsim import plots
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.data import Dataset
from fedsim.plots.names import METHOD_NAMES
from fedsim.plots.style import as_png
from fedsim.plots.timeline import timeline_legend
from fedsim.problems.models import Logistic
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff

NINE = ["fedavg", "fedau", "dfedsam_mgs", "fedadmm", "afa_cd", "fedcompass", "scaffold_m", "fedbuff", "fedasync"]

BY_SEED = np.array([[0.0, 0.4, 0.4, 0.8], [0.1, 0.1, 0.4, 0.9], [0.2, 0.2, 0.2, 0.2]])
"""The values of the runs of ``seeds`` at the times 0, 2, 3 and 4, each from the evaluation before."""


@pytest.fixture(scope="module")
def seeds(tmp_path_factory):
    folder = tmp_path_factory.mktemp("seeds")
    write_run(folder / "0", seed=0, table={"accuracy": [0.0, 0.4, 0.8], "time": [0.0, 2.0, 4.0]})
    write_run(folder / "1", seed=1, table={"accuracy": [0.1, 0.4, 0.9], "time": [0.0, 3.0, 4.0]})
    write_run(folder / "2", seed=2, table={"accuracy": [0.2, 0.6], "time": [0.0, 8.0]})
    return groups_of(folder)


@pytest.fixture(scope="module")
def nine(tmp_path_factory):
    folder = tmp_path_factory.mktemp("nine")
    for name in NINE:
        write_run(folder / name, strategy=FEDAVG | {"name": name})
    return groups_of(folder)


def legend_of(figure):
    return [text.get_text() for text in figure.legends[0].get_texts()]


@pytest.mark.parametrize(
    ("band", "name", "ends"),
    [
        (None, "mean and range of 3 seeds", (BY_SEED.min(0), BY_SEED.max(0))),
        ("std", "standard deviation", (BY_SEED.mean(0) - stats.tstd(BY_SEED), BY_SEED.mean(0) + stats.tstd(BY_SEED))),
        ("stderr", "standard error", (BY_SEED.mean(0) - stats.sem(BY_SEED), BY_SEED.mean(0) + stats.sem(BY_SEED))),
        ("interval", "95 % confidence interval", stats.t.interval(0.95, 2, BY_SEED.mean(0), stats.sem(BY_SEED))),
    ],
)
def test_a_curve_is_the_mean_of_steps_with_the_band_that_it_names(seeds, band, name, ends):
    ax = plots.metric_against_time(seeds, band=band, steps=True)
    (line,) = ax.lines
    assert line.get_drawstyle() == "steps-post"
    np.testing.assert_allclose(line.get_data(), [[0, 2, 3, 4], BY_SEED.mean(0)])
    corners = ax.collections[0].get_paths()[0].vertices
    flat = corners[:-1][corners[:-1, 0] != corners[1:, 0]]  # the band's horizontal edges
    lefts = np.minimum(corners[:-1, 0], corners[1:, 0])[corners[:-1, 0] != corners[1:, 0]]
    heights = [flat[lefts == x, 1] for x in (0, 2, 3)]
    np.testing.assert_allclose([list(map(min, heights)), list(map(max, heights))], np.array(ends)[:, :3], atol=1e-12)
    assert name in ax.figure.legends[0].get_title().get_text()


def test_straight_lines_join_the_evaluations_of_each_seed(seeds):
    lines = plots.metric_against_time(seeds, band="seeds").lines
    by_seed = [[0.0, 0.4, 0.6, 0.8], [0.1, 0.3, 0.4, 0.9], [0.2, 0.3, 0.35, 0.4]]
    assert {line.get_drawstyle() for line in lines} == {"default"}
    np.testing.assert_allclose([line.get_ydata() for line in lines], [np.mean(by_seed, axis=0), *by_seed])


def test_a_long_run_shows_every_evaluation(tmp_path):
    values = np.random.default_rng(0).random(1000)
    (line,) = plots.metric_against_rounds(write_run(tmp_path / "a", table={"accuracy": values})).lines
    np.testing.assert_array_equal(line.get_ydata(), values)


def test_single_seeds_are_lines_and_the_band_is_named_on_the_axes_of_the_user(seeds):
    ax = plots.metric_against_time(seeds, Figure().subplots(), band="seeds", steps=True)
    np.testing.assert_allclose([line.get_ydata() for line in ax.lines[1:]], BY_SEED)
    assert not ax.collections
    assert [text.get_text() for text in ax.texts] == ["mean of 3 seeds; thin lines: single seeds"]


def test_a_smoothed_curve_is_a_mean_over_the_past_and_says_so(seeds):
    ax = plots.metric_against_time(seeds["fedavg"][1], smooth=0.5, steps=True)
    times, values = ax.lines[0].get_data()
    # The run has 0.1 until the time 3, and 0.4 from then on.
    np.testing.assert_allclose(values[1:], 0.1 + 0.3 * np.maximum(times[1:] - 3, 0) / (times[1:] / 2))
    assert "smoothed over the last 50 %" in ax.figure.legends[0].get_title().get_text()


@pytest.mark.parametrize("scale", ["linear", "log"])
def test_smoothing_averages_the_straight_lines_between_evaluations(seeds, scale):
    xs, ys = np.array([0.0, 3, 4]), np.array([0.1, 0.4, 0.9])
    times, values = plots.metric_against_time(seeds["fedavg"][1], smooth=0.5, xscale=scale).lines[0].get_data()
    windows = times[:, None] * (1 - (np.arange(2000) + 0.5) / 4000)
    np.testing.assert_allclose(values, np.interp(windows, xs, ys).mean(1), atol=1e-6)


def test_own_methods_stand_out_and_never_have_the_colour_of_a_main_method(nine, tmp_path):
    main_colours = {line.get_color() for line in plots.metric_against_time(nine, order=NINE[:7]).lines}
    own = write_run(tmp_path / "a", strategy={"_target_": "mine.FedAvg"})
    rule = write_run(tmp_path / "b", local={"_target_": "mine.Rule"})
    for run in (own, rule):
        ours, users = plots.metric_against_time({"A": nine["fedavg"], "B": run}).lines
        assert (ours.get_color(), users.get_color()) == ("#0072B2", "#DC0050")
        assert users.get_linewidth() > ours.get_linewidth()
    lines = plots.metric_against_time(dict.fromkeys("ABCDEFGHI", own)).lines
    assert main_colours.isdisjoint(line.get_color() for line in lines)
    rival = write_run(tmp_path / "c", strategy=FEDBUFF, local={"_target_": "mine.Rule"})
    assert plots.metric_against_time({"A": rule, "B": rival}).lines[0].get_color() == "#0072B2"


def test_the_first_rise_does_not_take_most_of_the_height(tmp_path):
    write_run(tmp_path / "a", table={"accuracy": [0.1, 0.7, 0.8, 0.9], "time": [0.0, 2.0, 50.0, 100.0]})
    assert 0.4 < plots.metric_against_time(tmp_path).get_ylim()[0] < 0.7
    assert plots.overview(tmp_path, "accuracy", targets=[0.3], x=["time"]).axes[0].get_ylim()[0] < 0.3


def test_no_two_methods_have_the_same_marker(nine, tmp_path):
    others = [FEDAVG | {"name": "fednova"}, FEDAVG | {"name": "mifa"}, {"_target_": "mine.A"}, {"_target_": "mine.B"}]
    more = {str(number): write_run(tmp_path / str(number), strategy=each) for number, each in enumerate(others)}
    lines = plots.metric_against_time(nine | more).lines
    assert len({str(line.get_marker()) for line in lines}) == len({line.get_color() for line in lines}) == 13


def test_limits_and_scales(seeds):
    ax = plots.metric_against_time(seeds, xlim=(2.5, 3.5), ylim=(0.2, None), xscale="log", yscale="log")
    assert (ax.get_xscale(), ax.get_yscale(), ax.get_xlim(), ax.get_ylim()[0]) == ("log", "log", (2.5, 3.5), 0.2)
    assert ax.get_ylim()[1] > BY_SEED.mean(0).max()
    np.testing.assert_array_equal(ax.lines[0].get_xdata(), [2, 3, 4])
    with pytest.raises(ConfigError, match="ylim: the data are between"):
        plots.metric_against_time(seeds, ylim=(70, None))
    with pytest.raises(ConfigError, match="did you mean 'band'"):
        plots.metric_against_time(seeds, bands="range")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("time --band rnage", "did you mean 'range'"),
        ("time --smooth 5", "must be a share from 0 to 1"),
        ("time --xlim 3", "must be LOW,HIGH"),
        ("time --xlim 3,1", "the lower limit must be less"),
        ("time --ylim nan,1", "ylim=nan"),
        ("time --xlim 0,5 --xscale log", "must be > 0 on a logarithmic axis"),
        ("partition --band range", "band=range: has no effect on the figure partition"),
        ("time --label fedagv=Ours", "did you mean 'fedavg'"),
        ("time --label fedavg=", "needs a text"),
    ],
)
def test_wrong_flags_get_one_line(seeds, words, said, capsys):
    folder = seeds["fedavg"][0].path.parent
    assert main(["plot", *words.split(), str(folder)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert said in line
    assert not (folder / "figures").exists()


def test_nine_methods_fit_a_column_with_their_names_and_keep_their_styles(nine):
    figure = plots.draw("time", nine)
    assert figure._repr_png_().startswith(b"\x89PNG")
    assert {"FedAvg", "SCAFFOLD-M", "DFedSAM-MGS"} < set(legend_of(figure))
    legend, (ax,) = figure.legends[0], figure.axes
    boxes = [text.get_window_extent() for text in legend.get_texts()]
    assert not any(one.overlaps(other) for one, other in itertools.combinations(boxes, 2))
    assert legend.get_window_extent().width <= figure.bbox.width
    assert ax.get_position().height * figure.get_figheight() > 1.6
    colours = dict(zip(nine, (line.get_color() for line in ax.lines), strict=True))
    assert len(set(colours.values())) == len({line.get_marker() for line in ax.lines}) == 9
    for names in (["scaffold_m"], ["fedbuff", "fedau"]):
        drawn = plots.metric_against_bytes({f"my {name}": nine[name] for name in names})
        assert [line.get_color() for line in drawn.lines] == [colours[name] for name in names]


def test_every_strategy_has_a_name():
    assert {path.stem for path in Path(__file__).parents[2].glob("conf/strategy/*.yaml")} == set(METHOD_NAMES)


def test_labels_are_text(nine):
    labels = ["_hidden", r"$\frac{$ 5", "$a_b$", "=1"]
    ax = plots.metric_against_time(dict(zip(labels, nine.values(), strict=False)))
    assert [text.replace(r"\$", "$") for text in legend_of(ax.figure)] == labels
    assert len(ax.get_legend_handles_labels()[1]) == 4
    assert as_png(ax.figure, dpi=30)  # a broken formula would raise an error here


def test_a_reference_is_a_horizontal_line_that_leaves_the_axis_and_the_target_alone(tmp_path):
    write_run(tmp_path / "a", time_limit=20)
    write_run(tmp_path / "b", time_limit=20, strategy=FEDBUFF)
    local = {"_target_": "fedsim.strategies.local.Local"}
    for seed, final in enumerate((0.3, 0.5)):
        table = {"accuracy": [0.1, 0.6, final], "time": [0.0, 1e3, 2e3]}
        write_run(tmp_path / f"c{seed}", seed=seed, strategy=local, rounds=9, table=table)
    ax = plots.metric_against_time(tmp_path)
    assert legend_of(ax.figure) == ["FedAvg", "FedBuff", "Local only"]
    np.testing.assert_allclose(ax.lines[2].get_ydata(), [0.4, 0.4])
    assert ax.get_xlim()[1] < 21
    comparison = fedsim.report.make_report(tmp_path).comparison
    assert (comparison.target.level, comparison.summaries[0]["local"].time.n) == (0.9, 0)


def test_the_timeline_shows_gossip_from_sending_to_the_last_arrival():
    run = fedsim.simulate(DFedAvg(), fedsim.Quadratic(), clients=4, cohort=4, stop=fedsim.Stop(rounds=2))
    ax = plots.client_timeline(run)
    (bars,) = [each for each in ax.collections if each.get_label() == "gossip"]
    drawn = {(round(box.intervaly.mean()), box.x0, box.x1) for box in (path.get_extents() for path in bars.get_paths())}
    links = run.links.dropna(subset="arrived")
    assert drawn == {(link.src, link.sent, link.arrived) for link in links.itertuples()} != set()
    assert "gossip" in [entry.get_label() for entry in timeline_legend([ax])]


def test_a_partition_is_drawn_once_with_the_names_of_classes():
    data = Dataset.from_arrays(np.eye(60, 3, dtype=np.float32), np.array(["cat", "$dog$", "eel"] * 20))

    def run(strategy, clients):
        problem = fedsim.Classification(data, Logistic())
        return fedsim.simulate(strategy, problem, clients=clients, cohort=2, stop=fedsim.Stop(rounds=1))

    groups = {"a": [run(FedAvg(), 3)], "b": [run(FedBuff(), 3)]}
    (ax,) = [each for each in plots.draw("partition", groups).axes if each.images]
    assert [text.get_text() for text in ax.get_yticklabels()] == [r"\$dog\$", "cat", "eel"]
    figure = plots.draw("partition", groups | {"c": [run(FedAvg(), 4)]})
    assert [each.get_title() for each in figure.axes if each.images] == ["clients=3", "clients=4"]


def test_a_notebook_shows_figures_and_reports(seeds):
    import nbclient
    import nbformat

    folder = str(seeds["fedavg"][0].path.parent)
    codes = [f"import fedsim; fedsim.plots.metric_against_time({folder!r})", f"fedsim.report.make_report({folder!r})"]
    book = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(code) for code in codes])
    nbclient.NotebookClient(book, kernel_name="python3", timeout=600, startup_timeout=600).execute()
    figure, report = ([kind for output in cell.outputs for kind in output.get("data", {})] for cell in book.cells)
    assert figure.count("image/png") == report.count("text/html") == 1
