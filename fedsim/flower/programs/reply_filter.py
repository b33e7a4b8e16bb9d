"""Checks the replies that nodes send to a superlink, and counts a repeated upload once."""

from __future__ import annotations

import json
import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any

from fedsim.flower import internals

logger = logging.getLogger("flwr")


@dataclass
class Upload:
    """A node's reply that the server has not pulled. Flower splits replies into objects and sends them one by one."""

    reply_id: str
    answer: Any
    """Flower's answer to the beginning of the reply, with the id of the session and the objects to send."""
    missing: set[str]
    """The ids of the objects that have not arrived."""
    nbytes: int
    """Size of the objects that have arrived, and of the request that has announced them."""
    max_bytes: int | None
    """The size that the reply may have; None for no limit."""
    receipt: Any = None
    """Flower's answer to an object that it has stored."""


@dataclass
class DeliveredTask:
    """A message that a node has pulled, and whose reply the server has not pulled."""

    node: int
    run_id: int
    expires: float
    """When its time to live ends, in seconds of the system's clock."""
    upload: Upload | None = None


class ReplyFilter:
    """Checks the replies that nodes send to a superlink.

    :meth:`install` replaces four functions of Flower by methods of this class, which get the original function as their
    first argument. They ensure:

    - A node can only reply to a task that was sent to it: once, in time, and to the server. Flower would also accept
      replies to the tasks of other nodes, and messages for other nodes.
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
        self._tasks: dict[str, DeliveredTask] = {}
        """The tasks by the ids of their messages."""
        self._of_session: dict[str, Upload] = {}
        """Their replies by the ids of their sessions. Only the sending node gets such an id."""
        self._known_nodes: set[int] = set()
        """The nodes that have pulled a message or begun a reply since the start of this superlink."""
        self._lock = threading.Lock()

    def install(self, fleet: ModuleType, runtime: ModuleType) -> None:
        """Replace functions in Flower's modules for the nodes (``fleet``) and for the run's server (``runtime``)."""
        vars(fleet)["pull_messages"] = partial(self.deliver_task, fleet.pull_messages)
        vars(fleet)["push_messages"] = partial(self.begin_reply, fleet.push_messages)
        vars(fleet)["push_object"] = partial(self.push_object, fleet.push_object)
        vars(runtime)["pull_messages"] = partial(self.deliver_replies, runtime.pull_messages)

    def deliver_task(self, original: Callable[..., Any], request: Any, state: Any, store: Any) -> Any:
        """Return the next message for a node, and allow the node to reply to it."""
        response = original(request=request, state=state, store=store)
        self._known_nodes.add(request.node.node_id)
        for message in response.messages_list:
            head = message.metadata
            task = DeliveredTask(head.dst_node_id, head.run_id, head.created_at + head.ttl)
            with self._lock:
                self._tasks.setdefault(head.message_id, task)
        return response

    def begin_reply(self, original: Callable[..., Any], request: Any, state: Any) -> Any:
        """Accept or reject the beginning of a node's reply, which lists the objects of the reply."""
        (message,) = request.messages_list
        head, node = message.metadata, request.node.node_id
        if not head.reply_to_message_id or head.dst_node_id != internals.SUPERLINK_ID:
            raise _http_error(403, "a node can only send replies, and only to the server")
        with self._lock:  # so that the server does not see the reply before its upload is recorded
            if node not in self._known_nodes:  # it has got its task before a restart of the superlink
                self._known_nodes.add(node)
                earlier = DeliveredTask(node, head.run_id, head.created_at + head.ttl)
                self._tasks.setdefault(head.reply_to_message_id, earlier)
            task = self._tasks.get(head.reply_to_message_id)
            if task is None or (task.node, task.run_id) != (node, head.run_id) or time.time() > task.expires:
                raise _http_error(403, "a node can only reply to its own tasks, within their time to live")
            if task.upload is None:
                max_bytes = self.max_bytes and max(self.max_bytes, self._needed_by(head.run_id, state))
                self._check_size(request.ByteSize(), max_bytes, node, state)
                answer = original(request=request, state=state)
                missing = set(answer.objects_to_push)
                task.upload = Upload(head.message_id, answer, missing, request.ByteSize(), max_bytes)
                self._of_session[answer.session_id] = task.upload
            elif task.upload.reply_id != head.message_id:
                raise _http_error(403, "this task has a reply already")
            # A repetition gets the first answer. Objects are named by their content, so a new answer would leave out
            # those that other nodes have sent meanwhile, and they would stay in `missing`.
            return task.upload.answer

    def push_object(self, original: Callable[..., Any], request: Any, state: Any) -> Any:
        """Accept or reject one object of a node's reply."""
        with self._lock:  # a repetition may arrive while the first request is being handled
            upload = self._of_session.get(request.session_id)
            # After the server has pulled a reply, a repetition gets this error. The node then ends its upload.
            if upload is None:
                raise _http_error(403, "this object belongs to no reply")
            if request.object_id not in upload.missing and request.object_id in upload.answer.objects_to_push:
                return upload.receipt
            nbytes = upload.nbytes + len(request.object_content)
            self._check_size(nbytes, upload.max_bytes, request.node.node_id, state)
            response = original(request=request, state=state)
            if response.stored:
                upload.nbytes, upload.receipt = nbytes, response
                upload.missing.discard(request.object_id)
            return response

    def _needed_by(self, run_id: int, state: Any) -> int:
        """Return the size that ``fedsim deploy`` has put into a run's configuration, which no node can change."""
        if run_id not in self.needed_bytes:
            try:
                (run,) = state.get_run(run_ids=[run_id])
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

    def deliver_replies(self, original: Callable[..., Any], request: Any, state: Any, task: Any) -> Any:
        """Return the replies that the run's server has requested by their tasks, without those that are arriving."""
        with self._lock:
            self._drop_expired(state)
            requested = request.reply_to_message_ids.vals
            open_ids = [each for each in requested if self._is_open(each)]
            if open_ids and len(open_ids) == len(requested):  # most polls; this spares them the database
                return internals.RepliesResponse()
            for message_id in open_ids:
                requested.remove(message_id)
            response = original(request, state, task)
            for message in response.messages_list:
                if not self._is_open(message.metadata.reply_to_message_id):
                    self._forget(message.metadata.reply_to_message_id)
            return response

    def _is_open(self, message_id: str) -> bool:
        """Return whether a message has been delivered, and has no complete reply yet."""
        task = self._tasks.get(message_id)
        return task is not None and (task.upload is None or bool(task.upload.missing))

    def _drop_expired(self, state: Any) -> None:
        """Forget the tasks whose time to live is over. Flower would keep their incomplete replies for twelve hours."""
        now = time.time()
        for message_id, task in list(self._tasks.items()):
            if now > task.expires:
                if task.upload is not None and task.upload.missing:
                    state.cancel_messages(message_ids=[task.upload.reply_id])
                self._forget(message_id)

    def _forget(self, message_id: str) -> None:
        task = self._tasks.pop(message_id, None)
        if task is not None and task.upload is not None:
            del self._of_session[task.upload.answer.session_id]


def with_headers(nbytes: int) -> int:
    """Return the size of a reply on its way. Each of its pieces has a header of about 200 bytes."""
    return nbytes + nbytes // 1000


def _http_error(status: int, reason: str) -> Exception:
    """Return the exception by which Flower's functions reject a request."""
    from fastapi import HTTPException

    error: Exception = HTTPException(status, reason)
    return error
