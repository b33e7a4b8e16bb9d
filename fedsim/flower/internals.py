"""The names of Flower that are not part of its public interface. Other modules get them only from here.

Flower may move or change these names in any release. A name is imported when it is first used, as in
``from fedsim.flower.internals import ErrorCode``, because the superlink's modules take seconds to import.
``fedsim doctor`` calls :func:`check_names`. After an upgrade of flwr, this is the file to revise. It also has all that
fedsim replaces in other libraries for Flower's apps.
"""

from __future__ import annotations

import pkgutil
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from importlib import metadata
from importlib.util import find_spec, module_from_spec
from typing import TYPE_CHECKING, Any
from unittest import mock

from packaging.specifiers import SpecifierSet

from fedsim.core.errors import SimulationError
from fedsim.flower.app_names import APP_NAMES

if TYPE_CHECKING:
    from flwr.app import Message

TESTED = "1.47"
"""The newest release of flwr that has these names, and the one in ``constraints.txt``."""

SUPPORTED = ">=1.47,<1.48"
"""All releases that have these names, as in ``pyproject.toml``."""

NAMES = {
    **APP_NAMES,
    "ErrorCode": "flwr.common.constant:ErrorCode",
    "RunNotRunning": "flwr.supercore.run:RunNotRunningException",
    "ARRAY_CHUNK_BYTES": "flwr.common.constant:FLWR_PRIVATE_MAX_ARRAY_CHUNK_SIZE",
    "SUPERLINK_ID": "flwr.common.constant:SUPERLINK_NODE_ID",
    "RepliesResponse": "flwr.proto.runtime_pb2:PullAppMessagesResponse",
    "flwr_clientapp": "flwr.supernode.cli.flwr_clientapp:flwr_clientapp",
    "exit_handlers": "flwr.supercore.exit.exit_handler:trigger_exit_handlers",
    "node_stores": "flwr.supernode.start_client_internal:_insert_message",
    "fleet_handlers": "flwr.superlink.servicer.fleet.fleet_handlers",
    "runtime_handlers": "flwr.superlink.servicer.runtime.runtime_handlers",
    # The following names are replaced, by `wrap` or `replaced`.
    "superlink_app": "flwr.superlink.main:create_app",
    "supernode_app": "flwr.supernode.main:create_app",
    "node_pushes_messages": "flwr.superlink.servicer.fleet.fleet_handlers:push_messages",
    "node_pushes_object": "flwr.superlink.servicer.fleet.fleet_handlers:push_object",
    "node_pulls_messages": "flwr.superlink.servicer.fleet.fleet_handlers:pull_messages",
    "node_confirms": "flwr.superlink.servicer.fleet.fleet_handlers:confirm_message_received",
    "node_registers": "flwr.superlink.servicer.fleet.fleet_handlers:register_node",
    "node_activates": "flwr.superlink.servicer.fleet.fleet_handlers:activate_node",
    "retries_of_node": "flwr.supernode.fleet_http_connection:make_simple_http_retry_invoker",
    "clock_of_node": "flwr.supernode.start_client_internal:time",
    "processes_of_node": "flwr.supernode.start_client_internal:subprocess",
    "node_receives": "flwr.supernode.start_client_internal:_pull_and_store_message",
    "node_pulls_objects": "flwr.supernode.start_client_internal:pull_objects",
    "sends_request": "flwr.supercore.protobuf.client:ProtobufClient._send",
    "exit_of_task": "flwr.supernode.runtime.run_clientapp:flwr_exit",
    "clock_of_flower": "flwr.supercore.date:datetime",
    "node_signs": "flwr.supernode.node_auth_http_interceptor:NodeAuthHttpInterceptor.intercept",
    "server_pulls_messages": "flwr.superlink.servicer.runtime.runtime_handlers:pull_messages",
    # Flower starts its web servers itself, and the guard must see each of them.
    "web_server_config": "uvicorn:Config.__init__",
    "web_connection": "uvicorn.protocols.http.auto:AutoHTTPProtocol",
    # The following methods are called on objects that Flower passes to fedsim.
    "get_node_info": "flwr.server.superlink.linkstate:LinkState.get_node_info",
    "delete_node": "flwr.server.superlink.linkstate:LinkState.delete_node",
    "get_run": "flwr.server.superlink.linkstate:LinkState.get_run",
    "cancel_messages": "flwr.server.superlink.linkstate:LinkState.cancel_messages",
}
"""Where Flower has each object, by its name in this module."""

REPLY_HANDLERS = (
    "node_pushes_messages", "node_pushes_object", "server_pulls_messages", "node_pulls_messages", "node_registers",
    "node_activates", "node_confirms",
)  # fmt: skip
"""The functions of a superlink that fedsim replaces, to filter replies, repeat lost answers and time transfers."""

USED_WHILE_SERVING = ("SUPERLINK_ID", "RepliesResponse", "get_node_info", "delete_node", "get_run", "cancel_messages")
"""The names that these replacements need later. A superlink checks them at its start."""

