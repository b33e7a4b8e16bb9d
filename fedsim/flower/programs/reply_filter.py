"""Checks the replies that nodes send to a superlink, and counts a repeated upload once."""

from __future__ import annotations

import json
import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from types import ModuleType
from typing import Any

from fedsim.flower import internals

logger = logging.getLogger("flwr")


@dataclass
class IncompleteReply:
    """A node's reply that the server has not pulled. Flower splits replies into objects and sends them one by one.

    Times are seconds of the system's clock.
    """

    message_id: str
    """The id of the message that the node replies to."""
    missing: set[str]
    """The ids of the objects that have not arrived."""
    expires: float
    """When the time to live of the reply ends."""
    last_object: float
    """When the last object arrived."""
    stored: set[str] = field(default_factory=set)
    """The ids of the objects that have arrived."""
    nbytes: int = 0
    """Size of these objects, and of the requests that have announced objects."""
    sessions: set[str] = field(default_factory=set)
    """The ids of the sessions in which the node sends the reply. A node that begins a reply again gets a new one."""
    max_bytes: int | None = None
    """The size that the reply may have; None for no limit."""


class ReplyFilter:
    """Checks the replies that nodes send to a superlink.

    :meth:`install` replaces three functions of Flower by the methods of this class with the same names, which get the
    original function as their first argument. They ensure:

    - A node can only reply to tasks that were sent to it. Flower would also accept replies in the name of other nodes,
      and tasks for other nodes.
    - A node whose reply is too large is removed from the superlink.
    - A node repeats a request if the answer is lost. The repetition succeeds, and its bytes do not count again. Flower
      would answer that the object was not stored, and the node would give up its reply.
    - The run's server only gets complete replies. Otherwise it would wait for a node that has stopped sending.

    Args:
        max_bytes: size of the largest reply, unless its run needs more; None for no limit.
    """

    def __init__(self, max_bytes: int | None) -> None:
        self.max_bytes = max_bytes
        self.needed_bytes: dict[int, int] = {}
        """The size of the largest valid reply by the id of the run; 0 if the run does not state it."""
        self._replies: dict[str, IncompleteReply] = {}
        """The replies by the id of the message that they reply to. A node may begin the same reply several times, each
        time with other objects, so the objects of all attempts count."""
        self._of_session: dict[str, IncompleteReply] = {}
        """The same replies by the ids of their sessions. Only the sending node gets such an id."""
        self._lock = threading.Lock()

    def install(self, fleet: ModuleType, runtime: ModuleType) -> None:
        """Replace functions in Flower's modules for the nodes (``fleet``) and for the run's server (``runtime``)."""
        for module, name in ((fleet, "push_messages"), (fleet, "push_object"), (runtime, "pull_messages")):
            setattr(module, name, partial(getattr(self, name), getattr(module, name)))

    def push_messages(self, original: Callable[..., Any], request: Any, state: Any) -> Any:
        """Accept or reject the beginning of a node's reply, which lists the objects of the reply."""
        (message,) = request.messages_list
        head = message.metadata
        if head.src_node_id != request.node.node_id or not head.reply_to_message_id:
            raise _http_error(403, "a node can only reply to its own tasks")
        with self._lock:  # so that the server does not see the reply before it is in `_replies`
            response = original(request=request, state=state)
            if response.objects_to_push:
                new = IncompleteReply(head.reply_to_message_id, set(), head.created_at + head.ttl, 0.0)
                new.max_bytes = self.max_bytes and max(self.max_bytes, self._needed_by(head.run_id, state))
                reply = self._of_session[response.session_id] = self._replies.setdefault(new.message_id, new)
                reply.sessions.add(response.session_id)
                reply.last_object = time.time()
                if not reply.missing.issuperset(response.objects_to_push):
                    reply.missing.update(response.objects_to_push)
                    reply.nbytes += request.ByteSize()
                    self._check_size(reply.nbytes, reply.max_bytes, request.node.node_id, state)
        return response

    def push_object(self, original: Callable[..., Any], request: Any, state: Any) -> Any:
        """Accept or reject one object of a node's reply."""
        with self._lock:  # a repetition may arrive while the first request is being handled
            reply = self._of_session.get(request.session_id)
            # After the server has pulled a reply, a repetition gets this error. The node then ends its upload.
            if reply is None:
                raise _http_error(403, "this object belongs to no reply")
            if request.object_id in reply.stored and request.object_id not in reply.missing:
                return internals.PushObjectResponse(stored=True)
            nbytes = reply.nbytes + len(request.object_content)
            self._check_size(nbytes, reply.max_bytes, request.node.node_id, state)
            response = original(request=request, state=state)
            if response.stored:
                reply.nbytes, reply.last_object = nbytes, time.time()
                reply.missing.discard(request.object_id)
                reply.stored.add(request.object_id)
            return response

    def _needed_by(self, run_id: int, state: Any) -> int:
        """Return the size that ``fedsim deploy`` has put into a run's configuration, which no node can change."""
        if run_id not in self.needed_bytes:
            try:
                (run,) = state.get_run_info(run_ids=[run_id])
                stated = int(json.loads(run.override_config["fedsim"])["launch"]["reply_bytes"])
            except (LookupError, TypeError, ValueError):  # a run that fedsim deploy has not written
                stated = 0
            self.needed_bytes[run_id] = with_headers(stated)
        return self.needed_bytes[run_id]

    def _check_size(self, nbytes: int, max_bytes: int | None, node: int, state: Any) -> None:
        """If a reply of this size is too large, remove its node and raise an error."""
        if max_bytes is not None and nbytes > max_bytes:
            logger.warning("removed node %s: its reply is larger than %s bytes", node, max_bytes)
            for info in state.get_node_info(node_ids=[node]):
                state.delete_node(info.owner_aid, node)
            raise _http_error(413, f"a reply has at most {max_bytes} bytes")

    def pull_messages(self, original: Callable[..., Any], request: Any, state: Any, task: Any) -> Any:
        """Return the replies that the run's server has requested, without those that are still arriving.

        An incomplete reply that has expired is returned, too. Flower replaces it by an error when the server reads it.
        """
        with self._lock:
            now = time.time()
            arriving = {
                reply.message_id
                for reply in self._replies.values()
                if reply.missing and now <= min(reply.expires, reply.last_object + internals.PUSH_SESSION_SECONDS)
            }
            other_ids = [each for each in request.message_ids if each not in arriving]
            del request.message_ids[:]
            request.message_ids.extend(other_ids)
            response = original(request, state, task)
            ended = [message.metadata.reply_to_message_id for message in response.messages_list]
            ended += [reply.message_id for reply in self._replies.values() if now > reply.expires]
            for message_id in self._replies.keys() & ended:  # from now on, Flower accepts no objects for them
                for session in self._replies.pop(message_id).sessions:
                    del self._of_session[session]
            return response


def with_headers(nbytes: int) -> int:
    """Return the size of a reply on its way. Each of its pieces has a header of about 200 bytes."""
    return nbytes + nbytes // 1000


def _http_error(status: int, reason: str) -> Exception:
    """Return the exception by which Flower's functions reject a request."""
    from fastapi import HTTPException

    error: Exception = HTTPException(status, reason)
    return error
