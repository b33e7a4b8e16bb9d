"""The user's colours, labels, order and matplotlib style."""

from __future__ import annotations

import itertools
import math
from xml.etree import ElementTree

import matplotlib
import pytest
from matplotlib.colors import to_hex, to_rgb
from matplotlib.figure import Figure
from support.written_runs import FEDBUFF, groups_of, write_run

import fedsim
from fedsim import plots
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.report import make_report
from fedsim.strategies.fedavg import FedAvg


@pytest.fixture(scope="module")
def groups(tmp_path_factory):
    folder = tmp_path_factory.mktemp("styles")
    for seed in (0, 1):
        write_run(folder / f"a{seed}", seed=seed)
        write_run(folder / f"b{seed}", seed=seed, strategy=FEDBUFF)
    return groups_of(folder)


@pytest.mark.parametrize("x", [["time"], ["time", "ratios"]])
def test_a_report_takes_looks_by_method(groups, x):
    style = {"colors": {"FedAvg": "red", "fedbuff": "blue"}, "labels": {"fedavg": r"$\eta$"}}
    lines = make_report(groups).figure(x, order=["fedbuff", "fedavg"], **style).axes[0].lines[:2]
    assert [(each.get_label(), each.get_color()) for each in lines] == [("FedBuff", "blue"), (r"$\eta$", "red")]


def test_a_mistyped_method_is_an_error(groups):
    with pytest.raises(ConfigError, match="did you mean 'FedBuff'"):
        plots.metric_against_time(groups, colors={"fedbuf": "red"})


def test_the_users_cycle_and_font_win(groups):
    with matplotlib.rc_context({"axes.prop_cycle": "cycler(color=['#123456', '#654321'])", "axes.labelsize": 13}):
        ax = plots.metric_against_time(groups)
    assert [to_hex(each.get_color()) for each in ax.lines] == ["#123456", "#654321"]
    assert ax.xaxis.label.get_fontsize() == 13


def test_the_cycle_of_the_users_axes_goes_on(groups):
    ax = Figure().subplots()
    ax.set_prop_cycle(color=["#111111", "#222222", "#333333"])
    ax.plot([0, 1])
    plots.metric_against_time(groups, ax)
    assert [to_hex(each.get_color()) for each in ax.lines] == ["#111111", "#222222", "#333333"]


def test_a_report_draws_on_the_users_axes(groups):
    figure = Figure()
    curves, ratios = figure.subplots(1, 2)
    assert make_report(groups).figure(["time", "ratios"], ax=[curves, ratios], labels=["A", "B"]) is figure
    assert {each.get_text() for each in ratios.get_yticklabels()} == {"A", "B"}
    with pytest.raises(ConfigError, match="needs 2 axes"):
        make_report(groups).figure(ax=curves)


def test_a_label_names_one_group_and_a_strategy_all_of_its_groups(groups):
    runs = dict.fromkeys(["FedAvg", "FedAvg, deadline"], groups["fedavg"])
    assert len(plots.metric_against_time(runs, order=["FedAvg"]).lines) == 1
    assert len(plots.metric_against_time(runs, order=["fedavg"]).lines) == 2


def test_ten_methods_differ_clearly(tmp_path):
    names = "fedavg fedavg fedavg_m scaffold scaffold_m fedadmm fedau fedbuff fedprox fedadam".split()  # noqa: SIM905
    runs = {
        f"{name} {index}": write_run(tmp_path / str(index), strategy={"_target_": f"fedsim.strategies.{name}.{name}"})
        for index, name in enumerate(names)
    }
    for one, other in itertools.combinations(plots.metric_against_time(runs).lines, 2):
        assert math.dist(to_rgb(one.get_color()), to_rgb(other.get_color())) > 0.25
        assert one.get_marker() != other.get_marker()


@pytest.mark.parametrize("layout", ["constrained", "tight afterwards", "none"])
def test_notes_and_legends_stay_below_a_small_panel(groups, layout):
    figure = Figure(figsize=(6.75, 4.5), layout="constrained" if layout == "constrained" else None)
    panels = figure.subplots(2, 3)[:, 0]
    for ax in panels:
        plots.metric_against_time(groups, ax, band="interval", legend=True)
    if layout == "tight afterwards":
        figure.tight_layout()
    figure.draw_without_rendering()
    for ax, floor in zip(panels, [panels[1].bbox.y1, 0], strict=True):
        note, legend = ax.texts[0].get_window_extent(), ax.get_legend().get_window_extent()
        assert ax.bbox.x0 <= note.x0 < note.x1 <= ax.bbox.x1
        assert floor <= note.y0 < note.y1 <= legend.y0 < legend.y1 <= ax.xaxis.label.get_window_extent().y0


def test_flags_style_a_figure_and_only_math_labels_are_formulas(groups, tmp_path):
    (tmp_path / "own.mplstyle").write_text("axes.facecolor: abcdef\nsvg.fonttype: none")
    folder, out = groups["fedavg"][0].path.parent, tmp_path / "time.svg"
    flags = ["--label", "fedavg=$5 or $6", "--math-label", r"fedbuff=$\eta=1$", "--color", "fedbuff=#123456"]
    with matplotlib.rc_context():
        assert main(["plot", "time", str(folder), f"--out={out}", f"--style={tmp_path}/own.mplstyle", *flags]) == 0
    texts = ["".join(map(str.strip, each.itertext())) for each in ElementTree.parse(out).findall(".//{*}text")]
    assert {"$5 or $6", "η=1"} <= set(texts)
    assert "#123456" in out.read_text()
    assert "#abcdef" in out.read_text()


def test_a_timeline_explains_itself_and_sets_evaluations_apart():
    run = fedsim.simulate(FedAvg(), fedsim.Quadratic(), clients=8, cohort=8, stop=fedsim.Stop(rounds=20))
    run.events.loc[run.events["client"] == 0, "job"] = "evaluate"
    ax = plots.client_timeline(run, Figure().subplots(), span=(0, 2), max_rows=4)
    assert {"compute", "evaluate"} <= {each.get_text() for each in ax.get_legend().get_texts()}
    colours = {
        each.get_label(): to_hex(each.get_facecolor()[0]) for each in ax.collections if each.get_facecolor().size
    }
    assert colours["evaluate"] != colours["compute"]
    assert " ".join(ax.texts[-1].get_text().split()).startswith("4 of 8 clients, 0 to 2 s of ")
