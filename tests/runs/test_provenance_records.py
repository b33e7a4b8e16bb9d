"""Comparisons of stored records, on small records that are written by hand."""

from __future__ import annotations

import hashlib
import json
import math
import platform
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

import fedsim
from fedsim.communication.privacy import Inherited, Releases
from fedsim.core import FORMAT
from fedsim.core.records.release_keys import DRAWN_NUMBERS, UNSOUND
from fedsim.core.settings.config_hash import config_sha256
from fedsim.core.settings.text_hashes import text_hash
from fedsim.problems.examples.held_out import BY_EXAMPLE, SPLIT_SEED
from fedsim.runs import Run
from fedsim.runs.meanings import TEST_CAVEAT
from fedsim.runs.provenance import (
    added_settings,
    identity,
    initial_privacy,
    initial_tests,
    python_models,
    record,
    traits,
)
from fedsim.runs.provenance.changes import changes, continued_identity, without_folder
from fedsim.runs.provenance.code import hashes
from fedsim.runs.provenance.code.given_code import giving
from fedsim.runs.provenance.ingredients import Difference, Ingredients
from fedsim.runs.provenance.named_files import file_entries
from fedsim.strategies.fedavg import FedAvg

COMMAND = {name: {"_target_": "none"} for name in ("strategy", "problem", "local", "pool")}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


# ---- settings and evidence ----------------------------------------------------------------------------


def entries(settings=None, code="c", release="1", config=None, **about):
    manifest = {"settings": settings or {"seed": 0}, "about_settings": about, "code_sha256": code, "fedsim": release}
    return manifest | {"config_sha256": config_sha256(config or {})}


def changed(old, new, config=None):
    found = changes(Run(None, {}, old), config or {}, new)
    return found.settings, found.arguments, [each.text for each in found.evidence]


def test_changed_settings_are_those_of_the_call_and_those_in_effect():
    old, new = {"local": {"lr": 1, "steps": 1}}, {"local": {"lr": 2, "steps": 2, "new": 1}}
    texts = ["local.lr=1, not 2", "local.steps=1, not 2", "local.new=unset, not 1"]
    called = {"called": {"local": {}}}
    assert changed(entries(old, **called), entries(new, **called)) == (texts, [], [])
    assert changed(entries(old, **called), entries(new, code="other", **called)) == (texts[:2], [], [])
    assert changed(entries(old, **called), entries(new, implied={"local": {"new": 1}}, **called)) == (texts[:2], [], [])
    assert changed(entries(old, filled=["local.lr"]), entries(new, unkept=["local.new"])) == (texts[1:2], texts[2:], [])
    assert changed(entries(old, **called), entries(new, config=COMMAND, **called), COMMAND) == ([], [], [])
    now = entries(new, config=COMMAND, unkept=["local.new"], implied={"local": {"new": 2}}, evidence={"a": 1})
    assert changed(entries(old, filled=["local.lr"]), now, COMMAND) == ([*texts[:2], "local.new=2, not 1"], [], [])
    assert changed(entries({"data": {"path": "a"}}), entries({"data": {"path": "b"}})) == ([], [], [])


@pytest.mark.parametrize(
    ("stored", "present", "from_python", "as_command"),
    [(1, 2, True, True), (1, None, False, True), ([1], 1, False, True), (1, ..., False, False), ([2], [1], True, True)],
)
def test_a_partial_record_differs_only_where_this_is_sure(stored, present, from_python, as_command):
    old = entries({"seed": 0, "a": stored}, is_partial=True)
    new = {"seed": 0} if present is ... else {"seed": 0, "a": present}
    for config, expected in (({"seed": 1}, from_python), (COMMAND, as_command)):
        assert bool(changed(old, entries(new, config=config), config)[0]) == expected
    assert changed(old, entries(new)) == ([], [], [])


def test_evidence_differs_except_in_what_is_private_or_state():
    same = ["s._p", "s._p.a", "s.redo", "s.count", "s.list.a", "s.rows.0.a", "local.lr.a"]
    old = dict.fromkeys([*same, "s.a", "s._code_", "s.rows.b", "s.gone", "s.rows.old"], 1) | {"s.t": "~", "s.u": 1}
    new = dict.fromkeys([*same, "s.a", "s._code_", "s.rows.b", "s.new", "s.rows.new"], 2) | {"s.t": 2, "s.u": "~"}
    state = {"changed": ["s.count"], "filled": ["s.list"], "grown": ["s.rows"]}
    before = entries({"local": {"lr": 1}}, evidence=old | {"s.rows.empty": []}, **state)
    now = {"settings": {"local": {"lr": 2}}, "evidence": new | {"s.rows.empty": [1], "s.last": 1}}
    texts = ["s.a 1 -> 2", "s._code_ 1 -> 2", "s.rows.b 1 -> 2", "s.gone 1 -> unset", "s.new unset -> 2"]
    assert changed(before, entries(**now))[2] == [*texts, "s.last unset -> 1"]
    assert changed(before, entries(**now, release="2"))[2] == []


