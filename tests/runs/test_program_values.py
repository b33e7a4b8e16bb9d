"""Which values a module or a script has, which of them count, and what a folder allows; decided without runs."""

from __future__ import annotations

import datetime
import importlib
import json
import os
import sys
import time
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

import fedsim
from fedsim.core.settings.text_hashes import text_hash
from fedsim.runs import Run
from fedsim.runs.provenance import program
from fedsim.runs.provenance.code import module_values, second_import, shifted_clock
from fedsim.runs.provenance.code.digest import Digest
from fedsim.runs.provenance.code.fixed_values import (
    FixedValues,
    OtherValuesError,
    command_of_run,
    fixed_values,
    fixing_values,
    working_for,
)
from fedsim.runs.provenance.code.given_code import (
    given_code,
    given_definitions,
    given_object,
    giving,
    is_given,
    receive,
)
from fedsim.runs.provenance.code.script_values import CodeDigest
from fedsim.runs.provenance.code.value_entries import value_entries
from fedsim.runs.provenance.program import Allowed, Change, changed_values, shared_values, value_change

IMPORTS = (
    "import argparse, collections, dataclasses, datetime, enum, functools, logging, pathlib, time, types, typing\n"
)
IMPORTS += "import numpy as np, omegaconf, torch, fedsim\n"
A, B = text_hash("a"), text_hash("b")


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Writes and imports a module of the user."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr(module_values, "_of_runs", set())
    names = set()

    def load(text, name="mine"):
        names.add(name)
        Path(f"{name}.py").write_text(text)
        sys.modules.pop(name, None)
        importlib.invalidate_caches()
        return importlib.import_module(name)

    yield load
    for name in names:
        sys.modules.pop(name, None)


def without_prefix(values):
    return {name.partition(".")[2]: value for name, value in values.items()}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("V, W, X, _hidden = 1, None, 'a', 2", {"V": "1", "W": "None", "X": A}),
        ("V, W, X = [1, 2.5], (True,), []", {"V": "[1, 2.5]", "W": "(True,)", "X": "[]"}),
        ("V, W = [1, pathlib.Path('a')], np.float32(2)", {"V": text_hash([1, "a"]), "W": "2.0"}),
        ("V, W = pathlib.Path('a'), datetime.date(2020, 1, 2)", {"V": A, "W": text_hash("2020-01-02")}),
        ("V = pathlib.Path(__file__).parent / 'a'", {"V": text_hash("<module>/a")}),
        ("V, W, X, Y = time.time(), np.ones(2), [[1]], {1: 2}", {}),
        ("V = argparse.Namespace(a=1, _b=2, c=dict(d='b'))", {"V.a": "1", "V.c.d": B}),
        ("V = collections.namedtuple('P', 'a')(1), ; V = V[0]", {"V.a": "1"}),
        ("V = omegaconf.OmegaConf.create(dict(a=dict(b='${c}')))", {"V.a.b": text_hash("${c}")}),
        ("N = types.SimpleNamespace; V = N(a=1, b=N(c=2, d=N(e=3)))", {"V.a": "1", "V.b.c": "2"}),
        ("V = 1\nfor _ in range(8): V = dict(a=V)", {"V" + ".a" * 8: "1"}),
        ("V = 1\nfor _ in range(9): V = dict(a=V)", {}),
        ("def f(a, b=1, c='a', *, d, e=2, _g=3): h = 4", {"f.b": "1", "f.c": A, "f.e": "2"}),
        ("@functools.cache\ndef f(a=1): pass\n_g = lambda a=1: 0\nR = dict(g=_g)", {"f.a": "1"}),
        ("class C:\n a = 1\n def __init__(self, b=2): pass", {"C.a": "1", "C.__init__.b": "2"}),
        ("class C:\n @staticmethod\n def f(a=1): pass\n def __call__(s, b=2): 0", {"C.f.a": "1", "C.__call__.b": "2"}),
        ("from json import dumps, JSONEncoder\nV = type('Log', (logging.Logger,), {})('a')", {}),
        ("class _Proxy:\n __slots__ = 'a',\n def __getattr__(self, name): 1 / 0\nV, W = _Proxy(), 1", {"W": "1"}),
    ],
)
def test_the_values_of_a_module(load, source, expected):
    values = module_values.values_in(load(IMPORTS + source))
    assert without_prefix(values) == expected
    assert all(name.startswith("mine.") for name in values)