CHUNK_VARIABLE = "FLWR_PRIVATE_MAX_ARRAY_CHUNK_SIZE"
"""The environment variable that sets ``ARRAY_CHUNK_BYTES`` in the processes that are started later."""

INSTALL_OPTION = "--allow-runtime-dependency-installation"
"""The option with which a supernode installs the packages of an app for each task."""


def __getattr__(name: str) -> Any:
    """Return the object of Flower with a name in ``NAMES``."""
    if name not in NAMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _find(name)


def _find(name: str) -> Any:
    try:
        return pkgutil.resolve_name(NAMES[name])
    except (ImportError, AttributeError) as error:
        raise changed(f"lacks {NAMES[name]}") from error


def _place(name: str) -> tuple[Any, str]:
    """Return the module or class that has an object of ``NAMES``, and the object's name there."""
    _find(name)
    owner, _, attribute = NAMES[name].replace(":", ".").rpartition(".")
    return pkgutil.resolve_name(owner), attribute


def version() -> str:
    """Return the installed release of Flower."""
    return _nightly() or metadata.version("flwr")


def _nightly() -> str | None:
    """Return the version of ``flwr-nightly``, if installed. It overwrites the files of flwr, but not its version."""
    try:
        return metadata.version("flwr-nightly")
    except metadata.PackageNotFoundError:
        return None


def changed(how: str) -> SimulationError:
    """Return the error for a release of flwr that differs from the tested one; ``how`` is such as ``"lacks x"``."""
    remedy = f"pip install 'flwr=={TESTED}.*'"
    if _nightly():
        remedy = f"pip uninstall flwr flwr-nightly; {remedy}"
    return SimulationError(f"flwr {version()} {how}; fedsim is tested with flwr {TESTED}: {remedy}")


def require_supported() -> None:
    """Check the release of flwr before a deployment. Another one could open interfaces that the guard does not see."""
    if not SpecifierSet(SUPPORTED).contains(version(), prereleases=True):
        raise changed("may have interfaces without fedsim's access control")


def require(*names: str) -> None:
    """Check that Flower has these objects of ``NAMES``."""
    for name in names:
        _find(name)


def replaced(name: str, value: Any) -> AbstractContextManager[Any]:
    """Return a context in which Flower has ``value`` instead of an object of ``NAMES``."""
    return mock.patch.object(*_place(name), value)


@contextmanager
def replaced_in(modules: Iterable[Any], name: str, original: Any, value: Any) -> Iterator[None]:
    """Context in which the modules that have imported ``original`` as ``name`` have ``value`` instead."""
    with ExitStack() as stack:
        for module in (each for each in modules if getattr(each, name, None) is original):
            stack.enter_context(mock.patch.object(module, name, value))
        yield


def wrap(name: str, wrapper: Callable[[Any], Any]) -> None:
    """Replace a function of ``NAMES`` by ``wrapper(function)`` for the rest of this process.

    Raises:
        SimulationError: if Flower would still call the original.
    """
    require_replaceable(name)
    wrap_here(name, wrapper)


def wrap_here(name: str, wrapper: Callable[[Any], Any]) -> None:
    """As :func:`wrap`, but only for the calls from the module that ``NAMES`` gives."""
    setattr(*_place(name), wrapper(_find(name)))


def require_replaceable(name: str) -> None:
    """Check that no loaded module of Flower has imported a function of ``NAMES``, and would miss its replacement."""
    function, (owner, _) = _find(name), _place(name)
    for module_name, module in list(sys.modules.items()):
        is_other = module_name.startswith("flwr.") and module is not owner
        if is_other and any(each is function for each in getattr(module, "__dict__", {}).values()):
            raise changed(f"calls {NAMES[name]} from {module_name}, where fedsim cannot replace it")


def skip_node_programs() -> None:
    """Let ``flwr_clientapp`` be imported without the ``__init__`` of its package, which imports the whole supernode."""
    name = NAMES["flwr_clientapp"].rpartition(".")[0]
    if name not in sys.modules and (spec := find_spec(name)) is not None:
        sys.modules[name] = module_from_spec(spec)


def has_client_fn(app: Any) -> bool:
    """Return whether a ``ClientApp`` was made from a ``client_fn``, and so has Flower's older interface."""
    return getattr(app, "_call", None) is not None


def set_id(message: Message, id: str) -> None:
    """Set the id of a message. In a deployment Flower's server does this.

    Raises:
        SimulationError: if this version of Flower keeps ids elsewhere.
    """
    message.metadata.__dict__["_message_id"] = id
    if message.metadata.message_id != id:
        raise changed("keeps message ids elsewhere")


def check_names() -> None:
    """Check that the installed Flower has all names, and that those which the guard needs can be replaced.

    Raises:
        SimulationError: for the first name that differs.
    """
    from flwr.app import Message, RecordDict

    require(*NAMES)
    for name in ("superlink_app", "supernode_app", *REPLY_HANDLERS):
        require_replaceable(name)
    with replaced("own_task_id", 1), replaced("own_run_id", 1), replaced("own_node_id", 1):
        set_id(Message(RecordDict(), 2, "query"), "check")