def with_module(manifest, **values):
    texts = {f"m.{name}": each for name, each in values.items() if each.startswith("#")}
    numbers = {f"m.{name}": each for name, each in values.items() if not each.startswith("#")}
    return manifest | {"own_values": {"m.py": numbers}, "own_texts": {"m.py": texts}}


def test_copies_of_the_folder_do_not_count():
    out, other = text_hash("a"), text_hash("b")
    given = with_module(entries(evidence={"x": "a", "y": out, "z": "b"}, unkept=["k"]), out=out, log=other)
    expected = with_module(entries(evidence={"x": "~", "y": "~", "z": "b"}, unkept=["k"]), out="~", log=other)
    assert without_folder(given, Path("a")) == expected
    assert without_folder(given, None) == given


def test_a_resumed_run_keeps_the_first_values_of_its_state():
    state = {"changed": ["a"], "filled": ["b"], "grown": ["c"]}
    first = with_module(
        entries(evidence=dict.fromkeys(["a", "b.x", "c.x", "d", "e", "f"], 1) | {"g": "~"}, **state), t="~"
    )
    now = with_module(entries(evidence=dict.fromkeys(["a", "b.x", "c.y", "d", "e", "f", "g"], 2)), t="2", u="2", v="2")
    evidence = dict.fromkeys(["a", "b.x", "c.x", "d"], 1) | {"e": "~", "f": 2, "g": "~"}
    expected = with_module(entries(evidence=evidence, **state), t="~", u="~", v="2")
    assert continued_identity(Run(None, {}, first), now, ["e", "m.u"], ["d"]) == expected
    assert continued_identity(Run(None, {}, entries()), now, [], []) == now


def test_the_defaults_of_a_run_are_those_of_the_configuration():
    added_settings.run_defaults.cache_clear()
    defaults = added_settings.run_defaults()
    assert (defaults["seed"], defaults["local"]["_target_"].rpartition(".")[2]) == (0, "LocalSGD")
    assert not defaults.keys() & {"defaults", "hydra", "group", "out", "pool", "overwrite"}
    assert {"strategy", "problem", "server", "compute"} <= defaults.keys()


def test_implied_settings_have_the_form_of_the_stored_ones():
    class Own:
        def __init__(self, needed, rate=1, items=None, table=None, limit=math.inf, other=2, absent=3):
            pass

    given = {"needed": 1, "rate": 1.0, "items": [], "table": {}, "limit": 5, "other": []}
    own = {"_target_": added_settings.stored_name(Own)} | given
    settings = {"seed": 4, "compute": {"_target_": "missing.Class"}, "server": own, "pool": own}
    implied = added_settings.implied_settings(settings, [Own(1)])
    assert implied.pop("") == {"seed": 0, "compute": added_settings.run_defaults()["compute"]}
    assert json.dumps(implied) == json.dumps(
        {"server": {"rate": 1.0, "items": [], "table": {}, "limit": "Infinity", "other": 2}}
    )


def test_older_runs_get_the_defaults_of_the_same_class():
    newer = {"a": {"_target_": "A", "x": math.inf, "y": [5], "z": 1}, "b": {"_target_": "B"}}
    implied = {"": "damaged", "a": {"x": "Infinity", "y": [2], "w": 0}}
    complete = added_settings.Completer([(newer, implied), (newer, {"a": {"y": [9], "z": 0}})])
    old = {"a": {"_target_": "A", "z": 7}}
    complete(old)["a"]["y"].append(1)
    assert complete(old) == {"a": {"_target_": "A", "x": math.inf, "y": [2], "z": 7}}
    assert old == {"a": {"_target_": "A", "z": 7}}
    assert complete({"a": {"_target_": "B"}}) == {"a": {"_target_": "B"}}


def test_another_class_is_the_first_changed_setting():
    old, new = (
        {"x": 1, "e": {}, "p": Path("a"), "a": {"_target_": "A"}},
        {"x": 2, "p": "a", "a": {"_target_": "B", "y": 1}},
    )
    pairs = added_settings.changed_settings(old, new, {})
    assert list(pairs.items()) == [("a._target_", ("A", "B")), ("x", (1, 2)), ("e", ({}, ...)), ("a.y", (..., 1))]
    config = {"local": {"_target_": "fedsim.client.sgd.LocalSGD", "inner": {"_target_": "fedsim.simulate"}}}
    renamed = added_settings.with_present_names(config)
    assert renamed["local"] == config["local"] | {"_target_": added_settings.stored_name(fedsim.LocalSGD)}
    assert renamed["local"]["inner"] is not config["local"]["inner"]