def test_many_values_are_one_hash_that_covers_them_all(load):
    def values(count, last):
        text = f"V = dict.fromkeys(map(str, range({count} - 1)), 0) | dict(z={last})\nW = [0] * 50 + [{last}]"
        return module_values.values_in(load(text))

    assert len(values(200, 1)) == 201
    first, second = values(201, 1), values(201, 2)
    assert first.keys() == {"mine.V", "mine.W"}
    assert not first.items() & second.items()
    assert (len(first["mine.V"]), len(first["mine.W"])) == (
        len("201 values ()") + 16,
        len("[0, 0, 0, 0, 0, 0, ...] ()") + 16,
    )


def defined(source, **variables):
    script = ModuleType("__main__")
    vars(script).update(variables)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "__main__", script)
        exec(f"{IMPORTS}\n{source}\ndef used(): return V", vars(script))
    return script.used


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("V = ?", {"V": "1"}),
        ("V = [None, 'a', pathlib.Path('b')][?]", {"V": A}),
        ("V = argparse.Namespace(a=?, b=range(2))", {"V.a": "1"}),
        ("V = argparse.Namespace(**dict.fromkeys('ab'[:?]))", {"V.a": "None"}),
        ("V = dict(b=np.ones(2), a=?, _c=0)", {"V.a": "1", "V.keys()": text_hash(["b", "a"])}),
        ("V = dict([('a', 0), ('b', 0)][::3 - 2 * ?])", {"V.a": "0", "V.b": "0", "V.keys()": text_hash(["a", "b"])}),
        ("class P(typing.NamedTuple): a: int\nV = P(?)", {"V.a": "1", "V.keys()": text_hash(["a"])}),
        ("V = omegaconf.OmegaConf.create(dict(a=?))", {"V.a": "1", "V.keys()": text_hash(["a"])}),
        ("import pydantic\nclass C(pydantic.BaseModel): a: int\nV = C(a=?)", {"V.a": "1"}),
        ("class C: __slots__ = 'a',\nV = C(); V.a = ?", {"V.a": "1"}),
        ("class C: a = ?\nC = V = C(); V.a = 0", {"V.a": "0", "C.a": "1"}),
        ("class V:\n a = ?\n def f(self, b=?, *, c=?): pass", {"V.a": "1", "V.f.b": "1", "V.f.c": "1"}),
        (
            "def make(a): return lambda b=0: a\nV = [make(0), make(?)]",
            {"a": "0", "a#2": "1", "<lambda>.b": "0", "<lambda>.b#2": "0"},
        ),
        ("A = ?\ndef f(): return A\ndef V(): return f() + A", {"A": "1"}),
    ],
)
def test_a_value_of_a_script_is_recorded_in_place_of_its_hash(source, expected):
    first, second = (defined(source.replace("?", digit)) for digit in "12")
    assert without_prefix(CodeDigest(first).values) == expected
    assert CodeDigest(first).values != CodeDigest(second).values
    assert CodeDigest(first).sha256 == CodeDigest(second).sha256
    assert Digest(first).sha256 != Digest(second).sha256


