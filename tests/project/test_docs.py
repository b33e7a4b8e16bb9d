"""The links, the index and the generated pages of the docs are right, and the experiments' commands are valid."""

from __future__ import annotations

import ast
import inspect
import re
import runpy
from pathlib import Path
from typing import Any

import pytest
from support import ROOT, manual

import fedsim
from fedsim import Federation, Reply, Task
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.configuration.overrides import expand
from fedsim.core.records.method_names import FAMILIES

PAGES = [ROOT / name for name in manual.PAGES]
COMPATIBILITY = "docs/reference/compatibility.md"


def page(name: str) -> str:
    return (ROOT / name).read_text()


def test_links_lead_to_files() -> None:
    for path in [*PAGES, ROOT / "ARCHITECTURE.md", ROOT / "SECURITY.md", *ROOT.glob("experiments/*/README.md")]:
        for target in re.findall(r"\]\((?!https?:)([^)#]+)", path.read_text()):
            assert (path.parent / target).exists(), f"{path.relative_to(ROOT)}: {target}"


def test_links_lead_to_headings() -> None:
    for path in PAGES:
        for target, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#([^)]+)", path.read_text()):
            headings = re.findall(r"^#+ (.+)", (path.parent / (target or path.name)).read_text(), re.M)
            anchors = [re.sub(r"[^\w -]", "", each.lower()).replace(" ", "-") for each in headings]
            assert anchor in anchors, f"{path.relative_to(ROOT)}: {target}#{anchor}"


def test_every_page_is_in_the_index() -> None:
    index = page("docs/README.md")
    assert all(f"({path.relative_to(ROOT / 'docs')})" in index for path in PAGES[1:] if path.name != "README.md")


def test_each_generated_row_of_a_strategy_is_in_one_family(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", "strategy", "--format", "markdown"]) == 0
    table = capsys.readouterr().out
    families = page("docs/reference/strategies.md").partition("## Families")[2].partition("\n## ")[0]
    without_traffic = [re.sub(r"[^|]*\|$", "", row) for row in table.splitlines()[2:]]
    assert sorted(re.findall(r"^\| `\w+` .*", families, re.M)) == sorted(without_traffic)
    listed = {each.split("\n")[0]: re.findall(r"^\| `(\w+)` ", each, re.M) for each in families.split("\n### ")[1:]}
    assert listed == {family: list(names) for family, names in FAMILIES.items()}
    for path in (ROOT / "conf/strategy").glob("*.yaml"):
        assert f"| `{path.stem}` |" in table


def described_members(kind: type) -> set[str]:
    """Return the members that the site's page "Python API" shows: those with a docstring, or under "Attributes"."""
    source = inspect.getsource(kind)
    of_class = re.findall(r"^    (\w+): ", (inspect.getdoc(kind) or "").partition("\nAttributes:")[2], re.M)
    fields = re.findall(r'^    (\w+): .*\n    """', source, re.M)
    (definition,) = ast.parse(source).body
    assert isinstance(definition, ast.ClassDef)
    methods = [each.name for each in definition.body if isinstance(each, ast.FunctionDef) and ast.get_docstring(each)]
    return {*of_class, *fields, *methods}


def test_the_reference_has_all_that_a_strategy_can_read() -> None:
    text = page("docs/reference/interfaces.md")
    for variable, kind in (("fed", Federation), ("reply", Reply), ("task", Task)):
        assert kind.__name__ in fedsim.__all__  # which gives the class an entry in "Python API"
        names = re.findall(r"^    (?:def )?([a-z]\w*)[(:]", inspect.getsource(kind), re.M)  # not the deprecated ones
        assert names
        described = described_members(kind)
        assert [name for name in names if name not in described and f"`{variable}.{name}`" not in text] == []


def test_table_reads_a_strategy_of_ones_own_without_running_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("strange.py").write_text(
        '"""Strange (A, B 2031, arXiv\n3101.00001).\n\nTraffic   7 d (x, (y, z)) down, 1 d\n   up; etc."""\n\n1 / 0'
    )
    Path("strange.yaml").write_text("# Strange: it is (A, B 2031)\n_target_: strange.Strange\n")
    Path("lost.yaml").write_text("# Nowhere f(x)\n_target_: nowhere.Lost\n")
    assert main(["list", "strategy", "--format", "markdown"]) == 0
    table = capsys.readouterr().out
    assert "| `strange` | Strange: it is | [A, B 2031](https://arxiv.org/abs/3101.00001) | 7 d down, 1 d up |" in table
    assert "| `lost` | Nowhere f(x) |  |  |" in table


@pytest.fixture(scope="module")
def generator() -> dict[str, Any]:
    """The names of the script that writes the page on what works with what."""
    return runpy.run_path(str(ROOT / "docs/generate.py"))


def test_page_on_compatibility_is_the_generated_one(generator: dict[str, Any]) -> None:
    assert page(COMPATIBILITY) == generator["page"](), "run python docs/generate.py"


@pytest.mark.parametrize("experiment", ["codecs", "defences", "lm", "coding"])
def test_every_command_of_an_experiment_composes(experiment: str, tmp_path: Path) -> None:
    shown = manual.commands(f"experiments/{experiment}/README.md")
    sweeps = [command.split()[3:] for command in shown if command.startswith("fedsim run -m")]
    assert sweeps
    for sweep in sweeps:
        Assembly(*compose_run(expand(sweep)[-1], tmp_path))


def test_the_table_of_defences(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    small = ["clients=9", "cohort=5", "rounds=1", "aggregator=median", f"out={tmp_path / 'runs'}"]
    assert main(["run", "-m", "-j", "1", "experiment=defences", "attack=none,noise,sign_flip,alie", *small]) == 0
    capsys.readouterr()
    runpy.run_path(str(ROOT / "experiments/defences/summary.py"))["main"]([str(tmp_path / "runs")])
    assert re.fullmatch(r"\| median \| fedavg( \| 0\.\d{3} ± nan){4} \|", capsys.readouterr().out.splitlines()[-1])
