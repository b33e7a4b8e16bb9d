"""Connects the process of a simulation to Ray, which runs the worker processes.

:func:`connect` joins a running cluster, or starts a private Ray that other users of the machine cannot reach. A *node*
is a machine of a cluster. The *head* is the node at which all other nodes register.
"""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from fedsim.core.errors import ConfigError, PoolLostError, error_text, warn_once
from fedsim.core.process import cores, usable_memory
from fedsim.pool import sigterm
from fedsim.pool.job import job_address

CONNECT_SECONDS = 5.0
"""How long the head of a cluster may take to answer."""

QUERY_SECONDS = 30.0
"""How long the head may take to list its nodes or resources."""

OUTPUT_SECONDS = 0.5
"""How long the last lines of workers get to arrive. Ray waits as long when a program exits."""

WORKERS_PER_CORE = 8
"""The largest number of workers per core in a private Ray. A worker takes seconds to start, and 300 MB of memory."""

MAXIMUM_SOCKET_PATH = 103 if sys.platform == "darwin" else 107
"""The largest number of bytes in the path of a socket that the system allows."""

LONGEST_SOCKET = "/session_2026-01-31_12-00-00_000000_4194304/sockets/plasma_store"
"""An example of the longest path of a socket within Ray's folder."""

RAY_FOLDER = "/r"
"""The name of Ray's folder in the :func:`private_folder`. Ray allows all users to enter its folder, so the private
folder must keep them out."""

CONTINUE_WITHOUT_HEAD = {"RAY_gcs_rpc_server_reconnect_timeout_s": "1000000"}
"""The environment variable that lets this process continue when the head has exited. By default, Ray ends the process
after a minute, and the run loses everything since its last checkpoint."""

KEEP_DEAD_NODE = {"RAY_health_check_failure_threshold": "1000000000"}
"""The environment variable that keeps the head of a private Ray from declaring its only node dead, which would end this
process (see :mod:`fedsim.pool.raylet`)."""

NOTICE_SILENT_NODES = {"RAY_grpc_client_keepalive_time_ms": "61000", "RAY_grpc_client_keepalive_timeout_ms": "30000"}
"""The environment variables that end a call to a silent node after 91 s instead of 420 s. Even after Ray has declared
the node dead, its tasks only fail with their calls. Nodes accept one ping a minute, and also answer while busy."""

KEEP_PRIORITY = {"RAY_worker_niceness": "0"}
"""The environment variable that gives workers the priority of this process. With Ray's lower one, they get almost no
time on a busy machine."""

KEEP_VISIBLE_GPUS = {"RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0"}
"""The environment variable that keeps Ray from emptying ``CUDA_VISIBLE_DEVICES`` in workers that reserve no GPU."""

_CONSTANTS = "ray._private.ray_constants"

_has_imported_ray = False
"""Whether :func:`import_ray` was the first to import the package."""


def import_ray() -> Any:
    """Import the package ray, without its usage statistics, and return it.

    Raises:
        ConfigError: if the package is not installed.
    """
    global _has_imported_ray
    if "ray" not in sys.modules:
        _has_imported_ray = True
    # Ray reads these variables when it is imported.
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    for name, value in KEEP_VISIBLE_GPUS.items():  # without it, `ray.init` also prints a warning
        os.environ.setdefault(name, value)
    # If its node fails, Ray ends this process unless the process in this variable lives. Without the variable, it does
    # so if the parent is process 1, as under nohup or in a container. Ray reads it once, and children must not get it.
    is_worker = "RAY_RAYLET_PID" in os.environ
    os.environ.setdefault("RAY_RAYLET_PID", str(os.getpid()))
    try:
        import ray

        if not ray.is_initialized():
            import_module("ray._raylet").Config.initialize("")
    except ImportError as error:
        raise ConfigError(
            f"pool=ray: the package ray cannot be imported ({error_text(error)}): pip install 'ray>=2.52', or take "
            "pool=inline"
        ) from None
    finally:
        if not is_worker:
            del os.environ["RAY_RAYLET_PID"]
    return ray


def can_leave_failed_node() -> bool:
    """Return whether this process survives a disconnect after its node has failed, see :func:`import_ray`."""
    return _has_imported_ray or os.getppid() != 1


