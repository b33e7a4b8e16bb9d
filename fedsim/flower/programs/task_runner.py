"""Lets a supernode give its tasks to one process for each run, :mod:`fedsim.flower.task_process`.

Flower's supernode starts ``flower-superexec``, which polls it for tasks and starts a new process for each.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import httpx
from flwr.app import Error, Message

from fedsim.flower import internals
from fedsim.flower.programs import node_clock

EXIT_SECONDS = 2.0
"""How long the process may take to exit. A task that takes longer is cut off."""

CHECK_SECONDS = 10.0
"""Time between two requests for the status of the run. The superlink does not report its end."""


class TaskRunner:
    """Runs each task as soon as the supernode has received it, in place of ``flower-superexec``."""

    def __init__(self) -> None:
        self._command: list[str] = []
        """Starts a process for tasks; empty if a ``flower-superexec`` runs them."""
        self._process: subprocess.Popen[bytes] | None = None
        self._run_id, self._checked = 0, 0.0
        self._waits = ShortWaits()

    def install(self) -> None:
        """Replace functions in Flower's module with the loop of a supernode."""
        internals.wrap_here("clock_of_node", lambda _: self._waits)
        internals.wrap_here("processes_of_node", lambda _: SimpleNamespace(Popen=self._replace_superexec))
        internals.wrap_here("node_receives", lambda original: partial(self._receive_and_run, original))

    def _replace_superexec(self, command: list[str]) -> None:
        if internals.INSTALL_OPTION in command:  # Flower deletes the installed packages after each task
            subprocess.Popen(command)
        else:
            parent = command.index("--parent-pid")  # with this option, each task would leave a thread behind
            options = [*command[1:parent], *command[parent + 2 :]]
            self._command = [sys.executable, "-P", "-m", "fedsim.flower.task_process", *options]

    def _receive_and_run(self, original: Callable[..., int | None], **arguments: Any) -> int | None:
        """Receive a message, if there is one, and return the id of its run when its reply is ready."""
        state, get_run = arguments["state"], arguments["get_run"]
        self._stop_after_run(get_run)
        run_id = original(**arguments)
        if self._command:
            for task in state.get_tasks(statuses=["pending"]):
                messages = state.get_messages(dst_node_id=state.get_node_id())
                if run_id is not None and messages:
                    self._run(task, messages[0], state, get_run)
                else:  # Flower keeps the task if its run has ended, or its message has expired, during the download
                    state.finish_task(task.task_id, "failed", "its message is no longer needed")
                    state.cancel_messages(run_id=task.run_id)
                    state.object_store.delete_objects_in_run(task.run_id)
        return run_id

    def _run(self, task: Any, message: Message, state: Any, get_run: Callable[[int], Any]) -> None:
        """Give a task to the process of its run, and wait until the supernode's ``state`` has a reply."""
        if task.run_id != self._run_id:
            self._stop()
        if self._process is None or self._process.poll() is not None:
            self._process = subprocess.Popen(self._command, stdin=subprocess.PIPE, bufsize=0)
            self._run_id, self._checked = task.run_id, time.monotonic()
        process, token = self._process, state.claim_task(task.task_id)
        assert process.stdin is not None
        with contextlib.suppress(OSError):  # the process has exited just now
            process.stdin.write(f"{token} {node_clock.offset_seconds()}\n".encode())
        while state.get_task_by_token(token) is not None and process.poll() is None:
            self._waits.sleep(0.15)  # 5 ms at first; after it, the polls for tasks are frequent again
            self._stop_after_run(get_run)
        replies = state.get_messages(dst_node_id=message.metadata.src_node_id)
        if state.finish_task(task.task_id, "failed", "its process has exited") or not replies:
            self._stop()
            time.sleep(1.0)  # if all programs are being stopped, the server must not count this task as failed
            _reply_with_crash(message, state)
        elif replies[0].has_error():  # the model, or the context of a GPU, may be damaged
            self._stop()

    def _stop_after_run(self, get_run: Callable[[int], Any]) -> None:
        """Stop the process if its run has ended, so that it frees its memory and its GPU."""
        if self._process is not None and time.monotonic() >= self._checked + CHECK_SECONDS:
            try:
                get_run(self._run_id)
            except internals.RunNotRunning:
                self._stop()
            except httpx.HTTPError:  # the error of a proxy must not end a long task
                pass
            self._checked = time.monotonic()

    def _stop(self) -> None:
        if self._process is not None:
            try:
                self._process.communicate(timeout=2 * EXIT_SECONDS)  # closes its input
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
            self._process = None


def _reply_with_crash(message: Message, state: Any) -> None:
    """Store an error as the reply to a message in the state of a supernode, in place of any incomplete reply."""
    state.cancel_messages(run_id=message.metadata.run_id)
    error = Error(internals.ErrorCode.UNKNOWN, "the process of the task has exited")
    internals.node_stores(Message(error, reply_to=message), message, state, state.object_store)


class ShortWaits:
    """Stands for the module ``time`` in a supernode, which sleeps 3 s between polls for tasks, and 0.5 s for replies.

    A wait begins with a thirtieth of these times. They grow to 2 % of the time waited, and to ten times the duration of
    a poll, so that many nodes do not overload their superlink.
    """

    def __init__(self, clock: Any = time) -> None:
        self._clock, self._asked, self._since, self._woken = clock, 0.0, 0.0, 0.0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._clock, name)

    def sleep(self, seconds: float) -> None:
        """Sleep for at most ``seconds``. Another number than in the last call begins a new wait."""
        now = self._clock.monotonic()
        if seconds != self._asked:
            self._asked, self._since, self._woken = seconds, now, now
        self._clock.sleep(min(seconds, max(seconds / 30, (now - self._since) / 50, 10 * (now - self._woken))))
        self._woken = self._clock.monotonic()