@pytest.mark.parametrize(
    "source",
    [
        "_A = ?\ndef V(): return _A",
        "V = argparse.Namespace(a=0, _b=?)",
        "V = argparse.Namespace(a=0, b=np.ones(?))",
        "V = dict(a=0, b=[[?]])",
        "V = {'a': 0, 1: ?}",
        "V = [argparse.Namespace(a=?)]",
        "V = fedsim.LocalSGD(steps=?)",
        "N = types.SimpleNamespace; V = N(a=0, b=N(c=N(d=?)))",
        "class Kind(enum.Enum): A = [[?]]\nV = Kind.A",
        "class Kind(enum.Enum): A = [[?]]\nV = argparse.Namespace(kinds=[Kind.A])",
        "class P(typing.NamedTuple):\n a: int\n def f(self): return ?\nV = P(0)",
        "class P(typing.NamedTuple):\n a: int\n b: range\nV = P(0, range(?))",
        "class C: __slots__ = 'a', '_b'\nV = C(); V.a, V._b = 0, ?",
        "class C: __slots__ = 'a', '__dict__'\nV = C(); V.a, V._b = 0, ?",
        "V = omegaconf.OmegaConf.create(dict(a=?, b=dict(c='${a}'))).b",
        "def V(a=0, _b=?): pass",
        "def V(a=0, *, b=range(?)): pass",
        "def make(a, b): return lambda: a + b\nV = make(0, range(?))",
    ],
)
def test_what_is_not_recorded_stays_in_the_hash_of_a_script(source):
    first, again, edited = (CodeDigest(defined(source.replace("?", digit))) for digit in "112")
    assert first.sha256 == again.sha256 != edited.sha256
    assert first.values == edited.values


def test_only_global_values_leave_the_hash_of_data():
    source = "def V(noise={}): return noise * SIZE"
    easy, hard, large = (
        CodeDigest(defined(source.format(a), SIZE=b), is_data=True) for a, b in ((1, 1), (2, 1), (1, 2))
    )
    assert large.sha256 == easy.sha256 != hard.sha256
    assert large.values == {"__main__.SIZE": "2"}


def test_a_definition_without_values_has_one_hash():
    function = defined("class V:\n def f(self, a=range(1), *, b=range(2)): return np.ones(2)")
    assert CodeDigest(function).sha256 == Digest(function).sha256


def test_given_definitions_have_their_values_and_reach_another_process(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "__main__", main := ModuleType("__main__"))
    main.__file__ = "/project/main.py"
    function = defined("class Helper: pass\ndef V(path='/project/a'): return Helper, np")
    with giving({"ours": function, "load": function}, ["load"]) as classes:
        code, found = given_code(), given_definitions(["__main__.ours", "__main__.load", "__main__.Helper"])
        assert [given_object(each) for each in ("__main__.ours", "__main__.Helper", "ours")] == [function, None, None]
    assert {each.__name__ for each in classes} == {"Helper"}
    assert (given_code(), given_object("__main__.ours"), given_definitions(found)) == (None, None, {})
    whole = Digest(function).sha256
    assert found == {
        "__main__.ours": (
            (whole, CodeDigest(function).sha256),
            ["builtins", "numpy"],
            {"__main__.V.path": text_hash("<module>/a")},
            "/project",
        ),
        "__main__.load": ((whole, whole), ["builtins", "numpy"], {}, "/project"),
    }
    with giving({}):
        receive(None)
        receive(code)
        received = main.ours
        receive(code)
        assert main.ours is received is given_object("__main__.ours")
        assert main.ours()()[0] is main.Helper
    assert [is_given(each) for each in ("__main__.A", "__main__.py", "ours.A", None)] == [True, False, False, False]


def identity(flags=None, **files):
    numbers = {f"{file}.py": {k: v for k, v in values.items() if v[0] != "#"} for file, values in files.items()}
    texts = {f"{file}.py": {k: v for k, v in values.items() if v[0] == "#"} for file, values in files.items()}
    return {"own_values": numbers, "own_texts": texts, "own_flags": flags}


@pytest.mark.parametrize(
    ("before", "now", "kind", "text"),
    [
        (A, B, "string", "the string m.x"),
        ("unset", B, "string", "the string m.x"),
        (A, "unset", "string", "the string m.x"),
        ("None", B, "number", f"m.x None -> {B}"),
        (1, 0.5, "number", "m.x 1 -> 0.5"),
    ],
)
def test_a_string_is_no_number(before, now, kind, text):
    change = value_change("m.x", before, now)
    assert change == (kind, "m.x", str(before), str(now))
    assert (change.text, change.is_value, change.is_allowed_by_name) == (text, True, kind == "string")


