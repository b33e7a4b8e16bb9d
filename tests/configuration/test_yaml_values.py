"""Values of a yaml file that were probably meant as texts get a warning with their line."""

from __future__ import annotations

import pytest
import yaml

from fedsim.configuration.choices import choices
from fedsim.configuration.compose import compose_run
from fedsim.configuration.yaml_files import read_settings
from fedsim.core.files import yaml_text
from fedsim.core.repeats import run_warnings
from fedsim.studies.definition.base_files import with_bases


def warnings_of(text, folder):
    (folder / "file.yaml").write_text(text)
    with run_warnings() as warned:
        values = read_settings(folder / "file.yaml")
    return values, [each.removeprefix(f"{folder / 'file.yaml'} ") for each in warned]


@pytest.mark.parametrize(
    ("line", "read"),
    [
        ("site: 012", "012 as the number 10"),
        ("sites: [007, -0012]", "-0012 as the number -10"),
        ("site: &first 010", "010 as the number 8"),
        ("1:10: {}", "1:10 as the number 70"),
        ("time: 1:00:00", "1:00:00 as the number 3600"),
        ("time: 0:30.5", "0:30.5 as the number 30.5"),
        ("NO: 1", "the key NO as false"),
        ("countries: {on: 1}", "the key on as true"),
    ],
)
def test_the_warning_has_the_line_and_the_value_stays(line, read, tmp_path):
    values, warned = warnings_of(f"seed: 5\n{line}\n", tmp_path)
    assert warned == [f"line 2: yaml reads {read}; to keep it as text, put it in quotes"]
    assert values == yaml.safe_load(f"seed: 5\n{line}\n")


@pytest.mark.parametrize(
    "value",
    ["'012'", '"1:10"', "!!str 012", "007", "018", "0", "0.012", "012.5", "0x1f", "1:75", "no", "{true: 1}", "1 # 012"],
)
def test_other_values_get_none(value, tmp_path):
    assert warnings_of(f"key: {value}\n", tmp_path)[1] == []


def test_files_that_fedsim_writes_get_none(tmp_path):
    written = {"no": "012", "1:10": ["0:30.5", 10], "flags": {True: "on"}}
    assert warnings_of(yaml_text(written), tmp_path) == (written, [])


def test_a_long_list_gets_ten(tmp_path):
    assert len(warnings_of("sites:\n" + "- 012\n" * 50, tmp_path)[1]) == 10


def test_only_files_that_are_used_get_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text("ports: [22:22]\n")
    (tmp_path / "mine.yaml").write_text("_target_: fedsim.strategies.fedbuff.FedBuff\nbuffer_size: 010\n")
    (tmp_path / "trial.yaml").write_text("strategy: mine\nclients: 0100\n")
    (tmp_path / "first.yaml").write_text("seeds: 010\n")
    with run_warnings() as warned:
        assert "mine" in choices("strategy", tmp_path)
        assert not warned
        compose_run(["experiment=trial.yaml"], tmp_path)
        with_bases({"base": "first.yaml"}, (tmp_path / "trial.yaml",))
    assert {each.split()[0].rpartition("/")[2] for each in warned} == {"mine.yaml", "trial.yaml", "first.yaml"}
