"""What a study says that it does not show stands beside its verdict."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.studies.definition.file import read_study

TEXT = "<script>[bold]Few *digits*[/bold] ${seed}"
STUDY = {
    "settings": {"data": "digits", "model": "logistic", "clients": 2, "cohort": 2, "local.steps": 1},
    "budget": {"rounds": 1},
    "seeds": [0],
    "methods": {"FedAvg": {"strategy": "fedavg"}, "FedProx": {"strategy": "fedprox"}},
    "limitations": [
        TEXT,
        {"text": "No skew", "when": {"partition": ["iid"]}},
        {"text": "No", "when": {"clinets": 2}},
    ],
}


@pytest.mark.parametrize("scenarios", [{}, {"Even": {"partition": "iid"}, "Skewed": {}}])
def test_all_formats_have_the_limitations_that_hold(scenarios: dict[str, Any], tmp_path: Path, capsys) -> None:
    result = fedsim.compare({**STUDY, "scenarios": scenarios}, out=tmp_path, jobs=1, html=True)
    wanted = [TEXT, "Even: No skew"] if scenarios else [TEXT]
    assert result.report.limitations == wanted
    assert result.report.notes[-1].endswith("no method has clinets=2")
    assert any("unknown key clinets" in line for line in result.report.warnings)
    assert main(["report", str(tmp_path)]) == 0
    for text in (str(result), repr(result), capsys.readouterr().out):
        assert f"\nLimitation: {TEXT}\n" in text
    for text in (*((tmp_path / f"report.{kind}").read_text() for kind in ("md", "html")), result._repr_html_()):
        assert "&lt;script" in text
        assert "<script>" not in text
    assert yaml.safe_load((tmp_path / "chosen.yaml").read_text())["limitations"] == STUDY["limitations"]


@pytest.mark.parametrize("entry", [{"Note": "a colon"}, " ", None, [], {"text": "a", "when": "b"}, {"when": {}}])
def test_a_wrong_entry_is_named(entry: Any) -> None:
    with pytest.raises(ConfigError, match=r"^limitations=.*: must be text, "):
        read_study({**STUDY, "limitations": [entry]}, {})


def cases_without_fixed_time(name: str, folder: Path, *overrides: str, **own: Any) -> list[str]:
    """Run FedAvg of an included study briefly, and return the cases whose limitations name ``compute.startup``."""
    others = [each.label for each in read_study({"base": name}, {}).methods if each.label != "FedAvg"]
    study = {"base": name, "methods": dict.fromkeys(others), "claims": None, "budget": {"rounds": 1}, "seeds": [0]}
    result = fedsim.compare(study | own, *overrides, out=folder, jobs=1)
    return [case.label for case in result.cases if any("compute.startup" in text for text in case.limitations)]


@pytest.mark.parametrize("name", ["methods", "fedcompass"])
def test_a_study_of_stragglers_says_when_tasks_have_no_fixed_time(name: str, tmp_path: Path) -> None:
    table = tmp_path / "devices.csv"
    table.write_text("device,seconds_per_step,startup\nphone,0.1,2\n")
    scenarios = {
        "Default": {},
        "Zero": {"compute.startup": 0},
        "Equal": {"compute": "constant"},
        "One": {"compute.startup": 1},
        "Measured": {"compute": "trace", "compute.path": str(table)},
    }
    assert cases_without_fixed_time(name, tmp_path / "study", scenarios=scenarios) == ["Default", "Zero", "Equal"]
    assert not cases_without_fixed_time(name, tmp_path / "study", "compute.startup=1")


@pytest.mark.parametrize("name", ["methods", "fedcompass"])
def test_a_stored_run_without_the_setting_has_no_fixed_time(name: str, tmp_path: Path) -> None:
    assert not cases_without_fixed_time(name, tmp_path, limitations=None)
    (path,) = tmp_path.glob("final/*/config.yaml")
    config = yaml.safe_load(path.read_text())
    del config["compute"]["startup"]
    path.write_text(yaml.safe_dump(config))
    assert cases_without_fixed_time(name, tmp_path)
    assert yaml.safe_load(path.read_text()) == config  # the run is reused
