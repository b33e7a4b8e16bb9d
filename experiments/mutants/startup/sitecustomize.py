"""Makes Python import other code for some files, also in the processes that tests start.

The files stay as they are, so a test that hashes or counts them cannot notice a mutant.
"""

import builtins
import marshal
import mmap
import os
from importlib.machinery import SourceFileLoader


def replace_code(folder: str) -> None:
    """Import the code that ``folder/code`` has for a path."""
    with open(f"{folder}/code", "rb") as file:
        replacements = marshal.load(file)
    original = SourceFileLoader.get_code

    def get_code(loader: SourceFileLoader, name: str):
        return replacements.get(loader.path) or original(loader, name)

    SourceFileLoader.get_code = get_code


def share_probes(path: str) -> None:
    """Let the probes of :mod:`experiments.mutants.reach` write to this file."""
    with open(path, "r+b") as file:
        builtins.__reached__ = mmap.mmap(file.fileno(), 0)


if "REPLACED_CODE" in os.environ:
    replace_code(os.environ["REPLACED_CODE"])
if "PROBES_FILE" in os.environ:
    share_probes(os.environ["PROBES_FILE"])