def connect(ray: Any, address: str | None, workers: int | None, gpus: int | None = None) -> ExitStack:
    """Connect this process to Ray, unless it is connected already.

    Args:
        ray: the package ray.
        address: ``host:port`` of the cluster to join, or ``"auto"`` to find a cluster. None joins the cluster of a
            Ray job, and otherwise starts a private Ray.
        workers: how many workers the private Ray must be able to run; None for one worker per core.
        gpus: how many GPUs the private Ray has; None lets Ray count them.

    Returns:
        A stack that disconnects from Ray when it is closed, and stops a private Ray.

    Raises:
        ConfigError: if there is no Ray at ``address``, this machine is none of its nodes, no Ray can be started, or
            ``workers`` are too many for this machine.
    """
    if ray.is_initialized():  # by the user, for example in a notebook, who must also disconnect
        if address not in (None, "auto", connected := ray.get_runtime_context().gcs_address):
            warn_once(
                f"pool.address={address}: not used, because this program is already connected to the Ray at "
                f"{connected}; call ray.shutdown() first to join another"
            )
        return ExitStack()
    address = job_address() if address is None else address
    with ExitStack() as stack:  # after an error, this undoes the steps that were done
        settings: dict[str, Any] = {"include_dashboard": False, "logging_level": logging.ERROR}
        if address is None:
            limit = WORKERS_PER_CORE * cores()
            if workers is not None and workers > limit:
                raise ConfigError(
                    f"pool.workers={workers}: must be from 1 to {limit} here, {WORKERS_PER_CORE} for each core"
                )
            folder = stack.enter_context(private_folder()) + RAY_FOLDER
            stack.enter_context(token_required())
            stack.enter_context(_ray_defaults(KEEP_PRIORITY))
            stack.enter_context(without_dashboard())
            stack.enter_context(_limited_object_store())
            # Under `uv run`, Ray would upload the whole project for workers that are on this machine.
            stack.enter_context(_replaced(_CONSTANTS, "RAY_ENABLE_UV_RUN_RUNTIME_ENV", False))
            # Each worker reserves a core. So if there are more workers than cores, Ray must assume more cores.
            settings |= {"address": "local", "num_cpus": max(workers or 0, cores()), "_temp_dir": folder}
            settings["num_gpus"] = gpus
        else:
            settings["address"] = find_head(address)
            _check_is_node(address, settings["address"])
            stack.enter_context(_ray_environment(CONTINUE_WITHOUT_HEAD))
            stack.enter_context(_ray_defaults(NOTICE_SILENT_NODES))
        stack.enter_context(sigterm.interrupting())
        stack.callback(sigterm.keeping_handler()(ray.shutdown))
        if address is not None:
            stack.callback(_forget_silent_head, settings["address"])
        job = ray.job_config.JobConfig()
        # By default, Ray's workers search the current folder for modules first, and would import a numpy.py from there.
        # They do not if the job seems to have a working folder of its own.
        job._runtime_env_has_working_dir = lambda: True
        try:
            with ExitStack() as start:
                start.enter_context(sigterm.keeping_handler())
                start.enter_context(_replaced("ray._private.worker", "print_to_stdstream", _print_output))
                if address is None:
                    start.enter_context(_replaced("ray._private.utils", "set_sigterm_handler", lambda _: None))
                    start.enter_context(sigterm.postponed())
                ray.init(**settings, job_config=job)
        except Exception as error:  # all exceptions, because Ray also raises the class Exception itself
            what = "no Ray can be started here" if address is None else f"no Ray can be joined at address={address}"
            raise ConfigError(f"pool=ray: {what} ({error_text(error)})") from None
        stack.callback(time.sleep, OUTPUT_SECONDS)
        return stack.pop_all()


def _print_output(batch: Mapping[str, Any], **_: object) -> None:
    """Print the lines that Ray has forwarded from a worker.

    Ray's handler would add the logs of its own processes, and hide lines that differ only in their numbers.
    """
    if str(batch["pid"]).isdigit():  # its own processes have names
        stream = sys.stderr if batch["is_err"] else sys.stdout
        print("\n".join(batch["lines"]) + "\n", end="", file=stream, flush=True)


def _check_is_node(address: str, head: str) -> None:
    """Raise a :class:`ConfigError` if this machine is no node of a cluster. Ray itself would abort the process."""
    for node in _ask_head(head).node_info_list:
        with socket.socket(socket.AF_UNIX) as local, contextlib.suppress(OSError):
            local.settimeout(CONNECT_SECONDS)
            local.connect(node.raylet_socket_name)
            return
    raise ConfigError(
        f"pool.address={address}: this machine is no node of that cluster; first run `ray start --address={head} "
        f"--num-cpus=0 --num-gpus=0` here, or leave out the address and use `{_job_command(head.rpartition(':')[0])}`"
    )


