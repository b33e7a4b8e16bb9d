"""One command uses the user's files as they were at its start, and a program hears of modules that are stale."""

from __future__ import annotations

import importlib
import linecache
import os
import pickle
import py_compile
import sys
import traceback
from pathlib import Path

import pytest

import fedsim
from fedsim.configuration.constructors import locate
from fedsim.configuration.yaml_files import read_settings
from fedsim.core.user_code.snapshot import Snapshot, Source, adopt_snapshot, current_snapshot, keeping
from fedsim.pool.user_modules import DriversModules, pack_module
from fedsim.runs.provenance.code.hashes import code_entries
from fedsim.runs.provenance.code.imported_files import files_of_module
from fedsim.runs.provenance.code.stale_modules import one_version
from fedsim.studies.classes import with_classes

METHOD = """import fedsim
from kept_rate import RATE

class Ours(fedsim.Synchronous):
    def __init__(self, local=None, rate=RATE):
        super().__init__(local)
        self.rate_of_server = rate

    def aggregate(self, fed, replies):
        from kept_parts import late
        return fed.model + late.factor() * self.rate_of_server * replies[0]["delta"]
"""


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("kept_parts").mkdir()
    Path("kept_parts/__init__.py").touch()
    Path("kept_parts/late.py").write_text("def factor():\n    return 1\n")
    Path("kept_rate.py").write_text("RATE = 0.5\n")
    Path("kept_method.py").write_text(METHOD)
    yield
    linecache.clearcache()
    for name in [name for name in sys.modules if name.startswith("kept_")]:
        del sys.modules[name]


@pytest.mark.parametrize(
    ("text", "is_same"),
    [
        ('"""Why."""\n\n\ndef f(x):  # why\n    """Returns x."""\n    return (x +\n 1)\r\n', True),
        ("def f(x):\n    return x + 1.0\n", False),
        ("def f(x):\n    return x + 1\n    '# no comment'\n", False),
        ("def f(x):\n    return x +", False),
    ],
)
def test_only_statements_count(text, is_same):
    assert (Source(text.encode()).statements == Source(b"def f(x):\n    return x + 1\n").statements) == is_same


@pytest.mark.parametrize(("kept", "present", "age"), [(1, 1, 5), (2, 1, 5), (2, 2, 0), (2, 2, -5)])
def test_compiled_code_stands_only_for_the_kept_text(kept, present, age):
    """The cache has the text 1. Python itself would take it for every text of this size and time."""

    def write(rate):
        Path("kept_rate.py").write_text(f"RATE = {rate}")
        os.utime("kept_rate.py", (1000, 1000))

    write(1)
    cache = py_compile.compile("kept_rate.py", invalidation_mode=py_compile.PycInvalidationMode.TIMESTAMP)
    os.utime(cache, (1000 + age, 1000 + age))
    with keeping(Snapshot()) as snapshot:
        write(kept)
        files_of_module("kept_rate")
        write(present)
        assert kept == importlib.import_module("kept_rate").RATE
    assert snapshot.imported == {"kept_rate": os.path.abspath("kept_rate.py")}


@pytest.mark.parametrize("is_same_process", [False, True])
def test_each_run_of_a_command_notes_its_own_imports(is_same_process):
    with keeping(Snapshot(imported={"of_another_run": "other.py"})) as snapshot:
        adopt_snapshot(snapshot if is_same_process else pickle.loads(pickle.dumps(snapshot)))
        importlib.import_module("kept_rate")
        assert current_snapshot().imported == {"kept_rate": os.path.abspath("kept_rate.py")}
    assert current_snapshot() is None


def test_a_run_imports_the_files_of_the_start_with_their_paths_and_lines(tmp_path):
    Path("kept_parts/late.py").write_text("def factor():\n    return 1 / 0\n")
    with one_version():
        files_of_module("kept_method")
        sent = pickle.dumps(current_snapshot())
    Path("kept_rate.py").unlink()
    Path("kept_parts/late.py").write_text("def factor(:\n")
    with keeping(Snapshot()):  # restores sys.meta_path
        adopt_snapshot(pickle.loads(sent))
        assert importlib.import_module("kept_method").RATE == 0.5
        late = importlib.import_module("kept_parts.late")
    with pytest.raises(ZeroDivisionError) as raised:
        late.factor()
    frame = traceback.extract_tb(raised.tb)[-1]
    assert frame.filename == late.__file__ == str(tmp_path / "kept_parts/late.py")
    assert frame.line == "return 1 / 0"


def test_a_worker_prefers_the_drivers_module_to_the_kept_file(monkeypatch):
    importlib.import_module("kept_rate").RATE = 3
    packed = pack_module("kept_rate")
    del sys.modules["kept_rate"]
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    DriversModules({"kept_rate"}).received["kept_rate"] = packed
    with one_version():
        files_of_module("kept_method")
        assert importlib.import_module("kept_rate").RATE == 3


