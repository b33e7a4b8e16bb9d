"""Nodes of a test grid that run the real code of earlier releases: ``use_releases(grid, "0.5.0", "0.6.0", None)``.

Each release has one process, which runs this file and serves all tests. It has no compiled kernel.
"""

from __future__ import annotations

import atexit
import functools
import os
import pickle
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from flwr.app import Context, Error, Message
from flwr.supercore.task_identity import TaskIdentity


def use_releases(grid, *releases: str | None):
    """Let the nodes from 1000 on run these releases, and return the grid. None stands for today's code."""
    from fedsim.flower.client_app import app

    processes = {node: _process(each) for node, each in enumerate(releases, 1000) if each}

    def client_app(message: Message, context: Context) -> Message:
        if (process := processes.get(context.node_id)) is None:
            return app(message, context)
        pickle.dump((message, context, os.getcwd(), dict(os.environ)), process.stdin)
        process.stdin.flush()
        reply, state = pickle.load(process.stdout)
        context.state.clear()
        context.state.update(state)
        return reply

    grid.client_app = client_app
    return grid


def with_fixed_times(asked: Message, reply: Message) -> Message:
    """A grid's ``tamper`` that replaces the times that nodes measure, by which some methods weight their clients."""
    for record, name in ("description", "seconds_per_gradient"), ("report", "seconds"):
        if reply.has_content() and record in reply.content:
            reply.content[record][name] = 0.01
    return reply


@functools.cache
def _process(release: str) -> subprocess.Popen:
    from support import ROOT
    from support.releases import CODE, IMAGES, RELEASES, unpack

    folder = Path(tempfile.mkdtemp(prefix=f"fedsim-{release}-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    unpack(RELEASES / release / CODE, folder)
    shutil.copy(ROOT / IMAGES, folder / IMAGES)
    command = [sys.executable, "-P", __file__, str(folder), release]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=folder)
    atexit.register(process.communicate)
    atexit.register(process.kill)
    return process


def _serve(folder: str, release: str) -> None:
    replies = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)
    sys.path.insert(0, folder)
    # An editable installation would provide today's modules where the release has none.
    sys.meta_path[:] = [each for each in sys.meta_path if "__editable__" not in each.__module__]
    import fedsim
    from fedsim.flower.client_app import app

    assert fedsim.__version__ == release
    sys.modules["fedsim.flower.client_app"].time_terms = lambda *_: {}  # it would take half of each test
    TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1
    while sys.stdin.buffer.peek(1):
        message, context, current, environment = pickle.load(sys.stdin.buffer)
        os.chdir(current)
        os.environ.clear()
        os.environ.update(environment)
        try:
            reply = app(message, context)
        except Exception as error:  # as a supernode does
            reply = Message(Error(2, f"{type(error).__name__}: {error}"), reply_to=message)
        pickle.dump((reply, context.state), replies)
        replies.flush()


if __name__ == "__main__":
    _serve(*sys.argv[1:])
