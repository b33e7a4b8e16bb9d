"""A Flower app as a pair of objects, or as a folder such as ``flwr new`` creates."""

from __future__ import annotations

import importlib
import os
import re
import sys
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from typing_extensions import override

from fedsim.core.checks import check_path, suggest
from fedsim.core.errors import ConfigError, error_text
from fedsim.core.user_code.introspection import is_user_code


class App:
    """A Flower app made of two objects.

    Args:
        server: a ServerApp with a ``main`` or a ``server_fn``.
        client: a ClientApp.
    """

    source_files: tuple[Path, ...] = ()
    """The files with the app's code; empty if unknown. Their hash is part of a run's identity."""

    def __init__(self, server: ServerApp, client: ClientApp) -> None:
        self.server, self.client = server, client

    def settings(self, run_config: Any) -> dict[str, Any]:
        """Return the settings that server and client get as ``context.run_config``.

        Args:
            run_config: values that replace the defaults in the app.
        """
        return dict(run_config or {})

    def load(self) -> tuple[ServerApp, ClientApp]:
        """Return the server app and the client app."""
        return self.server, self.client

    @contextmanager
    def importable(self) -> Iterator[None]:
        """Within the block, make the app's modules importable."""
        yield


COMPONENTS = {"serverapp": ServerApp, "clientapp": ClientApp}
"""The type of each component of an app, by its key in ``[tool.flwr.app.components]``."""


