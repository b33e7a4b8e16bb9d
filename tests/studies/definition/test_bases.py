"""A study whose ``base`` is the user's own file."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import yaml

import fedsim
from fedsim import ConfigError
from fedsim.studies.definition.base_files import with_bases
from fedsim.studies.definition.cases import cases_of
from fedsim.studies.definition.file import read_study
from fedsim.studies.planning.plan import Plan

SMALL = {"problem": "quadratic", "clients": 4, "cohort": 2}
MAIN = {
    "settings": SMALL | {"strategy.buffer_size": 2},
    "budget": {"rounds": 2},
    "seeds": [0],
    "methods": {"Avg": {"strategy": "fedavg"}, "Buff": {"strategy": "fedbuff"}},
}
RATES = {"A, clients=4": 0.1, "A, clients=6": 0.2, "B, clients=4": 0.3, "B, clients=6": 0.4}
TUNED = MAIN | {
    "settings": {"problem": "quadratic", "cohort": 2},
    "scenarios": {"A": {"problem.dimension": 2}, "B": {"problem.dimension": 3}},
    "vary": {"clients": [4, 6]},
    "figure": {"labels": {"clients": "Clients"}},
    "chosen": {case: {"Avg": {"local.lr": rate}, "Buff": {"strategy.buffer_size": 3}} for case, rate in RATES.items()},
}


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, content):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(yaml.safe_dump(content, sort_keys=False))
    return name


def read(name, content, **changes):
    return read_study(with_bases(content, (Path(write(name, content)),))[0], changes)


def planned(content, **changes):
    return Plan(read_study(content, changes), [], False, False)


def test_a_chain_of_files_equals_the_study_written_in_one():
    write("paper/common.yml", {"settings": MAIN["settings"]})
    write("paper/main.yaml", MAIN | {"base": "common", "settings": {"clients": 6}, "baseline": "Buff"})
    study = read("more/a.yaml", {"base": "../paper/main.yaml", "methods": {"Buff": None, "Avg": {"local.lr": 1}}})
    whole = {"settings": MAIN["settings"] | {"clients": 6}, "methods": {"Avg": {"strategy": "fedavg", "local.lr": 1}}}
    assert study == read_study(MAIN | whole, {})


def test_a_name_means_the_included_study(capsys):
    included = read("fedau.yaml", {"base": "fedau", "seeds": [7]})
    assert not capsys.readouterr().err
    assert read("a.yaml", {"base": "fedau.yaml"}) == included
    assert included.claims[0].changed == ["seeds"]
    assert read("a.yaml", {"base": "fedau"}).seeds != [7]
    assert "write base: ./fedau.yaml" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["anarchic", "fedadmm"])
def test_a_file_named_after_a_method_stays_the_base(name):
    own = read(f"{name}.yaml", MAIN)
    assert read("a.yaml", {"base": name}) == own


def test_a_file_keeps_the_name_that_an_included_study_got_later(capsys):
    assert len(read("a.yaml", {"base": "cifar10_lenet"}).methods) == 7
    own = read("cifar10_lenet.yaml", MAIN)
    assert not capsys.readouterr().err
    assert read("a.yaml", {"base": "cifar10_lenet"}) == own
    assert "is your file cifar10_lenet.yaml" in capsys.readouterr().err
    assert len(read("cifar10_lenet.yaml", {"base": "cifar10_lenet"}).methods) == 7


@pytest.mark.parametrize(
    ("base", "message"),
    [
        ({"base": "a.yaml"}, "circle, a.yaml -> b.yaml -> a.yaml;"),
        ({"base": "./b"}, "circle, a.yaml -> b.yaml -> b.yaml;"),
        ({"base": "c.yaml"}, "base=c.yaml: No such file"),
        ({"base": "."}, "is a folder"),
        ({"base": ["c", "d"]}, "must be one study"),
        ({"layers": []}, "base b.yaml: .*unknown key layers"),
        ({"methods": [1]}, "base b.yaml: methods="),
        ({"scenarios": {"A": 1}}, "base b.yaml: scenario A"),
    ],
)
def test_a_wrong_base_is_named(base, message):
    write("b.yaml", base)
    with pytest.raises(ConfigError, match=message):
        fedsim.compare(write("a.yaml", {"base": "b.yaml"}))


@pytest.mark.parametrize("is_chain", [False, True])
@pytest.mark.parametrize(
    ("own", "rates"),
    [
        ({"methods": {"Buff": None}}, [0.1, 0.2, 0.3, 0.4]),
        ({"scenarios": {"A": None}}, [0.3, 0.4]),
        ({"vary": {"clients": [6]}}, [0.2, 0.4]),
        ({"settings": {"clients": 4}}, [0.1, 0.3]),
        ({"settings": {"clients": 6}, "vary": {"local.steps": [1, 2]}}, [0.2, 0.2, 0.4, 0.4]),
        ({"settings": {"clients": 6}, "vary": {"local.lr": [1, 2]}}, [1, 2, 1, 2]),
        ({"methods": {"Avg": {"local.lr": 5}}}, [5] * 4),
        ({"methods": {"Avg": {"grid": {"local.lr": [5, 6]}}}}, [5, 6] * 4),
    ],
)
def test_each_case_has_the_values_that_were_tuned_for_it(own, rates, is_chain):
    content = {"base": TUNED, **own}
    cases = [alone for _, alone in cases_of(read_study({"base": content} if is_chain else content, {}))]
    runs = [case.settings | case.methods[0].settings | point for case in cases for point in case.methods[0].points]
    assert [each["local.lr"] for each in runs] == rates


@pytest.mark.parametrize("own", [{"vary": {"cohort": [1]}}, {"vary": {"clients": [5]}}, {"scenarios": {"C": {}}}])
def test_a_case_without_tuned_values_does_not_get_defaults(own):
    with pytest.raises(ConfigError, match=r"has not tuned local.lr of Avg .*set clients to one of \[4, 6\]"):
        read_study({"base": TUNED, **own}, {})


def test_only_the_settings_of_left_out_methods_may_be_unused():
    without = {"base": MAIN, "methods": {"Buff": None}}
    assert planned({"base": without}).notes == ["Avg ignores strategy.buffer_size=2."]
    with pytest.raises(ConfigError, match="bufer_size"):
        planned(without | {"base": MAIN | {"settings": SMALL | {"strategy.bufer_size": 2}}})
    with pytest.raises(ConfigError, match="buffer_size"):
        planned(without, **{"strategy.buffer_size": 3})


def test_a_part_that_is_replaced_within_a_chain_takes_its_settings_along():
    first = TUNED | {"settings": SMALL | {"schedule": "step", "schedule.every": 1}}
    second = {"base": first, "settings": {"schedule": "cosine"}, "methods": {"Buff": {"strategy": "fedprox"}}}
    study = planned({"base": second}).study
    assert "schedule.every" not in study.settings
    assert study.chosen["A, clients=4"] == {"Avg": {"local.lr": 0.1}, "Buff": {}}


@pytest.mark.parametrize("method", [{"strategy": "own"}, {"strategy._target_": "of_base.Own"}, {"+strategy": "own"}])
def test_the_code_of_a_base_needs_trust(method, monkeypatch):
    Path("of_base.py").write_text("open('imported', 'w').close()")
    monkeypatch.syspath_prepend(Path.cwd())
    write("own.yaml", {"_target_": "of_base.Own"})
    content = {"base": write("main.yaml", MAIN | {"methods": {"Avg": {}, "Own": method | {"strategy.k": 1}}})}
    for study in (content, {"base": content}, write("a.yaml", content)):
        with pytest.raises(ConfigError, match="trust"):
            fedsim.compare(study, dry_run=True)
    with pytest.raises(ConfigError, match=r"strategy\.k|names code"):
        fedsim.compare(content | {"methods": {"Own": {"~" + next(iter(method)).lstrip("+"): None}}}, dry_run=True)
    fedsim.compare(content | {"methods": {"Own": None}}, dry_run=True)
    assert not Path("imported").exists()


def test_an_ablation_has_the_tuned_runs_and_its_files_need_no_base():
    Path("src").mkdir()
    Path("src/ablated.py").write_text("from fedsim.strategies.fedavg import FedAvg\nclass Ours(FedAvg): pass")
    methods = MAIN["methods"] | {"Avg": {"strategy": "Ours", "grid": {"local.lr": [0.01, 0.02]}}}
    code = {"classes": {"strategy": ["ablated.Ours"]}, "python_path": ["src"]}
    main = fedsim.compare(MAIN | code | {"methods": methods, "scenarios": {"A": {}}}, out="main", jobs=1)
    write("more/a.yaml", {"base": "../main/chosen.yaml", "methods": {"Buff": None}, "vary": {"cohort": [2, 3]}})
    with pytest.raises(ConfigError, match="classes: names code"):
        fedsim.compare({"base": Path("more/a.yaml")})
    with pytest.raises(ConfigError, match="replace its own base"):
        fedsim.compare("more/a.yaml", out="main", trust=True)
    (run,) = fedsim.compare("more/a.yaml", jobs=1, trust=True).groups["Avg, A, cohort=2"]
    assert run.model["x"].equal(main.groups["Avg, A"][0].model["x"])
    Path("main/chosen.yaml").unlink()
    for name in ("study", "chosen"):
        again = fedsim.compare(f"runs/a/{name}.yaml", out="runs/a", jobs=1, trust=True)
        assert again.groups["Avg, A, cohort=2"][0].manifest == run.manifest
    del sys.modules["ablated"]


@pytest.mark.parametrize(
    ("more", "warns"),
    [
        ({}, False),
        ({"vary": {"local.steps": [1, 2]}}, True),
        ({"vary": {"local.steps": [1, 2]}, "settings": {"problem.dimension": 2}}, False),
    ],
)
def test_a_new_vary_warns_if_the_old_setting_gets_its_default(more, warns):
    plan = planned({"base": MAIN | {"vary": {"problem.dimension": [2, 3]}}} | more)
    assert any(line.startswith("problem.dimension: the base varies it") for line in plan.printed) == warns


def test_an_ablation_adds_labels_and_inherits_the_others_without_a_warning(capsys):
    base = MAIN | {"figure": {"labels": {"strategy.buffer_size": "Buffer", "distance": "Error", "gap": "Error"}}}
    own = {"vary": {"local.steps": [1, 2]}, "methods": {"Buff": None}, "figure": {"labels": {"local.steps": "Effort"}}}
    fedsim.compare({"base": base} | own, out="more", jobs=1)
    table = Path("more/report_table.tex").read_text()
    assert "Effort" in table
    assert "Error" in table
    assert "figure.labels" not in capsys.readouterr().err
