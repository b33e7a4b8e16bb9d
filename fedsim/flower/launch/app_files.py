"""Chooses the files that travel to the nodes in a deployment's Flower app.

Flower would pack every json, yaml and Markdown file below the app's folder, with runs, data and its own copies of the
app. So ``flwr run`` gets a folder with copies of the chosen files.
"""

from __future__ import annotations

import functools
import glob
import os
import sys
import tomllib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import tomli_w
from pathspec import GitIgnoreSpec

from fedsim.core.disk.outputs import OUTPUT_LIST
from fedsim.core.errors import ConfigError, one_line, warn_once
from fedsim.core.user_code.introspection import is_fedsim, is_user_code
from fedsim.flower import internals
from fedsim.flower.launch.commands import APP_PROJECT, check_app
from fedsim.flower.launch.ignored_files import IgnoredFiles
from fedsim.flower.messages import LISTED, LOADER_KEY, NAMED_CODE, DeploymentConfig
from fedsim.runs.loading import MARKER
from fedsim.runs.parts import named_code, sections
from fedsim.runs.provenance.code.imported_files import imported_files

PROJECT = "pyproject.toml"

_MARKERS = (MARKER, OUTPUT_LIST, "multirun.yaml", "home/config.toml", "pyvenv.cfg", "conda-meta")
"""What the folder of a run, a report or study, a sweep, a federation or a Python environment contains."""

_PATTERNS = ("fab-include", "fab-exclude")
_LICENCE = ("/LICENSE", "/LICENSE.md")


def app_files(app: Path | None, run: DeploymentConfig) -> dict[str, bytes]:
    """Return the files of the app of a run by their names. ``app`` is the user's folder, if there is one.

    If the run has a list of its files, all others are left out.

    Raises:
        ConfigError: if a file cannot be read.
    """
    project = read_project(app)
    settings = project["tool"]["flwr"]["app"]
    # They are applied here, and Flower rejects a pattern that matches no file of the copy.
    include, exclude = (settings.pop(key, []) for key in _PATTERNS)
    entries = run.loader, settings["config"][LOADER_KEY], *settings["components"].values()
    ignored_in = functools.cache(IgnoredFiles)
    try:
        needed = named_files(run.config, app, [str(each).partition(":")[0] for each in entries if each])
        files = {} if app is None else _chosen(app.resolve(), needed, include, exclude, _data_paths(run))
        for name, path in named_files(run.config, app).items():
            if app is None or not (app / name).exists() or (name not in files and path.is_symlink()):
                if _is_ignored(name, path, ignored_in):
                    warn_once(f"{name}: is not sent because Git ignores it, so each machine needs its own copy")
                else:
                    files[f"{NAMED_CODE}/{name}"] = path
            elif name not in files:
                warn_once(f"--app={app}: {name} is excluded from the app, so each machine needs its own copy")
        listed = sorted(files.keys() & run.launch.get(LISTED, files))
        return {name: files[name].read_bytes() for name in listed} | {PROJECT: tomli_w.dumps(project).encode()}
    except OSError as error:
        raise ConfigError(f"{error.filename}: cannot be read for the app: {error.strerror}") from None


def listing(names: Iterable[str]) -> str:
    """Return the names of files as one line, which is never shortened."""
    return ", ".join(map(one_line, sorted(names)))


def use_named_code() -> None:
    """In a process of an app, let imports find ``NAMED_CODE``.

    A machine's own copy of a module comes first, because it may read files beside it that have not travelled.
    """
    if found := [str(Path(each, NAMED_CODE)) for each in sys.path if os.path.isdir(Path(each, NAMED_CODE))]:
        sys.path += [each for each in (os.getcwd(), *found) if each not in sys.path]


