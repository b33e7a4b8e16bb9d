"""Which cases the test targets choose, and what a test sees of the other files."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from support import ROOT
from time_budget import times
from time_budget.history import NO_CHANGE, Change, History
from time_budget.selection import CHECK, TEST, Budget, select
from time_budget.times import Case

from fedsim.core.user_code.import_record import TEXTS
from fedsim.pool.transport import user_modules

SECONDS = {"a::cheap": 1, "a::row[0]": 2, "a::row[1]": 2.1, "a::other": 3, "b::near": 6, "c::page": 4, "c::new": 5}
TIMES = {Case.of(name): seconds for name, seconds in SECONDS.items()}
NEAR = NO_CHANGE._replace(closeness=Counter(b=1))


def cases(names: str) -> set[Case]:
    return set(map(Case.of, names.split()))


@pytest.mark.parametrize(
    ("total", "change", "required", "pages", "expected"),
    [
        (6, NO_CHANGE, "", "", "a::cheap a::row[0] a::other"),
        (10, NO_CHANGE, "", "", "a::cheap a::row[0] a::other c::page"),
        (10, NEAR, "", "", "a::cheap a::row[0] b::near"),
        (12, NEAR, "", "", "a::cheap a::row[0] b::near a::other"),
        (6, NEAR, "c::new", "", "c::new a::cheap"),
        (2, NEAR, "c::new", "", "c::new"),
        (5, NEAR, "", "c::page", "c::page a::cheap"),
        (8, Change((), Counter(), cases("c::new")), "", "c::page", "c::new a::cheap a::row[0]"),
    ],
)
def test_the_steps_fill_the_budget_in_their_order(total, change, required, pages, expected) -> None:
    budget, unknown = Budget(total, new=5, pages=4, cheapest=3), cases("d::unknown")
    chosen = select({*TIMES, *unknown}, TIMES, budget, change, cases(required), cases(pages))
    assert chosen == cases(expected) | unknown


def test_the_selection_does_not_depend_on_the_order_of_the_cases() -> None:
    equal = {Case("a", f"test_{number % 5}", str(number)): 1.0 for number in range(40)}
    forward, backward = (select([*equal][::step], equal, Budget(7, 0, 0, 7), NO_CHANGE) for step in (1, -1))
    assert forward == backward
    assert sorted(Counter(case.test for case in forward).values()) == [1, 1, 1, 2, 2]


def test_any_id_keeps_its_own_time() -> None:
    names = [
        "f::plain",
        "f::Class::method",
        *(f"f::t[{each}]" for each in ("", "a b", "a]@b", "a::b[0]", "1s", "x" * 99)),
    ]
    read = times.parse(times.as_text({Case.of(name): number / 2 for number, name in enumerate(names)}))
    assert [2 * read[Case.of(name)] for name in names] == [*range(len(names))]


@pytest.mark.parametrize(
    ("old", "measured", "new"), [(10, 19, 10), (1, 0.6, 1), (10, 22, 20), (1, 0, 0.01), (0.05, 1, 0.05)]
)
def test_only_a_large_difference_changes_a_time(old, measured, new) -> None:
    assert times.updated({"case": old}, {"case": measured}) == {"case": new}


def test_a_merge_conflict_loses_no_time() -> None:
    text = "f\n<<<<<<< HEAD\n\tours\t1s\n=======\n\ttheirs\t2s\n>>>>>>> other\n\tlater\t3s\n"
    assert times.parse(text).keys() == cases("f::ours f::theirs f::later")


# ---- in a small repository -----------------------------------------------------------------------------


@pytest.fixture
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    if not (shutil.which("git") and shutil.which("make")):
        pytest.skip("needs Git and make")
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith(("GIT_", "PYTEST_", "MAKE"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    git("init")
    return tmp_path


def git(*words: str) -> None:
    subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@b", *words], check=True, capture_output=True)


def append(file: str, text: str) -> None:
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    with open(file, "a") as opened:
        opened.write(text)


def commit(*edited: str) -> None:
    for file in edited:
        append(file, f"# {file}\n")
    git("add", ".")
    git("commit", "-m", "Edit")


def test_the_change_is_the_uncommitted_work_the_last_commit_or_all_since_the_release(clone: Path) -> None:
    for file in ("tests/releases/0.9.0/a", "old", "tests/releases/0.10.0/a", "one", "tests/releases/0.10.0/b", "two é"):
        commit(file)
    append("notes.txt", "untracked")
    assert History(clone).latest_change().files == {"two é"}
    assert History(clone).change_since_release().files == {"one", "tests/releases/0.10.0/b", "two é"}
    append("old", "more")
    assert History(clone).latest_change().files == {"old"}
    assert History(clone).change_since_release().files >= {"old", "one"}


def test_ties_and_times_follow_renames(clone: Path) -> None:
    append(times.PATH, "tests/test_a.py\n\ttest_it\t5s\n")
    commit("a.py", "tests/test_a.py")
    commit("a.py", "tests/test_a.py", "tests/test_both.py")
    commit("far/z.py", "tests/test_z.py")
    for old, new in (("a.py", "b.py"), ("tests/test_a.py", "tests/test_c.py"), ("b.py", "c.py")):
        git("mv", old, new)
        commit()
    append("c.py", "edited")
    assert History(clone).latest_change().closeness == {"tests/test_c.py": 0.75, "tests/test_both.py": 0.25}
    assert History(clone).times == {Case.of("tests/test_c.py::test_it"): 5}


def test_a_file_without_ties_takes_those_of_its_folder(clone: Path) -> None:
    commit("a/old.py", "tests/test_a.py", "tests/test_deleted.py")
    Path("tests/test_deleted.py").unlink()
    commit("b/old.py", "tests/test_b.py")
    commit("a/new.py")
    assert History(clone).latest_change().closeness == {"tests/test_a.py": 1}


def test_a_recorded_case_is_new_until_the_next_release(clone: Path) -> None:
    commit("tests/releases/0.1.0/a")
    for lines in ("f\n\told\t1s\n", "\tnew\t1s\n"):
        append(times.PATH, lines)
        commit()
    assert History(clone).change_since_release().new_cases == cases("f::new")
    commit("tests/releases/0.2.0/a")
    commit("a.py")
    assert not History(clone).change_since_release().new_cases


@pytest.mark.parametrize("copy", ["shallow", "tests"])
def test_a_copy_without_history_has_no_change(clone: Path, copy: str) -> None:
    commit("tests/releases/0.1.0/a")
    commit("a.py", "tests/test_a.py")
    git("clone", "--depth=1", clone.as_uri(), "shallow")
    history = History(clone / copy)
    assert history.latest_change() == history.change_since_release() == NO_CHANGE


@pytest.fixture
def project(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The Makefile and the plugin with a few tests. ``make test`` has room for only one of ``first`` and ``second``."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "time_budget.plugin,xdist.plugin")
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests"))
    shutil.copy(ROOT / "Makefile", clone)
    append("pytest.ini", "[pytest]\ntestpaths=tests\nalways_in_ci=tests/a/*::test_always\naddopts=-rp\n")
    of_a = {"first": TEST.total / 2, "external": 1, "oracle": TEST.total / 4, "always": TEST.total, "huge": CHECK.total}
    for file, tests in {"tests/a/test_a.py": of_a, "tests/b/test_b.py": {"second": TEST.total / 2 + 1}}.items():
        append(file, "import pytest\n" + "".join(f"@pytest.mark.{each}\ndef test_{each}(): ...\n" for each in tests))
        append(times.PATH, times.as_text({Case(file, f"test_{each}", ""): tests[each] for each in tests}))


def make(*words: str, processes: int = 0) -> subprocess.CompletedProcess[str]:
    command = ["make", "--assume-old=setup", f"PYTEST={sys.executable} -B -m pytest -n {processes}", *words]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def passed(*words: str, processes: int = 0) -> str:
    done = make(*words, processes=processes)
    names = sorted(re.findall(r"PASSED .*::test_(.*)", done.stdout))
    assert f"Ran {len(names)} of all 6 cases" in done.stdout
    return " ".join(names)


@pytest.mark.usefixtures("project")
def test_the_stages_of_ci_have_each_case_of_check_once() -> None:
    assert passed("test", processes=2) == "first oracle"
    assert passed("check-rest") == "always external second"
    assert passed("check") == "always external first oracle second"


@pytest.mark.usefixtures("project")
def test_an_edited_page_comes_before_cheaper_cases() -> None:
    append("tests/b/test_b.py", "@pytest.mark.parametrize('page', ['a.md'])\ndef test_second(page): ...\n")
    fills_the_rest = Case.of("tests/a/test_a.py::test_oracle")
    seconds = dict.fromkeys(times.parse(Path(times.PATH).read_text()), 2) | {fills_the_rest: TEST.total - 3}
    Path(times.PATH).write_text(times.as_text(seconds | {Case.of("tests/b/test_b.py::test_second[a.md]"): 3}))
    commit("a.md")
    assert "a.md" not in passed("test")
    commit("a.md")
    assert passed("test") == "oracle second[a.md]"


@pytest.mark.usefixtures("project")
def test_oracles_and_listed_tests_run_at_any_price() -> None:
    Path(times.PATH).write_text(re.sub(r"\t[\d.]+s", "\t9999s", Path(times.PATH).read_text()))
    assert (passed("test"), passed("check")) == ("oracle", "always oracle")


@pytest.mark.usefixtures("project")
def test_a_named_file_runs_whole_and_a_folder_keeps_its_selection() -> None:
    assert passed("test", "T=tests/a/test_a.py") == "always external first huge oracle"
    assert passed("test", "T=tests/b tests/a/test_a.py::test_huge") == "huge"
    assert passed("test", "T=./tests/a/ tests/b/test_b.py") == "first oracle second"


@pytest.mark.usefixtures("project")
def test_ci_fails_if_a_test_that_it_always_runs_is_renamed() -> None:
    Path("tests/a/test_a.py").write_text("def test_always_renamed(): ...")
    done = make("check", processes=2)
    assert done.returncode
    assert "test_always: no such test" in done.stdout


@pytest.mark.usefixtures("project")
def test_recording_a_piece_changes_only_its_passed_and_deleted_cases() -> None:
    before = times.parse(Path(times.PATH).read_text())
    append("tests/a/test_a.py", "del test_always\ndef test_new(): ...\ndef test_first(): pytest.skip()\n")
    append("tests/a/test_a.py", "def test_oracle(): assert False\n")
    make("all", "T=tests/a/test_a.py::test_new")
    assert times.parse(Path(times.PATH).read_text()).keys() ^ before.keys() == cases("tests/a/test_a.py::test_new")
    make("slow", "T=tests/a -k 'not external'", processes=2)
    after = times.parse(Path(times.PATH).read_text())
    assert {case.test for case, _ in before.items() ^ after.items()} == {"test_always", "test_new", "test_huge"}


def test_fedsim_scans_only_the_running_test_file(request: pytest.FixtureRequest) -> None:
    collected = {str(item.path) for item in request.session.items}
    assert collected & {module.__file__ for module in user_modules().values()} == {__file__}
    assert collected & TEXTS.keys() == {__file__}