def test_sections_are_merged_only_for_the_same_class():
    first, second = {"_target_": "A", "x": 1, "in": {"a": 1}}, {"y": 2, "x": 3, "in": {"b": 2}}
    assert record._merged(first, second) == {"_target_": "A", "x": 3, "y": 2, "in": {"a": 1, "b": 2}}
    assert record._merged(first, second | {"_target_": "A"})["in"] == {"a": 1, "b": 2}
    assert [record._merged(first, each) for each in ({"_target_": "B"}, 1)] == [{"_target_": "B"}, 1]
    assert record._merged(None, second) == second
    nested = {"a": [{"x": 1, record.IN_EFFECT: {"x": 2}}]}
    assert [record._view(nested, each) for each in (False, True)] == [{"a": [{"x": 1}]}, {"a": [{"x": 2}]}]


def test_the_hash_of_initial_weights_covers_every_kind_of_entry():
    dense = torch.tensor([[1.0, 0.0], [0.0, 2.0]])
    assert record._tensor_hash(dense) == {"sha256": hashlib.sha256(np.float32([1, 0, 0, 2]).tobytes()).hexdigest()}
    assert [record._tensor_hash(each) for each in (torch.tensor(3), 4, torch.nn.LazyLinear(1).weight)] == [3, 4, None]
    variants = dense, dense.flip(1), 2 * dense, torch.cat([dense, torch.zeros(1, 2)])
    assert len({record._tensor_hash(each.to_sparse())["sha256"] for each in variants}) == len(variants)


class Keeping(FedAvg):
    def __init__(self, options, log, unkept=1, local=None):
        super().__init__(local=local)
        self.kept, self.log, self.made, self._number, self._token = options, log, {"a": 2}, 3, "secret"

    def aggregate(self, fed, replies):
        self.log.append(1)
        self.kept["count"] += 1
        self.kept["rows"]["new"] = 1
        return super().aggregate(fed, replies)


def test_the_record_of_a_run_from_python():
    options, local = {"mode": "text", "count": 0, "rows": {}}, fedsim.LocalSGD(lr=0.25)
    run = fedsim.simulate(
        Keeping(options, [], local=local), fedsim.Quadratic(), clients=3, cohort=2, seed=5, group="G",
        stop=fedsim.Stop(rounds=1), config={"note": "mine"},
    )  # fmt: skip
    settings, about = run.manifest["settings"], run.manifest["about_settings"]
    assert [settings[key] for key in ("clients", "cohort", "seed", "group", "rounds")] == [3, 2, 5, "G", 1]
    assert (settings["local"]["lr"], settings["strategy"]["weighting"]) == (0.25, "samples")
    assert {"selection", "server", "aggregator", "round", "problem", "compute"} <= settings.keys()
    assert not settings["strategy"].keys() & {"local", "server", "jobs"}
    assert about["evidence"] == {
        "note": "mine", "strategy.options.mode": "text", "strategy.options.count": 0, "strategy.log": [],
        "strategy.made.a": 2, "strategy._number": 3,
    }  # fmt: skip
    assert {"strategy.options", "strategy.unkept"} <= set(about["unkept"])
    assert "strategy.log" not in about["unkept"]
    assert about["changed"] == ["strategy.log", "strategy.options.count"]
    assert about["filled"] == ["strategy.log"]
    assert about["grown"] == ["strategy.log", "strategy.options", "strategy.options.rows"]
    assert about["implied"]["strategy"]["unkept"] == 1
    assert "weighting" not in about["called"]["strategy"]
    found = {key: run.manifest[key] for key in ("method", "reference", "known_solution", "gradients_per_step")}
    assert found == {"method": "Keeping", "reference": None, "known_solution": True, "gradients_per_step": 1}
    assert run.manifest["step_terms"] == []
    assert not run.manifest.keys() & {"counts_passes", "exact_sums", "initial_privacy", "hub_commit", "layers_sha256"}


# ---- identities ---------------------------------------------------------------------------------------