def test_changes_are_named_once():
    others = [Change(kind, "a", "1", "2") for kind in ("release", "code", "file", "code")]
    assert program.named(others) == "fedsim 1 -> 2; the code of a; the content of a"
    assert not any(each.is_value or each.is_allowed_by_name for each in others)
    assert program.named(value_change(f"m.x{n}", A, B) for n in range(20)).count("string") == 8


def test_only_a_number_of_a_script_that_a_clock_has_shown_is_allowed_by_name():
    stamps = [
        time.monotonic() + 1e-9,
        os.getpid(),
        time.time_ns(),
        1e3 * time.time() + 0.5,
        int(time.strftime("%Y%m%d")),
    ]
    time.sleep(0.001)
    settings = [0.5, 20200101, time.monotonic() + 99.123456, int(time.strftime("%Y")) + 0.0, [1]]
    assert all(value_change("__main__.x", 0, each).is_allowed_by_name for each in stamps)
    assert not any(value_change("__main__.x", 0, each).is_allowed_by_name for each in settings)
    assert not any(value_change("ours.x", 0, each).is_allowed_by_name for each in stamps)


def test_values_are_compared_in_the_files_that_both_runs_have():
    old = identity(m={"m.a": "1", "m.s": A, "m.gone": "1", "m.t": "~", "m.u": "1", "m.args.redo": "0"}, n={"n.a": "1"})
    new = identity(m={"m.a": "2", "m.s": B, "m.new": A, "m.t": "2", "m.u": "~", "m.args.redo": "1"}, o={"o.a": "1"})
    assert sorted(changed_values(old, new)) == [
        ("number", "m.a", "1", "2"),
        ("number", "m.gone", "1", "unset"),
        ("string", "m.new", "unset", A),
        ("string", "m.s", A, B),
    ]
    assert program.uncounted_in(old) == {"m.t"}
    assert shared_values([identity(m={"x": "1", "y": "1"}, n={"x": "2", "y": "1"})]) == [{"x": "1, 2", "y": "1"}]


def test_a_flag_does_not_count_only_if_it_has_steered_both_calls():
    steers, others = identity(["m.jobs"], m={"m.jobs": "1"}), identity(["m.jobs"], m={"m.jobs": "2"})
    setting = identity(m={"m.jobs": "3"})
    assert changed_values(steers, others) == changed_values(identity(m={}), steers) == []
    assert len(changed_values(steers, setting)) == len(changed_values(setting, steers)) == 1


@pytest.mark.parametrize(
    ("call", "steering", "settings"),
    [
        ({}, {"dry_run": "False", "estimate": "False", "jobs": "2", "out": A, "seeds": "2"}, {"rounds": "2"}),
        ({}, {"seeds": "[0, 1]"}, {"dry_run": "True", "estimate": "True", "jobs": "1", "out": "10"}),
        ({"seeds": [1, 2]}, {"seeds": "(1, 2)"}, {"out": B}),
        ({"seeds": [1, 2]}, {}, {"seeds": "2"}),
        ({"is_dry": True}, {"dry_run": "True", "seeds": text_hash("0,1")}, {}),
        ({"is_dry": True}, {}, {"dry_run": "False"}),
        ({"is_dry": True, "estimate": True}, {"dry_run": "False", "estimate": "True"}, {}),
        ({"out": Path("/project/a")}, {"out": text_hash("<module>/a")}, {}),
    ],
)
def test_a_flag_steers_if_it_has_the_value_of_the_call(call, steering, settings):
    fixed = FixedValues()
    fixed.note_call(**{"is_dry": False, "estimate": False, "jobs": 2, "seeds": [0, 1], "out": "a"} | call)
    values = {f"m.args.{name}": each for name, each in (steering | settings).items()}
    assert fixed.flags_in(values, "/project") == {f"m.args.{name}" for name in steering}


