"""The command that repeats a failed run of a sweep alone, in a process in which a debugger works."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Sequence

from fedsim.configuration.choices import GROUPS, is_extra_choice
from fedsim.configuration.folders import config_dirs
from fedsim.core.errors import one_line
from fedsim.core.messages.terminal import print_wrapped

_OF_THE_SWEEP = re.compile(r"\+*(out=|overwrite=|hydra[./](?!searchpath))")
_QUOTED_CHOICE = re.compile(rf'^({"|".join(GROUPS)})="(\w+)"$')
_OF_WORKERS = re.compile(r"\+*pool(=|\.(?!(device|kernel)=))")


def print_repetition(name: str, overrides: Sequence[str], pool: str) -> None:
    """Print how to repeat a run in a new folder, given its settings and the choice of its pool."""
    words = [_QUOTED_CHOICE.sub(r"\1=\2", each) for each in overrides if not _OF_THE_SWEEP.match(each)]
    if pool == "ray":
        words = [*(each for each in words if not _OF_WORKERS.match(each)), "pool=inline"]
    if any(each.lstrip("+").startswith("experiment=") for each in words):  # its file may name the sweep's folder
        words.append("out=null")
    classes = [each for each in words if is_extra_choice(*each.partition("=")[::2])]
    command = shlex.join(["fedsim", "run", *(f"--config-dir={each}" for each in config_dirs()), *words])
    if classes or "__main__." in command:  # only the user's program has this code
        texts = [repr(each) for each in (*words, "hydra/launcher=basic") if each not in classes]
        command = f"fedsim.sweep({', '.join([*texts, *classes])})"
    whole = "".join(map(one_line, command))  # a long command must not lose its middle
    print_wrapped(f"fedsim: {one_line(name)}: to repeat it alone: {whole}", file=sys.stderr)