def _job_command(host: str) -> str:
    return f"ray job submit --address http://{host}:8265 --working-dir . -- fedsim ..."


def can_grow() -> bool:
    """Return whether the connected Ray may get more nodes: False if this process has started it."""
    node = import_module("ray._private.worker").global_worker.node
    return node is None or not node.is_head()


def _forget_silent_head(head: str) -> None:
    """If the head does not answer, keep ``ray.shutdown`` from unsubscribing there, for which it has no time limit."""
    if not head_answers(head):
        state = vars(import_module("ray._private.worker").global_worker)
        for name in state.keys() & {"gcs_error_subscriber", "gcs_log_subscriber"}:
            state[name] = SimpleNamespace(close=lambda: None, poll=sys.exit)  # ends the thread that polls
        for name in ("listener_thread", "logger_thread"):  # daemons
            state.pop(name, None)


@contextlib.contextmanager
def without_dashboard() -> Iterator[None]:
    """Context in which a new Ray head starts no dashboard process.

    With ``include_dashboard=False``, Ray still starts this process for its usage statistics. Even if these are turned
    off, it sends requests to the metadata addresses of cloud providers.
    """
    node = import_module("ray._private.node").Node
    start = node.start_api_server
    node.start_api_server = lambda self, **_: setattr(self, "_webui_url", "")
    try:
        yield
    finally:
        node.start_api_server = start


def _limited_object_store() -> contextlib.AbstractContextManager[None]:
    """Context in which a new Ray takes its share of a job's memory for the object store, and not of the machine's.

    With the argument ``object_store_memory``, Ray would skip its other limits, such as the size of ``/dev/shm``.
    """
    constants: Any = import_module(_CONSTANTS)
    largest = constants.DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES
    share = constants.DEFAULT_OBJECT_STORE_MEMORY_PROPORTION * usable_memory()
    return _replaced(_CONSTANTS, "DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES", int(min(largest, share)))


@contextlib.contextmanager
def _replaced(module_name: str, name: str, value: object) -> Iterator[None]:
    module = import_module(module_name)
    before = getattr(module, name)
    setattr(module, name, value)
    try:
        yield
    finally:
        setattr(module, name, before)


def in_time(query: Callable[[], Any]) -> Any:
    """Return the result of a function such as ``ray.nodes``, which would wait forever for a dead head.

    Raises:
        PoolLostError: after :data:`QUERY_SECONDS`.
    """
    result: Future[Any] = Future()

    def call() -> None:
        try:
            result.set_result(query())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=call, daemon=True).start()  # Python would wait for an executor's thread at its exit
    try:
        return result.result(QUERY_SECONDS)
    except TimeoutError:
        raise PoolLostError(f"the head of Ray has not answered for {QUERY_SECONDS:g} s") from None


def endpoints(ray: Any) -> list[tuple[str, int]]:
    """Return host and port of the head and of this machine's node. Both accept connections as long as Ray runs."""
    node = own_node(ray)
    host, _, port = ray.get_runtime_context().gcs_address.rpartition(":")
    return [(host.strip("[]"), int(port)), (node["NodeManagerAddress"], node["NodeManagerPort"])]


def own_node(ray: Any) -> Mapping[str, Any]:
    """Return the entry of ``ray.nodes()`` for this machine."""
    node_id = ray.get_runtime_context().get_node_id()
    return next(node for node in in_time(ray.nodes) if node["NodeID"] == node_id)


def is_reachable(endpoint: tuple[str, int]) -> bool:
    """Return whether a host accepts connections at a port."""
    try:
        socket.create_connection(endpoint, timeout=CONNECT_SECONDS).close()
    except OSError:
        return False
    return True


def private_folder() -> tempfile.TemporaryDirectory[str]:
    """Create a folder for Ray's sockets and logs that only this user can enter, with a path short enough for sockets.

    Raises:
        ConfigError: if no such folder can be created.
    """
    given = os.environ.get("RAY_TMPDIR")
    for parent in [given] if given else dict.fromkeys([tempfile.gettempdir(), "/tmp", "/var/tmp"]):
        with contextlib.suppress(OSError):
            folder = tempfile.TemporaryDirectory(prefix="ray-", dir=Path(parent).absolute(), ignore_cleanup_errors=True)
            if len(os.fsencode(folder.name + RAY_FOLDER + LONGEST_SOCKET)) <= MAXIMUM_SOCKET_PATH:
                return folder
            folder.cleanup()
    longest = MAXIMUM_SOCKET_PATH - len(f"/ray-12345678{RAY_FOLDER}{LONGEST_SOCKET}")
    what = f"RAY_TMPDIR={given}" if given else "pool=ray"
    raise ConfigError(
        f"{what}: Ray needs a folder that can be written to, with a path of at most {longest} bytes, in RAY_TMPDIR"
    )


