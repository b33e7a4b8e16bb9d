"""Characters that the font lacks get one line."""

import io
import warnings

import matplotlib
import pytest
from support.written_runs import made_up_run

from fedsim import plots
from fedsim.plots.fonts import one_font_warning


def save(groups, **options):
    runs = {label: [made_up_run(accuracy=[0.1, 0.5])] for label in groups}
    figure = plots.metric_against_time(runs, **options).figure
    for kind in ("png", "pdf", "svg"):
        figure.savefig(io.BytesIO(), format=kind, bbox_inches="tight")


@pytest.mark.parametrize("labels", [None, [r"近端 $\mu$", "ᶁ"]])
def test_one_line_replaces_the_warnings_of_matplotlib(labels, caplog, recwarn):
    save(["联邦平均", "연합"], labels=labels)
    (line,) = caplog.messages
    assert "font.family" in line
    assert not recwarn.list


def test_a_font_with_the_characters_or_another_label_is_a_remedy(caplog, recwarn):
    with matplotlib.rc_context({"font.family": "STIXGeneral"}):
        save(["联邦平均", "B"], labels=["A", "ᶁ"])
    assert not caplog.messages
    assert not recwarn.list


def test_other_warnings_are_shown():
    with pytest.warns(UserWarning, match="another"), one_font_warning():
        warnings.warn("another", stacklevel=1)