def test_the_identity_of_a_run():
    config = {"seed": 3, "data": {"path": Path("a.csv")}}
    identity._installed.cache_clear()
    parts = [SimpleNamespace(package="pytest"), SimpleNamespace(package="no-such-package"), SimpleNamespace(package=1)]
    found = identity.identify(config, {"strategy": "a"}, parts, {"kernel": "c"})
    expected = {
        "format": FORMAT, "fedsim": fedsim.__version__, "python": platform.python_version(), "seed": 3,
        "config_sha256": config_sha256(config), "data_path": "a.csv", "choices": {"strategy": "a"},
        "execution": {"kernel": "c"}, "own_code": {}, "traces": {}, "files": {},
    }  # fmt: skip
    assert {key: found[key] for key in expected} == expected
    assert found.keys() - expected.keys() == {"versions", "code", "code_sha256", "strategies", *identity.PROCESSOR}
    versions = {name: metadata.version(name) for name in (*identity.VERSIONS, "pytest")}
    assert found["versions"] == versions | {"no-such-package": "not installed"}
    assert found["strategies"].keys() == {"defining", "imported", "sha256", "others_sha256"}
    assert not hashes.has_other_fedsim(found)
    assert hashes.has_other_fedsim(found | {"strategies": {"sha256": "other"}})
    assert [identity.base_sha256(each) for each in ({"data_sha256": 1}, {"base_data": {"data_sha256": 2}}, {})] == [
        1,
        2,
        None,
    ]


def test_the_code_of_given_definitions_is_independent_of_their_values_and_of_the_name_of_data():
    def code(name, size, body="SIZE"):
        variables = {"__name__": "__main__", "SIZE": size}
        exec(f"def load():\n from fedsim.strategies import fedbuff\n return {body}", variables)
        with giving({name: variables["load"]}, [name]):
            return hashes.code_entries(COMMAND | {"data": {"_target_": f"__main__.{name}"}}, [])

    first, second = code("rows", 1), code("rows_2", 2)
    assert first["code_sha256"] == second["code_sha256"] != code("rows", 1, "-SIZE")["code_sha256"]
    assert first["own_code"]["__main__.rows"] != second["own_code"]["__main__.rows_2"]
    assert first["code"]["__main__.rows"] == first["own_statements"]["__main__.rows"]
    assert "fedsim/strategies/fedbuff.py" in first["strategies"]["imported"]
    key = f"__main__.{first['own_statements']['__main__.rows'][:16]}"
    assert [each["own_values"] for each in (first, second)] == [{key: {"__main__.SIZE": size}} for size in "12"]
    assert not hashes.has_other_fedsim(first | {"imported_code": {"late.py": "1"}})


def test_how_the_program_of_a_stored_run_differs():
    def program(old, new, config=COMMAND):
        return Difference(Run(None, {}, old), Ingredients(config, new)).program

    def version(number, **values):
        code = {"own_code": {"m.py": f"{number}x", "__main__.C": f"{number}y"}, "fedsim": fedsim.__version__}
        code |= {"own_statements": {"m.py": number, "__main__.C": f"c{number}"}}
        return with_module(code | {"traces": {"T": number}, "files": {"T": "t.csv"}}, **values)

    old, new = version("1", a="1"), version("2", a="2", b="1")
    first, second, file, *values = program(old, new)
    assert [first, second] == [("code", "__main__.C", "c1", "c2"), ("code", "m.py", "1", "2")]
    assert (file.kind, file.name, file.before, file.now) == ("file", "t.csv", *program(new, old)[2][:1:-1])
    assert file.before != file.now
    assert values == [("number", "m.a", "1", "2"), ("number", "m.b", "unset", "1")]
    assert program(old, new, {}) == [first, second, file, values[0]]
    upgrade = ("release", "fedsim", "0.1", fedsim.__version__)
    upgraded = program(old | {"fedsim": "0.1"}, new)
    with_values = upgraded.pop(3)  # the stored run has no record of the values that C reads
    assert upgraded == [upgrade, first, second, file, values[0]]
    assert with_values[:3] == first[:3]
    assert with_values.now != first.now
    assert program(old | {"begun_by": "0.1"}, old) == [upgrade]
    data = {"data_sha256": "d", "data_depends_on_seed": False}
    for release, names in ((fedsim.__version__, ["__main__.C", "m.py", "t.csv"]), ("0.1", ["m.py", "t.csv"])):
        assert Difference(Run(None, {}, old | {"fedsim": release}), Ingredients({}, new | data)).inputs() == names


def test_only_edits_that_the_folder_has_allowed_need_no_flag():
    def is_allowed(statements, **more):
        old = {"own_code": {"m.py": "1"}, "fedsim": fedsim.__version__, "traces": {"T": "1"}}
        new = old | {"own_code": {"m.py": statements}} | more
        return Difference(Run(Path("out/run"), {}, old), Ingredients({}, new)).only_allowed_edits

    Path("out").mkdir()
    Path("out/.fedsim-allowed.json").write_text('{"strings": [], "uncounted": [], "pairs": [["m.py", "1", "2"]]}')
    assert [is_allowed(each) for each in "123"] == [False, True, False]
    assert not any(is_allowed("2", **each) for each in ({"python": "4"}, {"traces": {"T": "2"}}, {"code_sha256": "c"}))


