"""What counts as the same code, data, files and settings, decided without runs."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
from support import ROOT

import fedsim
from fedsim.core.user_code.snapshot import Snapshot, keeping
from fedsim.data.partitions import PartitionFile
from fedsim.runs import Run
from fedsim.runs.provenance import identity
from fedsim.runs.provenance.changes import changes
from fedsim.runs.provenance.code import hashes
from fedsim.runs.provenance.code.imported_files import file_name, file_named, files_of_module, imported_files
from fedsim.runs.provenance.ingredients import Difference, Ingredients, loads_other_data, same_data
from fedsim.runs.provenance.named_files import file_entries
from fedsim.runs.provenance.places import known_content, places_of, without_places
from fedsim.runs.provenance.stored_files import stored_files


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def sha256(text):
    return hashlib.sha256(text.encode()).hexdigest()


def code(**versions):
    """Entries for files whose version is a digit for the statements, and a letter for the comments."""
    statements = {f"{name}.py": each[0] for name, each in versions.items()}
    own = {f"{name}.py": each for name, each in versions.items()}
    return {"own_code": own, "own_statements": statements, "code": statements, "code_sha256": repr(statements)}


STORED = {
    "fedsim": "0.9.0", "python": "3.11", "machine": "x86", "versions": {"torch": "2", "peft": "1"},
    "execution": {"kernel": "c"}, "frozen_sha256": "01234567a", "hub_commit": "abcdefgh0", **code(a="1x", b="1x"),
    "traces": {"Trace": "1"}, "initial_sha256": "1", "files": {"Trace": "t.csv", "initial": "m.safetensors"},
}  # fmt: skip


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"seed": 3, "data_sha256": "other"}, []),
        ({"fedsim": "1.0", "machine": "arm"}, ["fedsim 0.9.0 -> 1.0", "machine x86 -> arm"]),
        ({"versions": {"torch": "3", "peft": "2"}}, ["torch 2 -> 3", "peft 1 -> 2"]),
        ({"versions": {"torch": "2", "transformers": "5"}}, []),
        ({"versions": {"numpy": "2"}}, ["torch 2 -> None", "numpy None -> 2"]),
        ({"execution": {"kernel": "torch"}}, ["kernel c -> torch"]),
        ({"frozen_sha256": "76543210a"}, ["the frozen weights 01234567 -> 76543210"]),
        ({"hub_commit": "hgfedcba0"}, ["the hub's commit abcdefgh -> hgfedcba"]),
        (code(a="1y", b="1x"), []),
        (code(a="2x", b="1y"), ["the code of a.py"]),
        (code(a="2x", c="1x"), ["the code of a.py, b.py, c.py"]),
        (code(a="2x", c="1x", d="1x", e="1x"), ["the code of a.py, b.py, c.py and 2 more"]),
        ({"own_code": {"a.py": "2x"}, "own_statements": {}}, ["the code of a.py"]),
        ({"code_sha256": "other", "code": None}, ["the code of fedsim or of the user's classes"]),
        ({"traces": {"Trace": "2", "New": "1"}}, ["the content of t.csv"]),
        ({"initial_sha256": "2"}, ["the content of m.safetensors"]),
        ({"traces": {"Trace": "2"}, "files": None}, ["the content of Trace"]),
    ],
)
def test_the_differences_of_two_identities(change, expected):
    assert Difference(Run(None, {}, STORED), Ingredients({}, STORED | change)).texts(is_prepared=True) == expected


def edited_code(old, new):
    return Difference(Run(None, {}, old), Ingredients({}, new)).edits


def test_code_is_edited_only_if_both_have_a_file_with_other_statements():
    assert edited_code(code(a="1x", b="1x", c="1x"), code(d="1x", c="2x", b="1y", a="3x")) == ["a.py", "c.py"]
    before_statements = {"own_code": {"a.py": "1x"}}
    assert edited_code(before_statements, code(a="1x")) == []
    assert edited_code(before_statements, code(a="1y")) == ["a.py"]
    assert edited_code({"imported_code": {"a.py": "1x"}}, code(a="2x")) == ["a.py"]
    assert edited_code({"traces": "damaged"}, STORED) == []


def data(own, base=None, drawn=False):
    entries = {"data_sha256": own, "data_depends_on_seed": drawn}
    return entries if base is None else entries | {"base_data": {"data_sha256": base, "data_depends_on_seed": False}}


@pytest.mark.parametrize(
    ("before", "now", "is_same", "loads_other"),
    [
        (data("a"), data("a"), True, False),
        (data("a"), data("b"), False, True),
        ({}, data("b"), True, False),
        (data("a"), data("b", "a"), True, False),
        (data("b", "a"), data("b", "a"), True, False),
        (data("b", "a"), data("b", "c"), False, True),
        (data("a", "a"), data("b", "a"), False, True),
        (data("a", drawn=True), data("b", drawn=True), False, False),
        (data("b", "a", drawn=True), data("c", "a", drawn=True), False, False),
        (data("b", "a", drawn=True), data("b", "c", drawn=True), False, True),
        (data("a", drawn=True), data("b", "c", drawn=True), False, False),
    ],
)
def test_data_that_follow_from_the_seed_are_not_other_data(before, now, is_same, loads_other):
    assert (same_data(before, now), loads_other_data(before, now)) == (is_same, loads_other)


def test_the_hash_of_a_configuration_ignores_only_where_it_runs_and_reads():
    config = {"seed": 1, "data": {"path": "a", "scaling": "none"}, "problem": {"validation": 0, "loss": "l"}}
    moved = {"data": {"scaling": "none", "path": "b"}, "problem": {"loss": "l", "validation": 0}, "seed": 1}
    assert identity.config_sha256(config) == identity.config_sha256(moved | {"out": "here", "pool": {"workers": 2}})
    changes = [{}, {"seed": 2}, {"data": {"path": "a"}}, {"problem": {"data": {"path": "a"}}}, {"initial": Path("m")}]
    assert len({identity.config_sha256(config | each) for each in changes}) == len(changes)


def test_the_hash_of_a_model_covers_its_type_and_bytes():
    model = torch.tensor([1.0, 0.0, 2.0, 0.0])
    expected = hashlib.sha256(b"torch.float32:2\n" + np.float32([1, 2]).tobytes()).hexdigest()
    assert identity.vector_sha256(model[::2]) == expected


@dataclass
class Holder:
    value: object


def test_the_hash_of_the_code_covers_the_package_its_kernel_and_its_strategies():
    files = {path.relative_to(ROOT).as_posix(): path for path in ROOT.glob("fedsim/**/*.[pch]*") if path.is_file()}
    files |= {f"fedsim/strategies/{path.name}": path for path in ROOT.glob("strategies/*.py")}
    expected = {name: sha256(path.read_text()) for name, path in files.items() if path.suffix in (".py", ".c", ".h")}
    hashes._fedsim_code.cache_clear(), hashes.package_code.cache_clear()
    assert hashes.source_hashes([]) == expected


def test_an_edited_configuration_is_noticed_unless_its_new_hash_was_announced():
    written, edited = {"seed": 1, "rounds": 2}, {"seed": 1, "rounds": 3}
    manifest = {"config_sha256": identity.config_sha256(written)}
    assert identity.stored_sha256(Run(None, edited, manifest)) == manifest["config_sha256"]
    now = {"config_sha256": identity.config_sha256(edited)}
    assert changes(Run(None, edited, manifest), edited, now).settings == ["its config.yaml was edited"]
    manifest[identity.NEXT_CONFIG] = now["config_sha256"]
    assert identity.stored_sha256(Run(None, edited, manifest)) == now["config_sha256"]


def test_comments_count_only_in_the_files_of_libraries():
    def versions(name):
        for text in ("x = 1", "x = 1  # why", "x = 2"):
            write({name: text})
            version = hashes.file_version(Path(name).absolute())
            assert version.sha256 == sha256(text)
            yield version.statements

    assert [len(set(versions(name))) for name in ("ours.py", "site-packages/lib.py", "ours.txt")] == [2, 3, 3]


def test_files_that_a_run_imports_later_are_added_to_its_identity():
    write({"late.py": "x = 1  # why", "more/__init__.py": "", "a.py": "x = 2"})
    with keeping(Snapshot()) as snapshot:
        assert hashes.with_imported_code(STORED) == STORED
        snapshot.imported |= {"late": "late.py", "a": "a.py"}
        first = hashes.with_imported_code(STORED)
        snapshot.imported["more"] = "more/__init__.py"
        second = hashes.with_imported_code(first)
    assert second == STORED | {
        "imported_code": {"late.py": sha256("x = 1  # why"), "more/__init__.py": sha256("")},
        "own_paths": {"late.py": "late.py", "more/__init__.py": "more/__init__.py"},
        "own_statements": {"a.py": "1", "b.py": "1", "late.py": sha256("x = 1"), "more/__init__.py": sha256("")},
    }


PROJECT = {
    "ruled/__init__.py": "",
    "ruled/main.py": "import os, fedsim.core, ruled_elsewhere\nfrom . import near\ndef f():\n    import ruled.sub.deep",
    "ruled/near.py": "from .main import f\nfrom ruled_top import X",
    "ruled/sub/__init__.py": "from . import beside",
    "ruled/sub/beside.py": "",
    "ruled/sub/deep.py": "try:\n    from ..broken import x\nexcept ImportError:\n    pass",
    "ruled/broken.py": "import ruled.unused\ndef",
    "ruled_top.py": "X = 'import ruled.unused'",
}


def test_imports_are_followed_by_reading(monkeypatch):
    others = {"other/ruled_elsewhere.py": "import ruled_further", "other/ruled_further.py": ""}
    write({f"src/{name}": text for name, text in PROJECT.items()} | others)
    write({"src/ruled/unused.py": "", "src/fedsim.py": "", "src/site-packages/lib.py": "import ruled_top"})
    own = {name: Path("src", name).absolute() for name in PROJECT}
    anywhere = own | {Path(name).name: Path(name).absolute() for name in others}
    for name in ("src", "other"):
        monkeypatch.syspath_prepend(Path(name).absolute())
    main, tried = ("ruled/main.py", own["ruled/main.py"]), set()
    assert imported_files(*main) == imported_files(*main, tried) == own
    assert imported_files(*main, tried) == {}
    assert imported_files(*main, anywhere=True) == files_of_module("ruled.main") == anywhere
    assert list(files_of_module("ruled.unused")) == ["ruled/__init__.py", "ruled/unused.py"]
    assert files_of_module("json") == files_of_module("torch") == files_of_module("ruled_missing") == {}
    assert imported_files("site-packages/lib.py", Path("src/site-packages/lib.py").absolute()) == {}
    assert {name: file_named(name) for name in anywhere} == anywhere
    assert [file_named(name) for name in ("ruled/gone.py", "ruled/main", "ruled/../ruled_top.py")] == [None] * 3
    assert file_named("src/fedsim.py") == Path("src/fedsim.py").absolute()
    assert file_name("ruled.sub", own["ruled/sub/__init__.py"]) == "ruled/sub/__init__.py"
    assert file_name("ruled.sub.deep", own["ruled/sub/deep.py"]) == "ruled/sub/deep.py"


class OwnSplit(fedsim.data.Iid):
    def __init__(self, path=None):
        super().__init__()
        self.path = path


def test_the_path_of_a_reading_part_is_hashed_by_its_content():
    write({"split.txt": "one", "given.txt": "two"})
    assert file_entries({"initial": Path("m")}, [OwnSplit("split.txt"), Holder("split.txt")]) == {
        "traces": {"partition.path": sha256("one")},
        "files": {"partition.path": "split.txt", "initial": "m"},
    }
    assert file_entries({"partition": {"path": "given.txt"}}, [OwnSplit()])["traces"] == {
        "partition.path": sha256("two")
    }
    assert file_entries({}, [OwnSplit("missing.txt"), OwnSplit()]) == {"traces": {}, "files": {}}


def test_the_names_in_a_partition_count_like_its_examples():
    def entries(text):
        write({"split.json": text})
        return file_entries({"partition": {"path": "split.json"}}, [PartitionFile("split.json")])

    texts = '{"a": [0], "b": [1]}', '{"a": [0],  "b": [1]}', '{"a": [0], "c": [1]}', '{"a": [1], "b": [0]}'
    first, *others = map(entries, texts)
    assert [each["traces"] == first["traces"] for each in others] == [True, False, False]
    assert first["files"] == dict.fromkeys(first["traces"], "split.json")


def test_a_stored_run_names_the_files_that_it_has_hashed():
    expected = [("Trace", "1", "t.csv"), ("initial", "1", "m.safetensors")]
    assert stored_files(Run(None, {}, STORED | {"traces": {"Trace": "1", "Other": "2"}})) == expected


def test_places_do_not_count_if_their_content_is_known():
    config = {"data": {"_target_": "__main__.data_2"}, "compute": {"path": "u.csv", "mean": 1}, "initial": "n"}
    assert places_of(config) == {"data._target_": "__main__.data_2", "compute.path": "u.csv", "initial": "n"}
    assert places_of({"data": {"_target_": "ours.load", "path": "a"}, "initial": None}) == {"data.path": "a"}
    assert without_places(config) == {"data": {"_target_": ""}, "compute": {"path": "", "mean": 1}, "initial": ""}
    stored = STORED | {"own_code": {"__main__.data_1": "d"}}
    now = STORED | {"own_code": {"__main__.data_2": "d"}, "files": {"Trace": "u.csv", "initial": "n"}}
    assert known_content(stored, config, now) == set(places_of(config))
    changes = [
        ("data._target_", {"own_code": {"__main__.data_2": "e"}}),
        ("data._target_", {"own_code": {}}),
        ("compute.path", {"traces": {"Trace": "2"}}),
        ("compute.path", {"traces": {}}),
        ("initial", {"initial_sha256": "2"}),
    ]
    for key, change in changes:
        assert known_content(stored, config, now | change) == set(places_of(config)) - {key}