class AppFolder(App):
    """A Flower app in a folder, whose ``pyproject.toml`` names its components and settings.

    Each run imports the app's modules again, so that it does not depend on earlier runs.

    Raises:
        ConfigError: if the folder holds no Flower app.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = check_path("strategy.app", path).resolve()
        self._key = f"strategy.app={path}"
        """The beginning of error messages about this app."""
        if not self.path.is_dir():
            raise ConfigError(f"{self._key}: there is no such folder")
        try:
            table: Any = tomllib.loads((self.path / "pyproject.toml").read_text())
        except FileNotFoundError:
            raise ConfigError(f"{self._key}: must hold a Flower app, it has no pyproject.toml") from None
        except (OSError, UnicodeDecodeError, tomllib.TOMLDecodeError) as error:
            raise ConfigError(f"{self._key}: pyproject.toml cannot be read ({error_text(error)})") from None
        for name in ("tool", "flwr", "app"):
            table = table.get(name, {}) if isinstance(table, dict) else {}
        self._defaults = _flatten(table.get("config", {}), self._key)
        self._components = table.get("components", {})
        for component in COMPONENTS:
            reference = self._components.get(component)
            if reference is None:
                raise ConfigError(f"{self._key}: pyproject.toml must name a {component} in [tool.flwr.app.components]")
            if not isinstance(reference, str) or not all(reference.partition(":")):
                raise ConfigError(f"{self._key}: {component}={reference} in its pyproject.toml must be module:name")
        self._settings_file: Path | None = None
        self._modules: dict[str, ModuleType] = {}
        """The app's imported modules by name, as long as they are not in ``sys.modules``."""

    @property
    def source_files(self) -> tuple[Path, ...]:  # type: ignore[override]
        """The app's Python files and settings files. Python environments in its folder are left out."""
        files: list[Path] = []
        for folder, subfolders, names in os.walk(self.path):
            visible = [Path(folder, each) for each in subfolders if not each.startswith(".")]
            subfolders[:] = [each.name for each in visible if not _is_environment(each)]  # os.walk only enters these
            files += [Path(folder, name) for name in names if name.endswith(".py")]
        return (*sorted(files), self.path / "pyproject.toml", *filter(None, [self._settings_file]))

    @override
    def settings(self, run_config: Any) -> dict[str, Any]:
        if isinstance(run_config, str):
            run_config = self._read_settings(run_config)
        elif not isinstance(run_config, Mapping | None):
            raise ConfigError(f'strategy.run_config={run_config}: must be a TOML file or "name=value ..."')
        changes = _flatten(run_config or {}, "strategy.run_config")
        for name, value in changes.items():
            key = f"strategy.run_config.{name}={value}"
            if name not in self._defaults:
                raise ConfigError(f"{key}: the app has no such setting, {suggest(name, self._defaults)}")
            expected = type(self._defaults[name])
            if expected is float and type(value) is int:
                changes[name] = float(value)
            elif type(value) is not expected:
                names = {bool: "true or false", int: "a whole number", float: "a number", str: "text"}
                raise ConfigError(f"{key}: must be {names[expected]}")
        return self._defaults | changes

    def _read_settings(self, text: str) -> dict[str, Any]:
        """Return the settings from text such as ``lr=0.1 name="adam"``, or from a TOML file if the text is its path."""
        key = f"strategy.run_config={text}"
        try:
            if text.endswith(".toml"):
                self._settings_file = check_path("strategy.run_config", text).resolve()
                return tomllib.loads(self._settings_file.read_text())
            return tomllib.loads(re.sub(r"\s+(?=[\w.-]+\s*=)", "\n", text))  # a line for each setting
        except FileNotFoundError:
            raise ConfigError(f"{key}: there is no such file") from None
        except (OSError, UnicodeDecodeError, tomllib.TOMLDecodeError) as error:
            what = f"cannot be read ({error_text(error)})"
            raise ConfigError(f'{key}: {what}; give a TOML file or "name=value ..."') from None

    @override
    def load(self) -> tuple[ServerApp, ClientApp]:
        importlib.invalidate_caches()
        with self.importable():
            return self._import("serverapp"), self._import("clientapp")

    def _import(self, component: str) -> Any:
        """Import and return the server app or the client app; ``component`` is a key of ``COMPONENTS``."""
        reference = self._components[component]
        key = f"{self._key}: {component}={reference}"
        module_name, _, name = reference.partition(":")
        try:
            found: Any = importlib.import_module(module_name)
        except (Exception, SystemExit) as error:
            raise ConfigError(f"{key} cannot be imported: {type(error).__name__}: {error_text(error)}") from error
        for part in name.split("."):
            if not hasattr(found, part):
                names = [each for each in vars(found) if not each.startswith("_")]
                raise ConfigError(f"{key}: there is no '{part}', {suggest(part, names)}")
            found = getattr(found, part)
        expected = COMPONENTS[component]
        if not isinstance(found, expected):
            raise ConfigError(f"{key}: must be a {expected.__name__}, is a {type(found).__name__}")
        return found

    @override
    @contextmanager
    def importable(self) -> Iterator[None]:
        self._unload()  # another app may have modules with the same names
        sys.modules.update(self._modules)
        sys.path.insert(0, str(self.path))
        try:
            yield
        finally:
            sys.path.remove(str(self.path))
            self._modules = self._unload()

    def _unload(self) -> dict[str, ModuleType]:
        """Remove the app's modules from ``sys.modules``, and return them by name.

        These are the modules whose file is in the app's folder. Modules of other apps are removed, too, if they have
        the same names as this app's packages.
        """
        # Of the component `package.module:name`, this is `package`. It may also be an installed package.
        named = {reference.partition(":")[0].partition(".")[0] for reference in self._components.values()}
        packages = {each for each in named if (self.path / each).is_dir() or (self.path / f"{each}.py").is_file()}
        unloaded, folder_name = {}, self.path.name
        for name, module in list(sys.modules.items()):
            file = getattr(module, "__file__", None)
            # Texts are compared first, because making paths for thousands of modules takes longer than a small run.
            is_near = isinstance(file, str) and folder_name in file
            in_folder = is_near and Path(str(file)).is_relative_to(self.path) and is_user_code(str(file))
            if name.partition(".")[0] in packages or in_folder:
                unloaded[name] = sys.modules.pop(name)
        return unloaded


def _is_environment(folder: Path) -> bool:
    """Return whether a folder is a Python environment of venv, uv or conda."""
    return (folder / "pyvenv.cfg").exists() or (folder / "conda-meta").exists()


def _flatten(settings: Mapping[str, Any], key: str, prefix: str = "") -> dict[str, Any]:
    """Return nested settings as one mapping with names such as ``optimizer.lr``, as Flower does.

    Args:
        settings: the nested settings.
        key: the setting that contains them, for error messages.
        prefix: the beginning of all names.

    Raises:
        ConfigError: for a value that Flower does not accept.
    """
    flat: dict[str, Any] = {}
    for name, value in settings.items():
        if isinstance(value, Mapping):
            flat |= _flatten(value, key, f"{prefix}{name}.")
        elif isinstance(value, bool | int | float | str):
            flat[f"{prefix}{name}"] = value
        else:
            raise ConfigError(f"{key}: {prefix}{name}={value} must be true or false, a number or text")
    return flat