def test_a_folder_of_the_servers_examples_counts_by_its_names_and_contents(monkeypatch):
    monkeypatch.setattr("fedsim.runs.provenance.named_files.server_source", lambda part: part.source)

    def hashed(source, name, text):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
        found = file_entries({}, [SimpleNamespace(source=source)])
        assert found["files"] == {"problem.server_examples": source}
        return found["traces"]["problem.server_examples"]

    first = hashed("a", "a/in/x", "1")
    assert hashed("b", "b/in/x", "1") == first
    assert (
        len(
            {
                first,
                hashed("c", "c/in/y", "1"),
                hashed("a", "a/in/x", "2"),
                hashed("f", "f", "1"),
                hashed("f", "f", "2"),
            }
        )
        == 5
    )
    teacher = SimpleNamespace(sha256="t", teacher="t.pt", source=None)
    assert file_entries({}, [teacher]) == {"traces": {"SimpleNamespace": "t"}, "files": {"SimpleNamespace": "t.pt"}}


# ---- models -------------------------------------------------------------------------------------------


def test_which_runs_have_a_module_of_their_own():
    own = [{"_target_": "ours.Net"}, {"_target_": "ours.Net", "weights": "w"}]
    others = [{"_target_": "fedsim.Mlp"}, {"_target_": "ours.Net", "width": 1}, None]
    assert [python_models.has_own_module({"model": each}) for each in own + others] == [True] * 2 + [False] * 3
    assert not python_models.has_own_module(COMMAND | {"model": own[0]})


def test_modules_are_told_apart_by_shapes_layers_and_shared_weights():
    def run(seed, weights=None, layers="a" * 9, shape=(2, 3), name="ours.Net", path=None):
        model = {"_target_": name} | ({"weights": weights} if weights else {})
        memory = {"model": {"w": torch.zeros(shape), "b": torch.zeros(1)}} if shape else {}
        manifest = {"seed": seed, "layers_sha256": layers, "settings": {"model": model}}
        return Run(path, {"model": model, "seed": seed}, manifest, in_memory=memory)

    Path("broken").mkdir()
    Path("broken/model.safetensors").write_text("no tensors")
    save_file({"w": torch.zeros(2, 3), "b": torch.zeros(1)}, "model.safetensors")
    runs = [run(0, "w"), run(0, "v", shape=(), path=Path()), run(0, shape=(3, 2)), run(0, name="fedsim.Mlp")]
    runs += [run(0, shape=()), run(0, shape=(), path=Path("broken"))]
    shared, by_seed, turned, included, *unknown = python_models.model_settings(runs, [*runs, run(1, "w")])
    weights = hashlib.sha256(b'"w"').hexdigest()
    assert (shared["model.weights"], by_seed["model.weights"]) == ((weights, weights[:8]), ("by seed", "by seed"))
    assert shared["model.parameters"] == by_seed["model.parameters"] != turned["model.parameters"]
    assert [each["model.parameters"][1] for each in (shared, turned, *unknown)] == ["7", "7", "unknown", "unknown"]
    assert (included, len(turned)) == ({}, 1)
    runs = [run(0), run(0, layers="b" * 9), run(0, layers="c" * 9, name="ours.Other"), run(0)]
    del runs[-1].manifest["layers_sha256"]
    found = [each["model.parameters"] for each in python_models.model_settings(runs, runs)]
    assert [text for _, text in found] == ["7 (layers aaaaaaaa)", "7 (layers bbbbbbbb)", "7", "7 (layers unknown)"]
    assert len({value for value, _ in found}) == 4


def test_the_traits_of_a_model_and_of_local_rules():
    def problem(layers):
        module = type("Net", (), {"__repr__": lambda _: layers})()
        return SimpleNamespace(
            interface=SimpleNamespace(hub_commit="c"), initial=lambda: 1, loaded_module={1: module}.get
        )

    found = traits.model_traits(problem("Net(f at 0x7fa0)"), {"model": {"_target_": "ours.Net"}})
    assert found == {"hub_commit": "c", "layers_sha256": hashlib.sha256(b"Net(f at )").hexdigest()}
    assert traits.model_traits(problem(""), {}) == {"hub_commit": "c"}

    def rule(gradients, extra=0):
        return SimpleNamespace(gradients_per_step=gradients, extra_gradients=lambda sizes: extra * (sizes == 1))

    rules = [[rule(2), rule(2)], [rule(1), rule(2)], [rule(1, extra=1)], [rule(None)]]
    assert list(map(traits._gradients_per_step, rules)) == [2, None, None, None]
    data = {"examples_sha256": "e", "labels_sha256": "a b", "use": SimpleNamespace(entry={"x": 1})}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(traits, "split_entries", lambda each: {"split": each.examples_sha256})
        patch.setattr(traits, "data_facts", lambda each: each)
        found = traits._data_traits(SimpleNamespace(**data))
    assert found == {"split": "e", "data_use": {"x": 1}, "examples_sha256": "e", "labels_sha256": ["a", "b"]}


