"""The code base keeps its own rules: style, types, layering, sizes."""

from __future__ import annotations

import ast
import tomllib
from collections import Counter
from functools import cache
from pathlib import Path

from support import ROOT

import fedsim

PYTHON = sorted([*ROOT.glob("fedsim/**/*.py"), *ROOT.glob("strategies/*.py")])


def test_no_file_imports_itself_through_others() -> None:
    """Also not through the ``__init__`` of its own package, which import-linter allows."""
    import grimp

    graph = grimp.build_graph("fedsim")
    for each in graph.find_children("fedsim.problems.supervised_state"):  # they name their class in annotations
        graph.remove_import(importer=each, imported="fedsim.problems.supervised")
    for module in sorted(graph.modules - {"fedsim"}):  # which names all public modules for type checkers
        for imported in graph.find_modules_directly_imported_by(module) - {"fedsim"}:
            assert not graph.chain_exists(importer=imported, imported=module), f"{module} and {imported}"


def statements(node: ast.AST) -> list[ast.AST]:
    """All statements within a node. ``ast.walk`` would also visit expressions, which are ten times as many."""
    inner = (each for name in ("body", "orelse", "finalbody", "handlers", "cases") for each in getattr(node, name, ()))
    return [each for child in inner for each in (child, *statements(child))]


@cache
def imports(path: Path) -> list[str]:
    """The imports of a file. Parsing all files takes seconds."""
    found = []
    for node in statements(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            found.append(node.module or "")
    return found


def test_fedsim_never_imports_strategies() -> None:
    guilty = [path for path in ROOT.glob("fedsim/**/*.py") if any("strategies" in name for name in imports(path))]
    assert guilty == []


def test_strategies_import_only_public_names() -> None:
    for path in ROOT.glob("strategies/*.py"):
        ours = [name for name in imports(path) if name.split(".")[0] == "fedsim"]
        assert all(name == "fedsim" or name.startswith("fedsim.strategies.") for name in ours), path
        assert "\nfrom ." not in path.read_text(), "a copy of the file could not import this"


def test_public_names_are_what_they_say() -> None:
    for name in fedsim.__all__:
        assert getattr(fedsim, name) is not None
    assert {"simulate", "__version__"} < set(fedsim.__all__)


def test_an_init_file_only_re_exports() -> None:
    lazily = "import lazy_loader", "if TYPE_CHECKING:\n    from ", "__getattr__, __dir__, __all__ = "
    for path in ROOT.glob("fedsim/*/**/__init__.py"):
        for node in ast.parse(path.read_text()).body[1:]:
            assert (
                isinstance(node, ast.ImportFrom)
                or ast.unparse(node).startswith(("__all__ = ", *lazily))
                or (ast.unparse(node).lstrip("'").startswith(("__version__", "The version")))
            ), path


def test_every_package_is_installed() -> None:
    listed = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["packages"]
    found = {".".join(path.parent.relative_to(ROOT).parts) for path in ROOT.glob("fedsim/**/__init__.py")}
    assert set(listed) == {*found, "fedsim.conf", "fedsim.strategies"}


def test_the_large_packages_have_folders_of_at_most_16_modules() -> None:
    large = [ROOT / "fedsim" / name for name in ("core", "simulation", "problems", "data")]
    sizes = Counter(path.parent for path in PYTHON if any(map(path.is_relative_to, large)))
    assert set(large) <= sizes.keys()
    assert {folder: size for folder, size in sizes.items() if size > 16} == {}


def test_no_test_imports_another() -> None:
    for path in ROOT.glob("tests/**/*.py"):
        assert not [name for name in imports(path) if name.rpartition(".")[2].startswith("test_")], path


def test_every_setting_says_what_it_means() -> None:
    from fedsim.configuration.choices import settings, summary

    for path in sorted(ROOT.glob("conf/**/*.yaml")):
        assert summary(path), path
        if path.parent.name != "experiment":
            silent = [each.key for each in settings(path.parent.name, path) if not each.meaning]
            assert silent == [], path


def test_every_default_is_stated_once() -> None:
    """In the constructor: a yaml file has only settings that differ, of parameters that there are."""
    import yaml

    from fedsim.configuration.choices import EXECUTION, PARTS, PROVIDED, preset
    from fedsim.configuration.constructors import defaults

    for group in (*PARTS, *EXECUTION):
        for path in sorted(ROOT.glob(f"conf/{group}/*.yaml")):
            if preset(path) is not None:
                continue
            written = yaml.safe_load(path.read_text())
            known = defaults(written.pop("_target_"), group, PROVIDED.get(group, ()))
            assert written.keys() <= known.keys(), path
            assert [name for name, value in written.items() if value == known[name] != "???"] == [], path


def test_studies_and_reports_import_no_private_names() -> None:
    found = [
        f"{path.relative_to(ROOT)}: {alias.name}"
        for package in ("studies", "report")
        for path in (ROOT / "fedsim" / package).rglob("*.py")
        for node in statements(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
        if alias.name.startswith("_") and not alias.name.endswith("__")
    ]
    assert found == []
