"""The strategy that runs a Flower app."""

from __future__ import annotations

import logging
import math
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, ClassVar

from flwr.app import Context, Message, RecordDict
from flwr.serverapp import ServerApp
from typing_extensions import override

from fedsim.client.settings import MAX_STEPS
from fedsim.core.checks import check_int, check_number, check_optional_int
from fedsim.core.errors import ConfigError, SimulationError, error_text
from fedsim.federation import Federation, Reply, Task
from fedsim.flower.simulated.app_folder import App, AppFolder
from fedsim.flower.simulated.clients import RUN, AppClients, ReplyToMessage, first_arrays, seeded_for_app
from fedsim.flower.simulated.grid import RunOverError, VirtualGrid
from fedsim.flower.simulated.models import AppModels
from fedsim.flower.simulated.reads import find_alike
from fedsim.flower.simulated.replacements import SERVER_NODE, flower_server, require_tested_release
from fedsim.flower.simulated.virtual_time import Timeline, choose_start
from fedsim.pool import InlinePool
from fedsim.problems import Problem
from fedsim.simulation.engine import Simulation
from fedsim.simulation.program import ServerProgram

logger = logging.getLogger("fedsim")


class FlowerApp(ServerProgram):
    """Runs a Flower app unchanged. The app may use a strategy of ``flwr.serverapp.strategy``, or define a loop.

    A round is complete when the server app has computed a new model. The app decides how many rounds there are;
    ``rounds`` can only end the run earlier. An update counts as ``applied`` in the first model that the app computes
    after it has received the update. Other replies, such as evaluations, count as ``answered``.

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
    _final_rounds = 0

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
        examples = _reported_examples(reply, self._clients.keys.examples)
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
        config = {key: each for record in message.content.config_records.values() for key, each in record.items()}
        steps, epochs = (config.get(key or "") for key in (self._clients.keys.steps, self._clients.keys.epochs))
        if isinstance(steps, int):
            return steps, steps * min(self.batch_size, examples)
        if self.local_steps is None:
            self._warn_of_default("batch_size", 32, config)
        if isinstance(epochs, int):
            return epochs * (batches if self.local_steps is None else self.local_steps), epochs * examples
        if self.local_steps is None:
            self._warn_of_default("epochs", 1, config)
        return self.epochs * batches if self.local_steps is None else self.local_steps, self.epochs * examples

    def _warn_of_default(self, name: str, default: int, config: Mapping[str, Any]) -> None:
        """Warn once if a setting has its default, while a message's configuration or the app has another value."""
        values = config if find_alike(name, config) else self.run_config
        key = find_alike(name, values)
        if getattr(self, name) == default and key and type(value := values[key]) is int and 0 < value != default:
            text = f"strategy.{name}={default}: gives the time of a task, but the app has {key}={value}"
            self._clients.announce(f"{text}; set strategy.{name}={value}", f"default {name}")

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
        require_tested_release()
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
        self._clients.begin(fed.announce, self.source_files, fed.system.faults.on_error)
        self._eval_every = fed.evaluation.disable()  # the app reports the metrics

    @override
    def drive(self, fed: Simulation, advance: Callable[[], bool]) -> None:
        clock, models = self._clients.clock, AppModels(fed, self._eval_every)
        self._grid = grid = VirtualGrid(fed, self._clients, models, advance)
        with (
            self.app.importable(),
            _log_forwarded(),
            flower_server(grid),
            models.recorded(),
            seeded_for_app(fed.randomness("flower app: server")),
        ):
            try:
                clock.server = grid
                with clock.installed(), clock.show(grid):
                    self._call_server_app(grid)
            finally:
                clock.server = None
                grid.rounds = models.rounds  # the last model completes the last round
                models.close()
                self._end(grid)
        if fed.stopped is not None:
            logger.warning("stopped by %s before the server app had ended", fed.stopped)
        fed.stop("app")

    def _end(self, grid: VirtualGrid) -> None:
        """Drop all references to the run, which holds this object. A cycle would keep both in memory."""
        self._final_rounds = grid.rounds
        del self._grid
        self._clients.end()
        if isinstance(grid.ended_by, RunOverError):
            grid.ended_by.__traceback__ = None

    def _call_server_app(self, grid: VirtualGrid) -> None:
        """Call the server app, and wait until it has finished or the run has ended."""
        try:
            self._server(grid, Context(RUN, SERVER_NODE, {}, RecordDict(), dict(self.run_config)))
            grid.clock.join_threads()
        except (Exception, SystemExit, RunOverError) as error:
            if grid.ended_by is None and grid.clock.failure is None:
                if isinstance(error, ConfigError):  # of `as_strategy`
                    raise
                raise SimulationError(f"the server app raised {type(error).__name__}: {error_text(error)}") from error
        # The app may have caught the error that ended the run.
        ended_by = grid.clock.failure or grid.ended_by
        if ended_by is not None and not isinstance(ended_by, RunOverError):
            raise ended_by

    @override
    def rounds(self, fed: Federation) -> int:
        return self._grid.rounds if hasattr(self, "_grid") else self._final_rounds

    @override
    def on_reply(self, fed: Federation, reply: Reply) -> None:
        self._grid.deliver(reply)

    @override
    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        self._grid.lose(task, why)

    @override
    def schedule(self, fed: Federation) -> None:
        self._grid.dispatch()


def _reported_examples(reply: Message, key: str) -> int | None:
    """Return the number of examples that a client reports in the metrics of its reply; None without a valid number."""
    names = ("num-examples", "num_examples", key)  # the second name is older
    metrics = reply.content.metric_records.values()
    reported = next((record[name] for record in metrics for name in names if name in record), None)
    return round(reported) if isinstance(reported, int | float) and 0 <= reported <= MAX_STEPS else None


@contextmanager
def _log_forwarded() -> Iterator[None]:
    """Within the block, write Flower's log only to fedsim's."""
    log = logging.getLogger("flwr")

    def configure(handlers: list[logging.Handler], propagate: bool) -> None:
        for each in list(log.handlers):
            log.removeHandler(each)
        for each in handlers:
            log.addHandler(each)
        log.propagate = propagate

    before = list(log.handlers), log.propagate
    configure([_ForwardToFedsim()], False)
    try:
        yield
    finally:
        configure(*before)


class _ForwardToFedsim(logging.Handler):
    """Writes Flower's log to fedsim's log, without empty lines."""

    @override
    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage().rstrip()
        if text:
            logger.log(record.levelno, "flwr: %s", text)