# ---- the run of an initial model ----------------------------------------------------------------------


class Stored(SimpleNamespace):
    """A run with flat settings."""

    def setting(self, key):
        return self.settings.get(key)


def stored(manifest=None, settings=None, **more):
    manifest = {"data_sha256": "d", "label_names": ["a"], "labels_sha256": ["l"]} | (manifest or {})
    settings = {"partition": "iid", "problem.client_test": 0.2, "data._target_": "csv"} | (settings or {})
    fields = {"seed": 0, "summary": {}, "sites": {}, "clients": {}, "at_sites": False} | more
    return Stored(
        manifest={key: each for key, each in manifest.items() if each is not None}, settings=settings, **fields
    )


OTHER_DATA = {"data_sha256": "other", "labels_sha256": ["other"]}
NO_CLIENT_TEST = {"problem.client_test": 0}
PACKAGED = {"data_sha256": "other", "labels_sha256": None}
VALIDATES = {"data_use": {"held_out": ["validation"]}}
SET = "its run held out other rows; to test on those, set "
NEW_FILE = "keep the test rows in a test file"
OTHER_EXAMPLES = f"its clients had other examples; {NEW_FILE}, and set problem.client_test=0"


@pytest.mark.parametrize(
    ("now", "before", "surroundings", "reason"),
    [
        (stored(), stored(), {}, ""),
        (stored(), stored({"data_sha256": "scaled"}), {}, ""),
        (stored(), stored(OTHER_DATA | {"label_names": ["b"]}), {}, ""),
        (stored(), stored(PACKAGED, {"data._target_": "digits"}), {}, ""),
        (stored(), stored(PACKAGED), {}, f"its run had other data; {NEW_FILE}"),
        (stored(PACKAGED), stored(seed=1), {}, ""),
        (stored(PACKAGED, {"data.size": 1}), stored({"labels_sha256": None}, seed=1), {}, ""),
        (stored(PACKAGED, {"data.mean": 1}), stored({"labels_sha256": None}, seed=1), {}, f"{SET}partition.seed=1"),
        (
            stored(),
            stored(summary={TEST_CAVEAT: ""}),
            {"draws": False},
            f"its run has started from such a model; {NEW_FILE}",
        ),
        (
            stored({}, NO_CLIENT_TEST),
            stored({TEST_CAVEAT: ""}),
            {},
            f"its run has started from such a model; {NEW_FILE}",
        ),
        (stored({}, NO_CLIENT_TEST), stored({TEST_CAVEAT: ""}, seed=1), {"draws": False}, ""),
        (stored({}, {"data.fold": 1}), stored(OTHER_DATA, {"data.folds": 5}), {}, f"{SET}data.fold=null data.folds=5"),
        (stored({}, NO_CLIENT_TEST), stored(OTHER_DATA), {"draws": False}, ""),
        (
            stored({}, NO_CLIENT_TEST | {"data.hold_out": "a"}),
            stored(OTHER_DATA),
            {"draws": False},
            f"{SET}data.hold_out=null",
        ),
        (
            stored({}, NO_CLIENT_TEST | {"data.hold_out": ["a", "b"]}),
            stored(OTHER_DATA, {"data.hold_out": "a"}, sites={"natural_client": ["a", "c"]}),
            {"draws": False},
            "",
        ),
        (stored(), stored(OTHER_DATA), {"draws": False}, OTHER_EXAMPLES),
        (stored(), stored({}, {"partition": "shards"}), {}, f"{SET}partition=shards"),
        (
            stored({}, {"partition.alpha": 1}),
            stored({}, {"partition.alpha": 2, "clients": 3}),
            {},
            f"{SET}partition.alpha=2 clients=3",
        ),
        (stored({}, {"partition._target_": "a", "partition.seed": 1}), stored({SPLIT_SEED: 1}), {}, ""),
        (stored({SPLIT_SEED: 2}), stored({}, {"partition.seed": 3}), {}, f"{SET}partition.seed=3"),
        (stored(), stored({}, {"problem.client_test": 0.3}), {}, ""),
        (stored(), stored({}, {"problem.client_test": 0.1}), {}, f"{SET}problem.client_test=0.1"),
        (stored(), stored({}, {"problem.client_test": None}), {}, f"{SET}problem.client_test=null"),
        (stored({BY_EXAMPLE: True}), stored({}, {"problem.client_test": 0.3}), {}, f"{SET}problem.client_test=0.3"),
        (
            stored({}, {"data.group": "g"}),
            stored({}, {"data.group": "g", "problem.client_test": 0.3}),
            {},
            f"{SET}problem.client_test=0.3",
        ),
        (stored({BY_EXAMPLE: True}), stored({BY_EXAMPLE: True}), {}, ""),
        (stored({BY_EXAMPLE: True}), stored(), {}, OTHER_EXAMPLES),
        (stored(), stored({UNSOUND: "why"}), {}, OTHER_EXAMPLES),
        (stored(), stored(at_sites=True), {}, OTHER_EXAMPLES),
        (
            stored(),
            stored(VALIDATES),
            {},
            "only one of the runs validates at the server; give both the same problem.client_validation, such as 0.1",
        ),
        (stored(VALIDATES), stored(), {}, ""),
        (stored(VALIDATES), stored(VALIDATES), {}, ""),
        (stored(), stored({DRAWN_NUMBERS: True}, clients={"natural_client": ["a", "b"]}), {}, ""),
        (
            stored(),
            stored({DRAWN_NUMBERS: True}),
            {},
            f"its sites had other numbers; {NEW_FILE}, and set problem.client_test=0",
        ),
        (stored(), stored(OTHER_DATA, at_sites=True), {"at_sites": True}, ""),
        (stored(), stored(OTHER_DATA, at_sites=True), {"clock": "wall"}, ""),
        (stored(), stored(), {"clock": "wall"}, ""),
        (stored(), stored(OTHER_DATA), {"at_sites": True}, f"its run had other data; {NEW_FILE}"),
        (
            stored(),
            stored(),
            {"at_sites": True},
            "its run held no rows out at the sites; give each site a test file with new rows, and set "
            "problem.client_test=0 client_eval_every=1",
        ),
        (stored({}, {"data.group": "g"}), stored(), {"at_sites": True}, ""),
        (stored({}, {"data.time": "t"}), stored(), {"at_sites": True}, ""),
        (stored(), stored(seed=1, at_sites=True), {"at_sites": True}, f"{SET}seed=1"),
        (stored({SPLIT_SEED: 2}), stored({SPLIT_SEED: 2}, seed=1, at_sites=True), {"at_sites": True}, ""),
        (
            stored(),
            stored({}, {"problem.client_test": 0.1}, at_sites=True),
            {"at_sites": True},
            f"{SET}problem.client_test=0.1",
        ),
    ],
)
def test_why_an_initial_model_may_have_seen_the_test_rows(now, before, surroundings, reason, monkeypatch):
    monkeypatch.setattr(initial_tests, "is_evaluated_at_sites", lambda run: run.at_sites)
    given = {"draws": True, "at_sites": False, "clock": "virtual"} | surroundings
    problem = fedsim.Classification()
    problem.client_table = lambda: {"natural_client": ["a", "b"]}
    if given["draws"]:
        problem._draws_test = True
    sim = SimpleNamespace(
        problem=problem, clock=given["clock"], evaluation=SimpleNamespace(is_at_sites=given["at_sites"])
    )
    assert initial_tests._why_trained(sim, now, before) == reason


