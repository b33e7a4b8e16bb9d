"""The boundary of the simulator, which `pyproject.toml` states for import-linter."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SETTINGS = (ROOT / "pyproject.toml").read_text()
CONTRACTS = tomllib.loads(SETTINGS)["tool"]["importlinter"]["contracts"]
BOUNDARY = next(each for each in CONTRACTS if each.get("id") == "simulator")

LOADED = """
import json, sys, fedsim
{}
print(json.dumps({{each.__name__: each.__file__ for name, each in sys.modules.items()
                   if name.startswith("fedsim") and vars(each).get("__file__")}}))
"""


@pytest.mark.parametrize("package", ["devices", "problems", "data", "training", "pool"])
def test_each_module_of_a_divided_package_is_on_one_side(package: str) -> None:
    paths = (ROOT / "fedsim" / package).iterdir()
    found = {path.stem for path in paths if path.suffix == ".py" or (path / "__init__.py").exists()} - {"__init__"}
    listed = [*BOUNDARY["source_modules"], *BOUNDARY["forbidden_modules"]]
    assert sorted(each for each in listed if each.startswith(f"fedsim.{package}.")) == [
        f"fedsim.{package}.{name}" for name in sorted(found)
    ]


def test_the_boundary_has_few_exceptions_and_none_with_a_wildcard() -> None:
    assert len(BOUNDARY["ignore_imports"]) <= 5
    assert not any("*" in each for each in BOUNDARY["ignore_imports"])


@pytest.mark.parametrize("code", ["import fedsim.simulation.engine", "fedsim.Strategy"])
def test_a_new_process_loads_only_the_simulator(code: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", LOADED.format(code)]
    files = json.loads(subprocess.run(command, cwd=tmp_path, capture_output=True, check=True).stdout)
    implementations = ("problems.supervised", "problems.gradients", "data.dataset", "training.native", "pool.inline")
    assert not {f"fedsim.{each}" for each in implementations} & files.keys()


def test_imports_for_types_keep_all_other_contracts(tmp_path: Path) -> None:
    start = SETTINGS.index("exclude_type_checking_imports")
    end = SETTINGS.index("[[tool.importlinter.contracts]]", SETTINGS.index('id = "simulator"'))
    (settings := tmp_path / "types.toml").write_text(SETTINGS[:start] + SETTINGS[end:])
    command = [Path(sys.executable).with_name("lint-imports"), "--config", settings, "--no-cache"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert f"{len(CONTRACTS) - 1} kept, 0 broken" in done.stdout, done.stdout


def test_the_modules_of_a_lazy_package_are_its_attributes(monkeypatch: pytest.MonkeyPatch) -> None:
    import fedsim.data.partitions

    monkeypatch.delattr(fedsim.data, "partitions")
    assert fedsim.data.partitions.Iid is fedsim.data.Iid
    assert not hasattr(fedsim.data, "partition")
