"""The files that fedsim takes for ignored are those that Git ignores."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from fedsim.flower.launch.ignored_files import IgnoredFiles

NAMES = ["a.py", "B.py", "p1.json", "é x.yaml", "#n.md", "!n.md"]
FILES = [f"{folder}{name}" for folder in ("", "etl/", "etl/in/", "in/", "d.py/") for name in NAMES]
PATTERNS = [
    "*", "*/", "**", "/*", "*.py", "/a.py", "b.py", "etl", "etl/", "/etl/*", "etl/**", "etl/**/", "in", "in/", "/in/",
    "**/in/a.py", "etl/**/*.json", "*/a.py", "app", "app/", "app/*", "src/app/*.py", "**/app/etl", "p?.json",
    "p[0-9].*", "[!a].py", "[^a].py", "p[[:digit:]].json", "[[:punct:]]n.md", "\\#n.md", "\\!n.md", "#n.md", "*.py/",
    "**/", "[a", "a.py\\", "/", "./a.py", "a**y", "[z-a]", "é x.yaml", "a.py  ", " a.py", "a.py\\ ", "etl/ ", "",
]  # fmt: skip


def git(*words, cwd="."):
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", *words]
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=words[0] != "check-ignore").stdout


def ignored_by_git(app):
    return set(FILES) - set(git("ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=app).split("\0"))


def ignored(app):
    found = IgnoredFiles(app)
    return {name for name in FILES if app / name in found}


@pytest.fixture
def app(tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    folder = tmp_path / "repository/src/app"
    for name in FILES:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    (tmp_path / "git").mkdir()
    monkeypatch.chdir(tmp_path / "repository")
    git("init")
    return folder


@pytest.mark.parametrize("seed", range(8))
def test_random_rules_at_all_levels(app, seed):
    draw, compared = random.Random(seed), 0
    Path("../.gitignore").write_text("*.md")  # outside of the repository
    git("config", "core.ignoreCase", str(seed % 3 == 0))
    places = ["../git/ignore", ".git/info/exclude", *(f"{each}/.gitignore" for each in (".", "src", app, app / "etl"))]
    while compared < 15:
        lines = {at: [draw.choice(["", "", "!"]) + each for each in draw.sample(PATTERNS, 3)] for at in places}
        for place in places:
            Path(place).write_text(draw.choice(["\n", "\r\n"]).join(lines[place]), draw.choice(["utf-8", "utf-8-sig"]))
        if not git("check-ignore", "src/app"):
            assert ignored(app) == ignored_by_git(app), lines
            compared += 1


@pytest.mark.parametrize("rule", ["app/", "/src", "*", "src/**", "src\napp\n*"])
def test_only_the_rules_that_ignore_the_folder_itself_do_not_count(app, rule):
    Path(".gitignore").write_text("*.json\n")
    (app / "etl/.gitignore").write_text("a.py\n")
    expected = ignored_by_git(app)
    Path(".gitignore").write_text(f"*.json\n{rule}\n")
    assert ignored(app) == expected != ignored_by_git(app)


def test_neither_git_nor_a_repository_is_needed(app, monkeypatch):
    Path(".gitignore").write_text("*.json\n")
    without_exclude = ignored_by_git(app)
    Path(".git/info/exclude").write_text("a.py\n")
    expected = ignored_by_git(app)
    with monkeypatch.context() as without_git:
        without_git.setenv("PATH", "")
        assert ignored(app) == expected
    shutil.rmtree(".git")
    assert ignored(app) == without_exclude


def test_a_worktree_has_the_rules_of_its_repository(app, tmp_path):
    git("commit", "--allow-empty", "--message", "First")
    git("worktree", "add", "../tree")
    git("config", "core.excludesFile", str(tmp_path / "mine"))
    (tmp_path / "mine").write_text("*.md\n")
    Path(".git/info/exclude").write_text("a.py\n")
    other = shutil.copytree(app, tmp_path / "tree/app")
    assert ignored(other) == ignored_by_git(other) > {"a.py", "#n.md"}


def test_a_tracked_file_is_ignored_only_by_the_apps_own_rules(app):
    git("add", "src/app/p1.json")
    Path(".gitignore").write_text("*.json\n")
    assert ignored(app) == ignored_by_git(app)
    (app / ".gitignore").write_text("*.json\n")
    assert ignored(app) - ignored_by_git(app) == {"p1.json"}


def test_the_settings_of_a_repository_run_no_program(app, tmp_path):
    git("add", "--all")
    git("config", "core.fsmonitor", f"touch {tmp_path}/ran; false")
    assert not ignored(app)
    assert not (tmp_path / "ran").exists()
    ignored_by_git(app)
    assert (tmp_path / "ran").exists()
