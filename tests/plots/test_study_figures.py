"""The default figure of a study, and the label of its varied setting."""

from __future__ import annotations

import matplotlib
import pytest

import fedsim
from fedsim.cli.main import main
from fedsim.report import make_report
from fedsim.report.figures import vary_figure

pytestmark = pytest.mark.slow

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
    with pytest.raises(fedsim.ConfigError, match="is not the setting of vary"):
        fedsim.compare(STUDY | {"figure": more["figure"]}, out=tmp_path)
