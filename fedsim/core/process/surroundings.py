"""Gives a forked process what a new Python would get from the launcher, which may have changed since the fork server
was started."""

from __future__ import annotations

import multiprocessing
import os
import sys
import tempfile
from collections.abc import Mapping
from multiprocessing import spawn
from typing import Any


def changed_variables(before: Mapping[str, str]) -> dict[str, str | None]:
    """Return the environment variables that have other values than ``before``; None for those that were removed."""
    now = dict(os.environ)
    return {name: now.get(name) for name in now.keys() | before.keys() if now.get(name) != before.get(name)}


class Surroundings:
    """The present environment, working directory, ``sys.path``, ``sys.argv`` and main script of this process.

    Args:
        environment: that with which the server was started. Only the changes are sent, so that variables stay that
            the server's libraries have set for themselves.
        with_script: whether the other process imports the main script, as those of ``multiprocessing`` do.
    """

    def __init__(self, environment: Mapping[str, str], with_script: bool) -> None:
        self._variables = changed_variables(environment)
        method = multiprocessing.get_start_method(allow_none=True)
        data = spawn.get_preparation_data("fedsim")
        multiprocessing.set_start_method(method, force=True)  # the line above has taken this choice from the program
        # multiprocessing replaces "" in the path with the folder in which the program has started.
        data |= {"start_method": method, "sys_path": list(sys.path), "authkey": bytes(data["authkey"])}
        self._data = {key: each for key, each in data.items() if with_script or not key.startswith("init_main")}

    def adopt(self) -> None:
        """Make them those of this process."""
        for name, value in self._variables.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        tempfile.tempdir = None  # found again in TMPDIR
        process: Any = multiprocessing.current_process()
        process._inheriting = True  # a script without `if __name__ == "__main__"` must fail, not start its sweep again
        spawn.prepare(self._data)
        process._inheriting = False