def test_a_run_must_have_the_values_of_its_command(load):
    load("A, STAMP, HOST, SAME, redo, NEW = 1, 2, 3, 4, 5, 6")
    theirs = {"mine.A": "1", "mine.STAMP": "2", "mine.HOST": "0", "mine.SAME": "4", "mine.redo": "0", "mine.OLD": "0"}
    fixed = FixedValues({"mine": theirs, "other": {"other.A": "1"}}, {"mine.STAMP", "mine.NEW"}, {"mine.SAME"})
    with pytest.raises(OtherValuesError, match=r"\(mine.HOST 0 -> 3; mine.OLD 0 -> unset\)$"), working_for(fixed):
        pass
    fixed.of_nodes |= {"mine.HOST", "mine.OLD"}
    with working_for(fixed):
        assert command_of_run() is fixed
        values = value_entries({"mine.py": Path("mine.py")}, {}, is_command=True)["own_values"]["mine.py"]
    assert without_prefix(values) == {"A": "1", "SAME": "4", "redo": "5"} | dict.fromkeys(
        ["STAMP", "HOST", "NEW", "OLD"], "~"
    )
    assert command_of_run() is None


def test_a_run_may_get_a_value_of_its_command_from_a_later_import(load):
    module = load("A, CALLS = 1, 0")
    module_values.imported_values()
    module.A, module.CALLS = 2, 1
    theirs = {"mine.A": "2", "mine.CALLS": "0"}
    assert FixedValues({"mine": theirs}).of_run()["mine"] == theirs


def test_a_command_has_the_values_of_the_import_and_a_run_from_python_the_present_ones(load):
    module = load("import os\njobs, TEXT, out = 1, 'a', os.path.abspath('b')")
    files = {"mine.py": Path("mine.py"), "unloaded.py": Path("unloaded.py")}
    given = {"__main__.C": SimpleNamespace(values={"__main__.out": text_hash("<module>/b")}, folder=os.getcwd())}
    texts = {"mine.py": {"mine.TEXT": A, "mine.out": text_hash("<module>/b")}}
    with fixing_values():
        fixed_values().note_call(is_dry=False, estimate=False, jobs=1, seeds=[0], out=os.path.abspath("b"))
        module.jobs = 2
        assert value_entries(files, given, is_command=True) == {
            "own_values": {"mine.py": {"mine.jobs": "1"}, "__main__.C": {}},
            "own_texts": texts | {"__main__.C": given["__main__.C"].values},
            "own_flags": ["__main__.out", "mine.jobs", "mine.out"],
        }
        assert value_entries(files, {}, False) == {"own_values": {"mine.py": {"mine.jobs": "2"}}, "own_texts": texts}
    assert fixed_values().steering == {}


def test_what_a_script_assigns_between_two_calls_counts_but_not_what_a_call_changes(load):
    module = load("A, CALLS, GONE = 1, 0, 1")
    assert "mine" not in module_values.modules_of_script()
    with module_values.called_by_script():
        module.CALLS = 5
        load("B = 1", "later")
        assert module_values.modules_of_script() & {"mine", "later"} == {"mine"}
    module.A, module.NEW = 2, 3
    del module.GONE
    with module_values.called_by_script():
        assert module_values.imported_values()["mine"] == {"mine.A": "2", "mine.CALLS": "0", "mine.NEW": "3"}
    load("A, CALLS, GONE = 1, 0, 1").A = 7
    with module_values.called_by_script():
        assert module_values.imported_values()["mine"]["mine.A"] == "7"
    module_values.note_state(["mine.CALLS"])
    assert module_values.state_of_runs() == {"mine.CALLS"}


STAMPS = """
import datetime, os, pathlib, time, uuid
from datetime import date
YEAR, DAY, WEEK = time.strftime("%Y"), date.today(), datetime.datetime.now().isocalendar().week
LOG = pathlib.Path("logs") / f"{datetime.datetime.now(datetime.UTC):%H%M}.log"
HOUR, PROCESS, ID = time.localtime().tm_hour, os.getpid(), str(uuid.uuid4())
"""