def test_a_library_in_a_folder_of_its_own_is_not_the_users(monkeypatch):
    Path("libraries/kept-1.dist-info").mkdir(parents=True)
    Path("libraries/kept-1.dist-info/RECORD").write_text("kept_rate.py,sha256=,11\n")
    Path("kept_rate.py").rename("libraries/kept_rate.py")
    monkeypatch.syspath_prepend(Path("libraries").resolve())
    with one_version(is_one_run=True):
        assert set(files_of_module("kept_method")) == {"kept_method.py", "kept_parts/__init__.py", "kept_parts/late.py"}
        importlib.import_module("kept_method")
        assert set(current_snapshot().imported) == {"kept_method"}


def test_a_yaml_file_counts_from_the_next_command():
    (path := Path("mine.yaml")).write_text("lr: 1\n")
    with one_version():
        read_settings(path)
        path.write_text("lr: 2\n")
        assert read_settings(path) == {"lr": 1}
    assert read_settings(path) == {"lr": 2}


def test_a_command_reads_a_named_module_anew_and_leaves_that_of_the_program():
    module = importlib.import_module("kept_method")
    with one_version():
        assert locate("kept_method.Ours", "strategy") is module.Ours
    Path("kept_rate.py").write_text("RATE = 0.25\n")
    for _ in range(2):
        with one_version():
            assert locate("kept_method.Ours", "strategy")().rate_of_server == 0.25
        assert sys.modules["kept_method"] is module


def test_only_a_class_of_a_changed_file_gets_a_warning(capsys):
    def warning(given):
        with one_version(), with_classes({"strategy": given}):
            return capsys.readouterr().err

    module = importlib.import_module("kept_method")
    first = module.Ours
    Path("kept_method.py").write_text(f"# explained\n{METHOD}")
    assert warning(first) == ""
    Path("kept_method.py").write_text(METHOD.replace("rate=RATE", "rate=2"))
    assert "importlib.reload(kept_method)" in warning(first)
    importlib.reload(module)
    assert warning(module.Ours) == ""
    assert "from kept_method import Ours" in warning(first)


def test_the_files_that_a_given_function_imports_are_kept_from_the_start():
    def loss(outputs, targets):
        from kept_parts import late

        return late.factor() * outputs

    with one_version(), with_classes({"problem.loss": loss}):
        Path("kept_parts/late.py").write_text("factor = None\n")
        assert loss(3, None) == 3


def test_a_run_in_the_program_records_the_version_that_it_has_imported(caplog):
    def code():
        return fedsim.simulate(module.Ours(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=1)).manifest["own_code"]

    module = importlib.import_module("kept_method")
    before = code()
    assert "reload" not in caplog.text
    Path("kept_rate.py").write_text("RATE = 0.25\n")
    assert code() == before
    assert "importlib.reload(kept_rate)" in caplog.text


def test_a_run_warns_of_a_class_from_before_a_reload(caplog):
    module = importlib.import_module("kept_method")
    first = module.Ours
    Path("kept_method.py").write_text(METHOD.replace("rate=RATE", "rate=2"))
    importlib.reload(module)
    for given, is_earlier in (module.Ours, False), (first, True):
        fedsim.simulate(given(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=1))
        assert ("from kept_method import Ours" in caplog.text) == is_earlier


def test_a_loaded_module_may_have_lost_its_file():
    module = importlib.import_module("kept_method")
    Path("kept_rate.py").rename("kept_value.py")
    Path("kept_method.py").write_text(METHOD.replace("kept_rate", "kept_value"))
    importlib.invalidate_caches()
    importlib.reload(module)
    with one_version():
        assert {"kept_rate.py", "kept_value.py"} & code_entries({}, [module.Ours()])["own_code"].keys() == {
            "kept_value.py"
        }


EDITING = """
from pathlib import Path
import fedsim

class Rule(fedsim.LocalSGD):
    def begin(self, ctx):
        Path({file!r}).write_text("def factor():\\n    return 0\\n")
        from kept_parts import late
        assert late.factor() == 1
        return super().begin(ctx)
"""


@pytest.mark.parametrize("pool", ["inline", pytest.param("ray", marks=pytest.mark.xdist_group("ray"))])
def test_all_runs_of_a_sweep_use_the_file_that_the_first_one_edits(pool, tmp_path):
    Path("kept_rule.py").write_text(EDITING.format(file=str(tmp_path / "kept_parts/late.py")))
    settings = {"local._target_": "kept_rule.Rule", "pool": pool, "seed": [0, 1]}
    runs = fedsim.sweep(settings, problem="quadratic", rounds=1, out="runs", jobs=1)
    assert "return 0" in Path("kept_parts/late.py").read_text()
    assert len(runs) == 2
    assert runs[0].manifest["own_code"] == runs[1].manifest["own_code"]
