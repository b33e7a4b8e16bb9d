"""The default figure of a study, and the label of its varied setting."""

from __future__ import annotations

import re

import matplotlib
import pytest
from matplotlib.figure import Figure

import fedsim
from fedsim.cli.main import main
from fedsim.report import make_report
from fedsim.report.writing.figures import vary_figure

STUDY = {
    "settings": {"model": "logistic", "clients": 4, "cohort": 4, "local.steps": 2, "eval_every": 2},
    "budget": {"rounds": 5},
    "seeds": [0, 1],
    "methods": {"FedAvg": {"strategy": "fedavg"}},
}


@pytest.mark.parametrize(("budget", "label"), [({"rounds": 5}, "round"), ({"updates": 20}, "updates received")])
def test_without_a_target_curves_follow_the_budget_to_the_value_of_the_table(tmp_path, budget, label):
    methods = {**STUDY["methods"], "FedBuff": {"strategy": "fedbuff"}}
    result = fedsim.compare(STUDY | {"budget": budget, "methods": methods}, out=tmp_path, jobs=1)
    for figure in (result.figure(), result.report.figure(), make_report(fedsim.load(tmp_path)).figure()):
        assert figure.axes[0].get_xlabel() == label
        assert [line.get_ydata()[-1] for line in figure.axes[0].lines] == pytest.approx(list(result.table["final"]))


def test_a_varied_setting_has_the_users_label_and_deviations(tmp_path):
    more = {"vary": {"local.lr": [0.01, 0.1]}, "figure": {"labels": {"local.lr": "$1 or $2"}}}
    result = fedsim.compare(STUDY | more, out=tmp_path, jobs=1)
    report = make_report(tmp_path)
    assert result.figure().axes[0].get_title() == report.figure().axes[0].get_title() == r"\$1 or \$2 = 0.01"
    assert report.figure(labels={"local.lr": r"$\eta$"}).axes[0].get_title() == r"$\eta$ = 0.01"
    assert report.table().frame.columns.names[1] == "$1 or $2"
    bars = vary_figure(report._outcomes, None, {"band": "std"}).axes[0].collections[0].get_segments()
    deviations = fedsim.load(tmp_path).table.groupby("local.lr")["late_accuracy"].std()
    assert [(high - low) / 2 for (_, low), (_, high) in bars] == pytest.approx(list(deviations))
    for name, flag in (("vary", "--label"), ("cost", "--math-label"), ("rounds", "--label")):
        out = tmp_path / f"{name}.svg"
        with matplotlib.rc_context({"svg.fonttype": "none"}):
            assert main(["plot", name, str(tmp_path), flag, "local.lr=stepsize", "--band=std", f"--out={out}"]) == 0
        assert "stepsize" in out.read_text()
        assert "deviation" in out.read_text()


def test_the_labels_of_a_study_are_in_all_its_tables_and_figures(tmp_path, capsys):
    labels = {"local.steps": "τ", "accuracy": "mAcc", "local.lr": "η", "acuracy": "x"}
    methods = {"A": {"strategy": "fedavg", "grid": {"local.lr": [0.1, 0.2]}}, "B": {"strategy": "fedavg"}}
    claims = [{"text": "A wins", "method": "A", "against": ["B"], "by": "late"}]
    study = STUDY | {"vary": {"local.steps": [1, 2]}, "methods": methods, "claims": claims}
    study["settings"] = {key: each for key, each in STUDY["settings"].items() if key != "local.steps"}
    result = fedsim.compare(study | {"figure": {"labels": labels}}, out=tmp_path, jobs=1, table=True, format="latex")
    assert capsys.readouterr().out.endswith((tmp_path / "report_std.tex").read_text())
    (warning,) = (line for line in result.report.warnings if "labels" in line)
    assert warning.startswith("figure.labels: acuracy: has no effect")
    for name in ("report.md", "report_table.tex", "report_std.tex", "report_std.md", "tuning.md"):
        text = re.sub(
            "Warning: .*|.*, chosen by .*|The cases of the warnings(?s:.*)", "", (tmp_path / name).read_text()
        )
        assert "mAcc" in text
        assert not re.findall(r"(?i:accuracy)|MAcc|local\.\w+", text), name
    assert set(result.table["metric"]) == {"accuracy"}
    for report in (result.report, make_report(tmp_path)):
        assert report.figure().axes[0].get_ylabel() == vary_figure(report._outcomes).axes[0].get_ylabel() == "mAcc"
    ax = Figure().subplots()
    fedsim.plots.metric_against_time(tmp_path, ax)
    assert (ax.get_ylabel(), ax.lines[0].get_label()) == ("mAcc", "A, τ=1")