def test_the_second_import_finds_what_follows_from_the_clock(load):
    load(f"{STAMPS}\nFIXED = time.strftime('%Y', time.gmtime(0)), datetime.datetime(2020, 1, 1)\nprint('imported')")
    load("A = 1", "plain")
    stamps = {f"mine.{name}" for name in ("YEAR", "DAY", "WEEK", "LOG", "HOUR", "PROCESS", "ID")}
    assert second_import.import_again(["mine", "plain"]) == (stamps, [], False)
    assert second_import.import_again(["plain"]) == second_import.import_again([]) == (set(), [], False)
    changes = [value_change(name, 1, 2) for name in ("mine.DAY", "mine.FIXED", "plainer.A")]
    assert second_import.modules_with(changes) == {"mine"}
    assert second_import.varying_names(changes) == {"mine.DAY"}


@pytest.mark.parametrize("imports_before_the_edit", range(4))
def test_an_edit_at_any_time_is_no_stamp(load, monkeypatch, imports_before_the_edit):
    load("A, STAMP, ORDER, SHARED = 1, 0, 0, 0")
    calls = []

    def new_values(modules, shifts_clock=False):
        calls.append(modules)
        order = len(calls)  # of a set, which is new in each process
        values = 1 + (len(calls) > imports_before_the_edit), int(shifts_clock), order, int(modules == ["subset"])
        return {
            "mine": {f"mine.{name}": str(n) for name, n in zip(["A", "STAMP", "ORDER", "SHARED"], values, strict=True)}
        }

    monkeypatch.setattr(second_import, "_new_values", new_values)
    edit = [value_change("mine.A", 2, 1)] * (imports_before_the_edit < 3)
    assert second_import.import_again(["mine"], [["subset"]]) == (
        {"mine.STAMP", "mine.ORDER", "mine.SHARED"},
        edit,
        False,
    )


def test_a_module_that_cannot_be_imported_again_has_no_stamps(load):
    Path("once").touch()
    load(f"import os\nos.remove('once')\n{STAMPS}")
    assert second_import.import_again(["mine"]) == (set(), [], True)


def test_all_of_the_shifted_clock_shows_one_time(monkeypatch):
    fake_time, fake_datetime = SimpleNamespace(**vars(time)), SimpleNamespace(**vars(datetime))
    fake_time.time, fake_time.time_ns = lambda: 2e9, lambda: 2 * 10**18
    monkeypatch.setattr(shifted_clock, "time", fake_time)
    monkeypatch.setattr(shifted_clock, "datetime", fake_datetime)
    shifted_clock.shift_clock()
    then = 2 * 10**9 - 803_561_489
    assert (fake_time.time(), fake_time.time_ns()) == (then, then * 10**9)
    for name in ("localtime", "gmtime", "ctime"):
        assert [getattr(fake_time, name)(*each) for each in ([], [0])] == list(map(getattr(time, name), (then, 0)))
    for moment, given in ((then, []), (0, [time.localtime(0)])):
        assert fake_time.asctime(*given) == time.ctime(moment)
        assert fake_time.strftime("%c", *given) == time.strftime("%c", time.localtime(moment))
    assert fake_datetime.date is not datetime.date
    shown = fake_datetime.datetime.utcnow(), fake_datetime.datetime.now(datetime.UTC)
    assert [each.tzinfo for each in shown] == [None, datetime.UTC]
    assert {round((time.time() - each.replace(tzinfo=datetime.UTC).timestamp()) / 3600) for each in shown} == {223212}