def read_project(app: Path | None) -> dict[str, Any]:
    """Return the ``pyproject.toml`` of an app; fedsim's own for a folder of code that is no Flower app.

    Raises:
        ConfigError: if the file is damaged, or its app cannot run fedsim.
    """
    project = tomllib.loads(APP_PROJECT)
    if app is None or (app.is_dir() and not (app / PROJECT).exists()):
        return project
    try:
        given = tomllib.loads((app / PROJECT).read_text()).get("tool", {}).get("flwr", {}).get("app", {})
    except (OSError, ValueError, AttributeError):
        given = None  # `check_app` has the message
    if isinstance(given, dict) and given.keys() <= set(_PATTERNS):
        project["tool"]["flwr"]["app"] |= given
    else:
        project = tomllib.loads((check_app(app) / PROJECT).read_text())
    for key in _PATTERNS:
        patterns = project["tool"]["flwr"]["app"].get(key, [])
        if not isinstance(patterns, list) or not all(isinstance(each, str) for each in patterns):
            raise ConfigError(f'--app={app}: {key}={patterns}: must be a list of patterns, such as ["*.py"]')
    return project


def named_files(config: Mapping[str, Any], app: Path | None, modules: Iterable[str] = ()) -> dict[str, Path]:
    """Return the user's files that a configuration or ``modules`` name, and those that they import. None is run."""
    roots = [Path(each).absolute() for each in (*sys.path, ".")]
    if app:
        roots.insert(0, app.absolute())
    found: dict[str, Path] = {}
    modules = [*modules, *(dotted.rpartition(".")[0] for _, dotted in named_code(config))]
    for words in (each.split(".") for each in modules if not is_fedsim(each)):
        names = [f"{'/'.join(words[: end + 1])}/__init__.py" for end in range(len(words))] + [f"{'/'.join(words)}.py"]
        root = next((each for each in roots if any(os.path.isfile(each / name) for name in names[-2:])), None)
        for name in names:
            if root is not None and (root / name).is_file() and is_user_code(str(root / name)):
                found |= {name: root / name, **imported_files(name, root / name)}
    return found


def _is_ignored(name: str, path: Path, ignored_in: Callable[[Path], IgnoredFiles]) -> bool:
    """Return whether Git ignores a module of :func:`named_files`, or the file to which it links."""
    root, target = path.parents[name.count("/")].resolve(), path.resolve()
    return root / name in ignored_in(root) or target in ignored_in(root if root in target.parents else target.parent)


def _chosen(
    app: Path, needed: Container[str], include: list[str], exclude: list[str], data: set[Path]
) -> dict[str, Path]:
    """Return the files of the user's folder that travel: the ``needed`` modules, and those of its patterns."""
    # Any other file may have data or a key.
    patterns = include or _LICENCE, internals.APP_FILES, internals.NO_APP_FILES, exclude
    try:
        wanted, possible, *unwanted = map(GitIgnoreSpec.from_lines, patterns)
    except ValueError as error:
        raise ConfigError(f"--app={app}: {error}; correct it in {PROJECT}") from None
    files, ignored = {}, IgnoredFiles(app)
    for path in _files_below(app):
        name = path.relative_to(app).as_posix()
        is_data = path.suffix != ".py" and not data.isdisjoint([path, *path.parents])
        is_allowed = possible.match_file(name) and not is_data and not any(each.match_file(name) for each in unwanted)
        if is_allowed and (name in needed or wanted.match_file(name)) and path not in ignored:
            files[name] = path
    for pattern in include:
        if not pattern.startswith("!") and not any(GitIgnoreSpec.from_lines([pattern]).match_files(files)):
            warn_once(f"--app: fab-include has {pattern}, but no such file is sent; check its path and its type")
    return files


def _files_below(folder: Path) -> Iterator[Path]:
    """Yield the files of a folder at any depth, without links, hidden files and the folders of ``_MARKERS``."""
    for path in sorted(folder.iterdir()):
        if path.name.startswith(".") or path.is_symlink():
            continue
        if path.is_file():
            yield path
        elif path.is_dir() and os.access(path, os.R_OK | os.X_OK) and not any((path / x).exists() for x in _MARKERS):
            yield from _files_below(path)


def _data_paths(run: DeploymentConfig) -> set[Path]:
    """Return the files and folders that a run's settings name as data or traces, also those of the nodes."""
    named = [each.get(key) for _, each in sections(run.config) for key in ("path", "server_examples")]
    named += glob.glob(glob.escape(run.settings.node_data).replace("{client}", "[0-9]*"))
    return {Path(os.path.expanduser(each)).resolve() for each in named if each and isinstance(each, str)}