@pytest.mark.parametrize(
    ("change", "is_kept"),
    [
        ({}, True),
        ({"partition.seed": 1}, True),
        ({"partition.seed": 0}, False),
        ({"clients": 5}, False),
        ({"partition.alpha": 2}, False),
        ({"partition._target_": "a.b.Iid"}, False),
        ({"problem.validation": 0.2}, False),
    ],
)
def test_a_split_is_kept_if_only_its_seed_differs(change, is_kept, monkeypatch):
    settings = {"partition._target_": "a.b.Dirichlet", "partition.alpha": 1, "clients": 4, "problem.validation": 0.1}
    monkeypatch.setattr(initial_tests, "_run_of", lambda initial: initial)
    monkeypatch.setattr(initial_tests, "load", {"first": stored({}, settings | change, seed=1)}.__getitem__)
    problem = SimpleNamespace(partition=fedsim.data.Dirichlet(alpha=1), validation=0.1, server_examples=0)
    split = initial_tests.split_to_keep(problem, 4, 0, "first", None)
    assert split == (initial_tests.GivenSplit(1, "d") if is_kept else None)
    assert initial_tests.split_to_keep(problem, 4, 0, "unreadable", None) is None
    problem.partition = fedsim.data.Dirichlet(alpha=1, seed=7)
    assert initial_tests.split_to_keep(problem, 4, 0, "first", None) is None


