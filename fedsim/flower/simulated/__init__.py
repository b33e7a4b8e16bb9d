"""Runs an existing Flower app in the simulator, unchanged: ``strategy=flower strategy.app=DIR``.

A Flower app consists of a ``ServerApp``, which sends messages to clients and aggregates their replies, and a
``ClientApp``, which replies to messages. :class:`FlowerApp` is the fedsim strategy that runs an app. The app is a
folder such as ``flwr new`` creates (:class:`AppFolder`), or a pair of objects (:class:`App`). ``FlowerApp`` uses four
other modules:

- ``grid`` converts the server app's messages to tasks of simulated clients;
- ``clients`` calls the client app for each task;
- ``models`` records the models and metrics of the server app;
- ``virtual_time`` shows virtual time to the app instead of real time.
"""

from __future__ import annotations

import importlib
import logging
import math
import os
import re
import sys
import tomllib
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any, ClassVar
from unittest import mock

from flwr.app import Context, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from typing_extensions import override

from fedsim.client import MAX_STEPS
from fedsim.core.checks import (
    ConfigError,
    SimulationError,
    check_int,
    check_number,
    check_optional_int,
    check_path,
    error_text,
    is_user_code,
    suggest,
)
from fedsim.federation import Federation, Reply, Task
from fedsim.flower.simulated.clients import RUN, AppClients, ReplyToMessage, first_arrays, seeded_for_app
from fedsim.flower.simulated.grid import SERVER_NODE, RunOverError, VirtualGrid, flower_server
from fedsim.flower.simulated.models import AppModels
from fedsim.flower.simulated.virtual_time import Timeline, choose_start
from fedsim.pool import InlinePool
from fedsim.problems import Problem
from fedsim.simulation.engine import Simulation
from fedsim.simulation.program import ServerProgram

logger = logging.getLogger("fedsim")


