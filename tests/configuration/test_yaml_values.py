"""A value in a yaml file means what it means on the command line."""

from __future__ import annotations

import json

import pytest
from hydra.core.override_parser.overrides_parser import OverridesParser

import fedsim
from fedsim.cli.deploy import deployment_settings
from fedsim.cli.main import main
from fedsim.configuration.compose import compose_run
from fedsim.configuration.yaml_files import read_settings
from fedsim.core.disk.files import yaml_text


def read(text, folder):
    (folder / "file.yaml").write_text(text)
    return read_settings(folder / "file.yaml")


@pytest.mark.parametrize(
    "written",
    ["012", "007", "-0012", "018", "0", "12", "1_000", "1:10", "1:00:00", "0:30.5", "1e-3", "-.5", "5.", "2024-01-05"],
)
def test_a_scalar_is_read_as_hydra_reads_it(written, tmp_path):
    expected = OverridesParser.create().parse_override(f"key={written}").value()
    values = read(f"key: {written}\nlisted: [{written}]\n", tmp_path)
    assert repr(values) == repr({"key": expected, "listed": [expected]})


def test_a_switch_is_a_truth_value_but_a_key_is_text(tmp_path):
    values = read("NO: yes\ncountries: {on: off, 012: 1, 1:10: 2, 3: 4, 1.1: 5, 1.10: 6}\n", tmp_path)
    assert values == {"NO": True, "countries": {"on": False, "012": 1, "1:10": 2, 3: 4, 1.1: 5, "1.10": 6}}


def test_a_repeated_key_is_refused_but_may_replace_a_merged_one(tmp_path):
    assert read("a: &a {x: 1, y: 2}\nb: {<<: *a, x: 3}\n", tmp_path)["b"] == {"x": 3, "y": 2}
    with pytest.raises(fedsim.ConfigError, match="line 2: cannot be read as yaml: found duplicate key no"):
        read("no: 1\n'no': 2\n", tmp_path)
    with pytest.raises(fedsim.ConfigError, match="found duplicate key 1"):
        read("1: a\n1: b\n", tmp_path)


def test_what_fedsim_writes_is_read_back(tmp_path):
    written = {"no": "012", "1:10": ["0:30.5", 10, 1e-9, "08"], "flags": {"a": "on", "b": True}}
    assert read(yaml_text(written), tmp_path) == written


def test_a_number_with_a_leading_zero_is_decimal(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.yaml").write_text("problem: quadratic\nclients: 020\nlocal.steps: 010\nrounds: 01\nout: 012\n")
    assert main(["run", "experiment=mine.yaml"]) == 0
    run = fedsim.load("012")
    assert (len(run.clients), run.setting("local.steps"), run.summary["round"]) == (20, 10, 1)


def test_a_setting_of_a_deployment_is_never_octal():
    assert deployment_settings(["deployment.node_data=012"]).node_data == "012"


@pytest.mark.parametrize(
    "line",
    [
        "data.hold_out: NO", "data.hold_out: [SE, NO]", "data.label: no", "data.client: on", "data.exclude: [off]",
        "group: no", "out: yes", "initial: no", "privacy: no", "strategy.weighting: no",
    ],
)  # fmt: skip
def test_a_truth_value_in_place_of_a_name_is_refused_with_the_advice_to_quote_it(line, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "sites.csv").write_text("site,x,kind\n" + "NO,1,a\nSE,2,b\nDK,3,a\nFalse,4,b\n" * 10)
    settings = {"data": "table", "data.path": "sites.csv", "data.label": "kind", "data.client": "site", "rounds": 0}
    lines = [f"{key}: {value}" for key, value in settings.items() if not line.startswith(f"{key}:")]
    (tmp_path / "mine.yaml").write_text("\n".join([*lines, "partition: natural", "clients: 4", "cohort: 2", line]))
    assert main(["run", "experiment=mine.yaml"]) == 2
    error = capsys.readouterr().err.splitlines()[-1]
    assert line.partition(":")[0] in error
    assert "quotes" in error


def test_a_file_may_have_many_values(tmp_path):
    shares = [0.5 + client % 5 / 10 for client in range(10_001)]
    (tmp_path / "many.yaml").write_text(json.dumps({"availability": "bernoulli", "availability.p": shares}))
    assert read_settings(tmp_path / "many.yaml")["availability.p"] == shares


def test_a_leading_zero_reaches_the_setting(tmp_path):
    (tmp_path / "mine.yaml").write_text("data: table\ndata.path: a.csv\ndata.label: y\ndata.hold_out: 012\n")
    assert compose_run(["experiment=mine.yaml"], tmp_path)[0]["data"]["hold_out"] == "012"


@pytest.mark.parametrize(
    "lines",
    [
        "title: no",
        "baseline: no",
        "figure: {labels: {distance: no}}",
        "claims: [{text: B wins, by: late, method: B, against: [no]}]",
        "methods: {no: {strategy: fedavg}, B: {like: no}}",
    ],
)
def test_so_is_one_in_a_study(lines, tmp_path):
    text = f"settings: {{problem: quadratic}}\nbudget: {{rounds: 1}}\n{lines}\n"
    if "methods" not in lines:
        text += "methods: {no: {strategy: fedavg}, B: {strategy: fedbuff}}\n"
    (tmp_path / "study.yaml").write_text(text)
    with pytest.raises(fedsim.ConfigError, match=r"=False: must be a name; .* needs quotes"):
        fedsim.compare(tmp_path / "study.yaml", out=tmp_path / "out", dry_run=True)