@contextlib.contextmanager
def token_required() -> Iterator[None]:
    """Within the block, a Ray that is started only accepts connections from this machine that send a random token.

    Raises:
        ConfigError: if this version of Ray does not support tokens.
    """
    core: Any = import_module("ray._raylet")
    if not hasattr(core, "AuthenticationTokenLoader"):
        raise ConfigError("pool=ray: this version of ray has no tokens, install ray>=2.52")
    token = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
    with (
        _replaced(_CONSTANTS, "ENABLE_RAY_CLUSTER", False),  # Ray then uses the loopback interface only
        _ray_environment({**token, **CONTINUE_WITHOUT_HEAD, **KEEP_DEAD_NODE}),
    ):
        if core.get_authentication_mode() != core.AuthenticationMode.TOKEN:
            raise ConfigError("pool=ray: this version of ray does not take a token, install another one")
        yield


@contextlib.contextmanager
def _ray_environment(values: Mapping[str, str]) -> Iterator[None]:
    """Within the block, set environment variables, and let Ray read them. By default it only does so when imported."""
    core: Any = import_module("ray._raylet")

    def read_again() -> None:
        core.AuthenticationTokenLoader.instance().reset_cache()
        core.Config.initialize("")

    before = {name: os.environ.get(name) for name in values}
    os.environ.update(values)
    try:
        read_again()
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        read_again()


def _ray_defaults(values: Mapping[str, str]) -> contextlib.AbstractContextManager[None]:
    """Return :func:`_ray_environment` for those variables that the user has not set."""
    return _ray_environment({name: value for name, value in values.items() if name not in os.environ})


def find_head(address: str) -> str:
    """Return ``host:port`` of the head of a running cluster.

    The head must answer within :data:`CONNECT_SECONDS`. Ray itself would try to connect for minutes.

    Args:
        address: ``host:port``, or ``"auto"`` for a Ray on this machine.

    Raises:
        ConfigError: if no Ray answers at ``address``, or Ray requires a token that this process does not have.
    """
    import grpc

    services: Any = import_module("ray._private.services")
    setting = f"pool.address={address}"
    allowed = "give auto or host:port of a running Ray"
    if "://" in address:  # of Ray Client or of the dashboard
        allowed += f", or leave out the address and use `{_job_command('HOST')}`"
    getattr(services.find_gcs_addresses, "cache_clear", lambda: None)()  # not in all versions
    try:
        head = services.canonicalize_bootstrap_address(address)
    except Exception as error:
        raise ConfigError(f"{setting}: no Ray found ({error_text(error)}), {allowed}") from None
    if not isinstance(head, str):
        raise ConfigError(f"{setting}: no Ray found on this machine, {allowed}")
    try:
        _ask_head(head)
    except grpc.RpcError as error:
        if error.code() == grpc.StatusCode.UNAUTHENTICATED:
            how = "set RAY_AUTH_MODE=token and RAY_AUTH_TOKEN"
            raise ConfigError(f"{setting}: the Ray at {head} requires its token, {how}") from None
        raise ConfigError(f"{setting}: no Ray at {head} ({error.details()}), {allowed}") from None
    return head


def head_answers(head: str) -> bool:
    """Return whether the head at ``host:port`` answers within :data:`CONNECT_SECONDS`.

    A head that hangs still accepts connections, so :func:`is_reachable` is not enough.
    """
    import grpc

    try:
        _ask_head(head)
    except grpc.RpcError as error:
        return error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
    return True


def _ask_head(head: str) -> Any:
    gcs: Any = import_module("ray._private.gcs_utils")
    messages: Any = import_module("ray.core.generated.gcs_service_pb2")
    stubs: Any = import_module("ray.core.generated.gcs_service_pb2_grpc")
    with gcs.create_gcs_channel(head) as channel:
        request = messages.GetAllNodeInfoRequest()
        return stubs.NodeInfoGcsServiceStub(channel).GetAllNodeInfo(request, timeout=CONNECT_SECONDS)
