"""The processes of members: libraries are imported once, and all else is as in a new Python."""

from __future__ import annotations

import gc
import json
import multiprocessing
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import pytest
from support import wait_until

import fedsim
from fedsim.core.process import processes
from fedsim.core.process.fork_server import _new_python
from fedsim.core.process.processes import fork_server, start_process
from fedsim.sweeps.forking.gpus import GpuShares
from fedsim.sweeps.forking.libraries import libraries_of
from fedsim.sweeps.forking.library_server import LibraryServer

pytestmark = pytest.mark.skipif(not processes.can_fork(), reason="members are new Pythons")

LIBRARY = "import os, sys\nPID, SETTING, STREAM = os.getpid(), os.getenv('LAB_SETTING'), sys.stdout\nCHANGES = []\n"

METHOD = """
import json, os, pathlib, sys
import fedsim
{imports}

RUNS = []

class Noting(fedsim.Synchronous):
    def aggregate(self, fed, replies):
        RUNS.append(1)
        {statement}
        with open("notes.txt", "a") as file:
            print(json.dumps({note}), file=file)
        return fed.model + replies[0]["delta"]
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    Path("site-packages").mkdir()
    for each in (tmp_path, tmp_path / "site-packages"):
        monkeypatch.syspath_prepend(each)
    yield
    for name in [each for each in sys.modules if each.startswith("lab_")]:
        del sys.modules[name]


def install(name: str, code: str = "") -> None:
    Path(f"site-packages/{name}.py").write_text(LIBRARY + code)


def notes_of(note: str, imports: str = "", statement: str = "", words: tuple[str, ...] = ()) -> list[Any]:
    """Sweep a method in a file, and return the value of the expression ``note`` in each run."""
    Path("lab_method.py").write_text(METHOD.format(imports=imports, statement=statement, note=note))
    return sweep_notes(__import__("lab_method").Noting, *words)


def sweep_notes(method: type, *words: str) -> list[Any]:
    fedsim.sweep({"strategy": method, "seed": [0, 1]}, *words, problem="quadratic", rounds=1, out="s", jobs=1)
    return [json.loads(line) for line in Path("notes.txt").read_text().splitlines()]


def answer(expression: str, server: Any = None) -> Any:
    """Return the value of an expression in a new process, which does not import this file."""
    code = f"import json, os, sys, tempfile; open('answer.json', 'w').write(json.dumps({expression}))"
    process = start_process(partial(exec, code, {}), [], server)
    process.join()
    assert process.exitcode == 0
    return json.loads(Path("answer.json").read_text())


@pytest.fixture
def libraries() -> Iterator[LibraryServer]:
    yield (server := LibraryServer())
    server.retire()


# ---- libraries -------------------------------------------------------------------------------------


def test_runs_share_the_import_of_a_library_but_not_its_changes_nor_own_modules(capsys) -> None:
    install("lab_tools")
    Path("lab_helper.py").write_text(LIBRARY + "import lab_tools")
    statement = "lab_helper.lab_tools.CHANGES.append(1); print('to the launcher', file=lab_helper.lab_tools.STREAM)"
    note = "[os.getpid(), lab_helper.PID, lab_helper.lab_tools.PID, RUNS + lab_helper.lab_tools.CHANGES]"
    runs, helpers, tools, changes = zip(*notes_of(note, "import lab_helper", statement), strict=True)
    assert runs == helpers
    assert tools[0] == tools[1] not in (*runs, os.getpid())
    assert changes == ([1, 1], [1, 1])
    assert capsys.readouterr().out.count("to the launcher") == 2
    assert not psutil.pid_exists(tools[0])


def test_the_libraries_of_a_notebooks_class_are_imported_once() -> None:
    install("lab_tools")
    cell: dict[str, Any] = {"__name__": "__main__"}
    exec(METHOD.format(imports="import lab_tools", statement="", note="lab_tools.PID"), cell)
    assert len(set(sweep_notes(cell["Noting"]))) == 1


def test_an_import_in_a_function_is_shared_after_the_first_run_unless_the_run_prepares_it() -> None:
    install("lab_late")
    install("lab_prepared")
    statement = "import lab_late; os.environ['LAB_SETTING'] = 'mine'; import lab_prepared"
    notes = notes_of("[lab_late.PID == os.getpid(), lab_prepared.SETTING]", statement=statement)
    assert notes == [[True, "mine"], [False, "mine"]]


def test_a_library_reads_the_variables_that_hydra_sets_for_a_run() -> None:
    install("lab_tools")
    words = ("+hydra.job.env_set.LAB_SETTING=given",)
    assert notes_of("lab_tools.SETTING", "import lab_tools", words=words) == ["given", "given"]


def test_an_installed_base_class_is_own_code_and_all_runs_have_its_hash() -> None:
    Path("site-packages/lab_project").mkdir()
    install("lab_project/late")
    Path("site-packages/lab_project/__init__.py").write_text(
        METHOD.format(imports="", statement="from . import late", note="late.PID == os.getpid()")
    )
    Path("lab_method.py").write_text("import lab_project\nclass Mine(lab_project.Noting): pass")
    assert sweep_notes(__import__("lab_method").Mine) == [True, True]
    assert len({run.manifest["code_sha256"] for run in fedsim.load("s")}) == 1


HARMS = {
    "thread": "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()",
    "computation": "import torch; torch.ones(2, 2) @ torch.ones(2, 2)",
    "cuda": "import torch; torch.cuda._initialized = True",
    "open file": "log = open('log.txt', 'w')",
    "random numbers": "import numpy; numpy.random.seed(0)",
    "setting": "import torch; torch.set_default_dtype(torch.float64)",
    "own module": "import lab_own",
    "own package": "import lab_project",
    "error": "raise RuntimeError",
    "crash": "os._exit(1)",
}


@pytest.mark.parametrize("harm", HARMS)
def test_no_process_is_forked_after_a_harmful_import(harm: str, libraries: LibraryServer) -> None:
    install("lab_before", "import torch; ZERO = torch.tensor(0.0)")
    install("lab_harmful", HARMS[harm])
    install("lab_after")
    install("lab_project")
    Path("lab_own.py").touch()
    libraries.add(["lab_before", "lab_harmful", "lab_after"], {"lab_project"})
    loaded = answer("[name for name in sys.modules if name.startswith('lab_')]", libraries.ready(lambda: False))
    assert loaded == ["lab_before", "lab_after"]


def test_a_signal_ends_an_import_that_hangs(libraries: LibraryServer) -> None:
    install("lab_slow", "open('draft', 'w').write(str(PID)); os.rename('draft', 'pid'); __import__('time').sleep(600)")
    libraries.add(["lab_slow"], set())
    assert libraries.ready(Path("pid").exists) is None
    assert not psutil.pid_exists(int(Path("pid").read_text()))


def test_a_run_outlives_the_replacement_of_its_server(libraries: LibraryServer, monkeypatch) -> None:
    install("lab_tools")
    libraries.add(["lab_tools"], set())
    code = "import os, time\nwhile not os.path.exists('go'): time.sleep(0.01)\nraise SystemExit(7)"
    process = start_process(partial(exec, code, {}), [], libraries.ready(lambda: False))
    first = psutil.Process(process.pid).parent()
    monkeypatch.setenv("LAB_SETTING", "new")
    setting = answer("sys.modules['lab_tools'].SETTING", libraries.ready(lambda: False))
    Path("go").touch()
    process.join()
    assert (setting, process.exitcode, first.is_running()) == ("new", 7, False)


def test_libraries_are_found_through_own_packages_if_the_program_has_loaded_them() -> None:
    for name in ("lab_first", "lab_second", "lab_plots"):
        install(name)
    Path("lab_own").mkdir()
    Path("lab_own/__init__.py").write_text("import lab_first")
    Path("lab_own/method.py").write_text("from . import helper\ndef plot(): import lab_plots")
    Path("lab_own/helper.py").write_text("from lab_second import PID")
    __import__("lab_own.method")
    assert sorted(libraries_of(["lab_own.method"])) == ["lab_first", "lab_second"]


# ---- the program's present state -------------------------------------------------------------------


def test_own_code_reads_the_job_of_hydra() -> None:
    imports, statement = "from hydra.core.hydra_config import HydraConfig", "job = HydraConfig.get()"
    notes = notes_of("[job.job.num, job.runtime.output_dir, job.runtime.choices.problem]", imports, statement)
    assert notes == [[seed, str(Path(f"s/seed{seed}").resolve()), "quadratic"] for seed in (0, 1)]


def test_a_process_gets_the_present_environment_and_folders_from_the_same_server(monkeypatch) -> None:
    server = fork_server()
    Path("other").mkdir()
    Path("other/lab_here.py").touch()
    monkeypatch.chdir("other")
    monkeypatch.setattr(sys, "path", ["", *sys.path])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2")
    monkeypatch.setenv("TMPDIR", os.getcwd())
    monkeypatch.delenv("PATH")
    seen = "os.getenv('CUDA_VISIBLE_DEVICES'), os.getenv('PATH'), tempfile.gettempdir()"
    assert answer(f"[{seen}]") == ["2", None, os.getcwd()]
    assert answer("__import__('lab_here').__file__") == os.path.abspath("lab_here.py")
    assert fork_server() is server


def test_a_new_server_gets_the_folder_of_a_fedsim_that_is_only_on_the_path(monkeypatch: pytest.MonkeyPatch) -> None:
    folder = str(Path(fedsim.__file__).parents[1])
    monkeypatch.setattr(sys, "path", [folder, *sys.path])
    with mock.patch("subprocess.Popen") as start:
        _new_python(mock.Mock(fileno=lambda: 7))
    assert start.call_args.args[0][-2:] == ["7", folder]


def test_a_variable_that_torch_reads_at_its_import_takes_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    fork_server()
    monkeypatch.setenv("TORCH_ALLOW_TF32_CUBLAS_OVERRIDE", "1")
    assert answer("sys.modules['torch'].backends.cuda.matmul.allow_tf32")


def test_members_get_only_gpus_that_are_visible_now(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.cuda.device_count", lambda: 4)  # torch keeps the count of its first use of CUDA
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")
    shares = GpuShares(["cuda"], 4)
    assert [shares.take(name, "cuda") for name in "abcd"] == [0, 1, 0, 1]


def test_processes_leave_nothing_behind_and_multiprocessing_as_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(multiprocessing.context._default_context, "_actual_context", None)
    answer("0")
    gc.collect()
    before = psutil.Process().num_fds()
    socket.setdefaulttimeout(100)  # as some libraries do
    try:
        server = answer("os.getppid()")
        assert answer("os.getppid()") == server != os.getpid()
    finally:
        socket.setdefaulttimeout(None)
    assert psutil.Process().num_fds() <= before
    assert psutil.Process(server).children() == []
    assert multiprocessing.get_start_method(allow_none=True) is None


SCRIPT = """
import multiprocessing, signal

