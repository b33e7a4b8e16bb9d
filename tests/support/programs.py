"""Finds programs that some tests need besides Python."""

import os
import shutil

import pytest


def program(*names: str) -> str:
    """Return the path of the first of these programs on PATH. Without one, the test is skipped, but fails in CI."""
    for name in names:
        if path := shutil.which(name):
            return path
    if os.environ.get("CI", "").lower() == "true":
        pytest.fail(f"{names[0]} is not on PATH")
    pytest.skip(f"{names[0]} is not on PATH")