class FlowerApp(ServerProgram):
    """Runs a Flower app unchanged. The app may use a strategy of ``flwr.serverapp.strategy``, or define a loop.

    A round is complete when the server app has computed a new model. The app decides how many rounds there are;
    ``rounds`` can only end the run earlier. A reply counts as ``applied`` in the first model that the app computes
    after it has received the reply.

    Args:
        app: a folder with the app's ``pyproject.toml``, or an :class:`App`.
        run_config: values that replace defaults in ``[tool.flwr.app.config]``, by name. As in
            ``flwr run --run-config``, this may also be a TOML file, or text such as ``"lr=0.1 rounds=3"``. An
            :class:`App` has no defaults.
        batch_size: examples in a local step.
        epochs: passes over a client's examples in a training message, which takes
            ``epochs * ceil(num-examples / batch_size)`` local steps.
        local_steps: local steps of a training message; None computes them from the ``num-examples`` in the reply.
        evaluate_cost: duration of an evaluation step, relative to a training step. It is a forward pass, which takes
            about a third.

    Raises:
        ConfigError: if there is no such app, or an argument is out of range.
    """

    all_clients_participate = True  # the app chooses clients, so `cohort` has no effect
    no_server_reason = "leaves the server's steps to the app"
    no_checkpoint_reason = "a Flower server app waits in the middle of its code, which cannot be saved"
    package: ClassVar[str] = "flwr"
    """The installed package whose version is stored with the run."""
    _grid: VirtualGrid
    _server: ServerApp

    def __init__(
        self,
        app: App | str | Path,
        run_config: Mapping[str, Any] | str | None = None,
        batch_size: int = 32,
        epochs: int = 1,
        local_steps: int | None = None,
        evaluate_cost: float = 1 / 3,
    ) -> None:
        super().__init__(ReplyToMessage())
        # Flower has three kinds of messages. Tasks of each kind have the kind as their job in the run's records.
        self.jobs = dict.fromkeys(("train", "evaluate", "query"), self.jobs["train"])
        self.app = app if isinstance(app, App) else AppFolder(app)
        self.run_config = self.app.settings(run_config)
        self.source_files = self.app.source_files
        self.batch_size = check_int("batch_size", batch_size, minimum=1, maximum=MAX_STEPS)
        self.epochs = check_int("epochs", epochs, minimum=1, maximum=10**6)
        self.local_steps = check_optional_int("local_steps", local_steps, maximum=MAX_STEPS)
        self.evaluate_cost = check_number("evaluate_cost", evaluate_cost, minimum=0, maximum=1000)
        self._clients = AppClients(self.run_config, self.count_work)
        self._eval_every = 0

    @override
    def unused_settings(self) -> dict[str, str]:
        unused = dict.fromkeys(("cohort", "selection"), "because a Flower app chooses its clients itself")
        if self.local_steps is not None:
            settings = ("strategy.epochs", "strategy.batch_size")
            unused |= dict.fromkeys(settings, f"with strategy.local_steps={self.local_steps}")
        return unused

    def count_work(self, message: Message, reply: Message) -> tuple[int, int]:
        """Return how many local steps a client has made for its reply, and how many training examples it has processed.

        Both are 0 for queries and errors.

        Raises:
            SimulationError: if the reply must state the client's number of examples, and does not.
        """
        kind = reply.metadata.message_type.partition(".")[0]
        if kind not in ("train", "evaluate") or reply.has_error():
            return 0, 0
        examples = _reported_examples(reply)
        if examples is None:
            if first_arrays(message) is None and first_arrays(reply) is None:
                return 0, 0  # no model was trained or evaluated: a step of a protocol, such as an exchange of keys
            if self.local_steps is None:
                raise SimulationError(
                    f"strategy.local_steps=null: must be given, a client's reply to '{kind}' reports no 'num-examples' "
                    "to count its steps by"
                )
            examples = 0
        batches = -(-examples // self.batch_size)  # rounded up
        if kind == "evaluate":
            # First rounded to 9 digits, so that an inexact product such as 3.0000000001 does not become 4.
            return math.ceil(round(self.evaluate_cost * batches, 9)), 0
        steps = self.epochs * batches if self.local_steps is None else self.local_steps
        return steps, self.epochs * examples

    @property
    def interruptible(self) -> bool:  # type: ignore[override]
        """Whether the app's code is running. The user must be able to interrupt it, because it may never return."""
        return self._clients.clock.timeline is not None

    @override
    def own_problem(self) -> Problem:
        return self._clients

    @override
    def check_federation(self, fed: Federation) -> None:
        if not isinstance(fed, Simulation):
            raise ConfigError("strategy: a Flower app runs in the simulator; deployed it needs no fedsim")
        if fed.problem is not self._clients:
            raise ConfigError(f"problem={type(fed.problem).__name__}: a Flower app defines its problem; leave it out")
        if not isinstance(fed.pool, InlinePool):
            raise ConfigError(f"pool={fed.pool.name}: a Flower app runs in this process; use pool=inline")
        clock = self._clients.clock
        settings_hash = zlib.crc32(repr(sorted(self.run_config.items())).encode())
        clock.start = choose_start(Path.cwd(), fed.randomness("flower app: clock", settings_hash))
        # The app is loaded here, before the run writes files, because it may have errors. Its modules may draw numbers
        # and read the clock while they are imported.
        with seeded_for_app(fed.randomness("flower app: load")), clock.installed(), clock.show(Timeline()):
            self._server, self._clients.client_app = self.app.load()

    @override
    def start(self, fed: Federation) -> None:
        assert isinstance(fed, Simulation)
        self._eval_every = fed.evaluation.disable()  # the app reports the metrics

    @override
    def drive(self, fed: Simulation, advance: Callable[[], bool]) -> None:
        clock, models = self._clients.clock, AppModels(fed, self._eval_every)
        self._grid = grid = VirtualGrid(fed, self._clients, models, advance)
        with (
            self.app.importable(),
            mock.patch.multiple(logging.getLogger("flwr"), handlers=[_ForwardToFedsim()], propagate=False),
            flower_server(grid),
            models.recorded(),
            seeded_for_app(fed.randomness("flower app: server")),
        ):
            try:
                with mock.patch.object(clock, "server", grid), clock.installed(), clock.show(grid):
                    self._call_server_app(grid)
            finally:
                grid.rounds = fed.version  # the last model completes the last round
                models.close()
        if fed.stopped is not None:
            logger.warning("stopped by %s before the server app had ended", fed.stopped)
        fed.stop("app")

    def _call_server_app(self, grid: VirtualGrid) -> None:
        """Call the server app, and wait until it has finished or the run has ended."""
        try:
            self._server(grid, Context(RUN, SERVER_NODE, {}, RecordDict(), dict(self.run_config)))
            grid.clock.join_threads()
        except (Exception, SystemExit, RunOverError) as error:
            if grid.ended_by is None and grid.clock.failure is None:
                raise SimulationError(f"the server app raised {type(error).__name__}: {error_text(error)}") from error
        # The app may have caught the error that ended the run.
        ended_by = grid.clock.failure or grid.ended_by
        if ended_by is not None and not isinstance(ended_by, RunOverError):
            raise ended_by

    @override
    def rounds(self, fed: Federation) -> int:
        return self._grid.rounds if hasattr(self, "_grid") else 0

    @override
    def on_reply(self, fed: Federation, reply: Reply) -> None:
        self._grid.deliver(reply)

    @override
    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        self._grid.lose(task, why)

    @override
    def schedule(self, fed: Federation) -> None:
        self._grid.dispatch()


def _reported_examples(reply: Message) -> int | None:
    """Return the number of examples that a client reports in the metrics of its reply; None without a valid number."""
    names = ("num-examples", "num_examples")  # the second name is older
    metrics = reply.content.metric_records.values()
    reported = next((record[name] for record in metrics for name in names if name in record), None)
    return round(reported) if isinstance(reported, int | float) and 0 <= reported <= MAX_STEPS else None


class _ForwardToFedsim(logging.Handler):
    """Writes Flower's log to fedsim's log, without empty lines."""

    @override
    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage().rstrip()
        if text:
            logger.log(record.levelno, "flwr: %s", text)


# ---- Where apps come from --------------------------------------------------------------------------------------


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
        unloaded = {}
        for name, module in list(sys.modules.items()):
            file = getattr(module, "__file__", None)
            in_folder = isinstance(file, str) and Path(file).is_relative_to(self.path) and is_user_code(file)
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