if __name__ == "__main__":
    import fedsim
    from lab_method import Noting

    fedsim.sweep({"seed": [0]}, problem="quadratic", rounds=1, out="first")
    with multiprocessing.get_context("forkserver").Pool(1) as pool:
        print("blocked:", pool.apply(signal.pthread_sigmask, [signal.SIG_BLOCK, []]), flush=True)
    fedsim.sweep({"strategy": Noting}, problem="quadratic", rounds=10**6, out="second")
"""


def test_a_programs_pool_is_its_own_and_all_processes_end_if_it_is_killed() -> None:
    Path("lab_method.py").write_text(METHOD.format(imports="", statement="", note="1"))
    Path("script.py").write_text(SCRIPT)
    environment = os.environ | {"PYTHONPATH": os.getcwd()}
    with subprocess.Popen([sys.executable, "script.py"], stdout=subprocess.PIPE, text=True, env=environment) as script:
        try:
            wait_until(lambda: Path("notes.txt").exists() or script.poll() is not None)
            started = psutil.Process(script.pid).children(recursive=True)
        finally:
            script.kill()
        assert "blocked: set()" in script.communicate(timeout=300)[0]  # returns when all processes have exited
    assert len(started) >= 3
    assert list(Path("second").glob("*/checkpoint/checkpoint-*"))