def test_inherited_privacy_is_stored_and_read_again():
    inherited = Inherited((Releases(0.0, 0.5, 1.0),), 2**64 - 1, ("a",))
    entry = initial_privacy.as_identity(inherited)["initial_privacy"]
    assert initial_privacy._stored(entry) == inherited
    assert initial_privacy._stored(entry | {"noise_key": 2**64 + 2})[1] == 2
    assert initial_privacy.as_identity(Inherited()) == {}
    assert initial_privacy.stored_with(None) is None
    for numbers in ((-1, 1, 1), (math.inf, 1, 1), (1, 0, 1), (1, math.inf, 1), (1, 1, 0), (1, 1, 1.5)):
        with pytest.raises(ValueError, match="are no releases"):
            initial_privacy._checked(dict(zip(Releases._fields, numbers, strict=True)))


@pytest.mark.parametrize(
    ("name", "neighbours", "change", "gaps"),
    [
        ("model.safetensors", "replace", {}, []),
        ("model.safetensors", "zero_out", {"clients": ["validation_samples"]}, []),
        ("model.safetensors", "add", {}, [initial_privacy.OTHER_NEIGHBOURS]),
        ("model.safetensors", "replace", {"manifest": {}}, [initial_privacy.INITIAL_MODEL]),
        ("model.safetensors", "replace", {"manifest": {}, "finished": False}, []),
        ("model.safetensors", "replace", {"config": {"initial": "m"}}, [initial_privacy.INITIAL_MODEL]),
        ("best_model.safetensors", "replace", {"manifest": {}}, []),
        ("best_model.safetensors", "replace", {"clients": ["validation_samples"]}, [initial_privacy.CHOICE]),
        ("other.safetensors", "replace", {}, [initial_privacy.INITIAL_MODEL]),
        ("own_models/model.safetensors", "replace", {}, [initial_privacy.INITIAL_MODEL]),
    ],
)
def test_what_the_privacy_of_an_initial_model_does_not_cover(name, neighbours, change, gaps):
    model = torch.ones(2)
    fields = {"path": Path(), "finished": True, "config": {}, "clients": []}
    run = SimpleNamespace(**fields | {"manifest": {"model_sha256": identity.vector_sha256(model)}} | change)
    guarantee = SimpleNamespace(neighbours="replace", not_covered=("its own",))
    for current, sharing in ((model, None), (model[:1], SimpleNamespace(initial=model))):
        sim = SimpleNamespace(current=current, problem=SimpleNamespace(sharing=sharing))
        found = initial_privacy.inherited_from(run, guarantee, Path(name).resolve(), sim, neighbours)
        assert sorted(found.not_covered) == sorted(["its own", *gaps])


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({}, None),
        ({"config": {"clients": 2}}, None),
        ({"config": {"clients": 3}}, "other clients"),
        ({"config": {"clients": 2, "partition": {"_target_": "a.b.Shards"}}}, "other clients"),
        ({"manifest": {"data_sha256": "other"}}, "other clients"),
        ({"manifest": {"data_sha256": "other"}, "path": Path()}, None),
        ({"guarantee": None}, "no guarantee"),
        ({"guarantee": SimpleNamespace(neighbours=None, epsilon=1)}, "no guarantee"),
        ({"guarantee": SimpleNamespace(neighbours="add", epsilon=math.inf)}, "no guarantee"),
    ],
)
def test_privacy_is_only_inherited_from_a_private_run_on_the_same_clients(change, error, monkeypatch):
    Path(initial_privacy.GIVEN_UP).touch()
    fields = {"path": None, "manifest": {"data_sha256": "d"}, "guarantee": SimpleNamespace(neighbours="add", epsilon=1)}
    run = SimpleNamespace(**fields | {"config": {"clients": 2, "partition": {"_target_": "a.b.Iid"}}} | change)
    monkeypatch.setattr(initial_privacy, "load", {Path("run"): run}.__getitem__)
    monkeypatch.setattr(initial_privacy, "data_identity", lambda problem: {"data_sha256": problem.data})
    sim = SimpleNamespace(clients=2, problem=SimpleNamespace(partition=fedsim.data.Iid(), data="d"))
    for file in map(Path, ("run/model.safetensors", "run/own_models/0.safetensors")):
        if error:
            with pytest.raises(ValueError, match=error):
                initial_privacy.earlier_run(sim, file)
        else:
            assert initial_privacy.earlier_run(sim, file) == (run, run.guarantee)