def test_a_folder_allows_strings_by_name_and_the_rest_in_pairs(tmp_path):
    allowed = Allowed(folder := tmp_path / "new" / "out")
    allowed.save()
    assert not folder.exists()
    allowed.add([value_change("m.s", A, B), *(value_change("m.n", *each) for each in ((1, 2), (2, 1), (1, 3)))])
    allowed.uncounted, allowed.of_nodes, allowed.repeated = {"m.t"}, {"m.host"}, ["final_2", "final_1"]
    allowed.save()
    assert json.loads((folder / ".fedsim-allowed.json").read_text()) == {
        "strings": ["m.s"], "uncounted": ["m.t"], "of_nodes": ["m.host"], "repeated": ["final_2", "final_1"],
        "pairs": [["m.n", "1", "2"], ["m.n", "2", "3"]],
    }  # fmt: skip
    read = Allowed(folder)
    assert vars(read) == vars(allowed)
    assert read.names() == ["m.s", "m.n", "m.n"]
    covered = [("m.s", B, text_hash("c")), ("m.n", 3, 1), ("m.n", 2, 3)]
    assert all(read.covers(value_change(*each)) for each in covered)
    assert not any(
        read.covers(value_change(*each)) for each in [("m.s", A, 1), ("m.r", A, B), ("m.n", 3, 4), ("m.o", 1, 2)]
    )
    (folder / ".fedsim-allowed.json").unlink()
    read.save(), allowed.save()
    assert not list(folder.iterdir())


def test_a_run_finds_what_its_sweep_or_study_has_allowed(tmp_path):
    (tmp_path / ".fedsim-allowed.json").write_text('{"strings": ["a"], "uncounted": [], "pairs": []}')
    known = {}
    found = [
        Allowed.of(Run(path, {}, {}), known) for path in (tmp_path / "a", tmp_path / "a/b", tmp_path / "a/b/c", None)
    ]
    assert [each.names() for each in found] == [["a"], ["a"], [], []]
    assert found[0] is found[1]
    (tmp_path / ".fedsim-allowed.json").write_text('{"pairs": 1}')
    assert Allowed(tmp_path).names() == []
    blocked = Allowed(tmp_path / ".fedsim-allowed.json" / "out")
    blocked.add([value_change("m.s", A, B)])
    with pytest.raises(fedsim.ConfigError, match="cannot be written"):
        blocked.save()


def test_a_value_is_replaced_in_the_file_that_has_it():
    old = identity(**{"p/__init__": {"p.a": "1", "p.s": A}, "p/m": {}, "__main__.C": {"__main__.s": A}})
    new = program.with_values(old, {"p.a": B, "p.s": "~", "p.m.x": "~", "__main__.s": B, "q.a": "~"})
    files = {"p/__init__": {"p.a": B, "p.s": "~", "p.m.x": "~"}, "p/m": {"p.m.x": "~"}, "__main__.C": {"__main__.s": B}}
    assert new == identity(**files)
    assert old["own_values"]["p/__init__.py"] == {"p.a": "1"}
    assert program.with_values({"seed": 1}, {"p.a": "~"}) == {"seed": 1}


def test_the_code_that_runs_share():
    def run(release="1", **files):
        own = {f"{name}.py": each for name, each in files.items()} | {"main.py": release, "__main__.data": release}
        manifest = {"own_code": own, "own_statements": {name: each[0] for name, each in own.items() if each != "1old"}}
        manifest |= {"fedsim": "2", "begun_by": release, "scripts": ["main.py"]}
        manifest["strategies"] = {"defining": {"fedsim/s.py": "9x 9"}, "imported": {"fedsim/t.py": "8x 8"}}
        return Run(None, {"data": {"_target_": "__main__.data"}}, manifest)

    assert program.shared_code([run(a="1x"), run(a="2x", b="3x"), run(b="4x")]) == [
        {"a.py": a, "b.py": b, "fedsim/s.py": "9"} for a, b in ("13", "23", "14")
    ]
    old = run("0", a="1x")
    old.manifest["own_statements"].clear()
    assert program.shared_code([old, run(a="1x"), run(a="1old")]) == [{"a.py": "1"}, {"a.py": "1"}, {"a.py": "1old"}]
    assert program.release_of({"fedsim": "2"}) == "2"


def test_an_assignment_between_two_calls_does_not_bring_in_what_the_first_call_has_changed(load):
    module = load("A, CALLS = 1, 0")
    with module_values.called_by_script():
        module_values.imported_values()
        module.CALLS = 5
    module.A = 2
    with module_values.called_by_script():
        assert module_values.imported_values()["mine"] == {"mine.A": "2", "mine.CALLS": "0"}
