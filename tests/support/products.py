"""Lets tests take oneDNN's path on any processor, and shows which products take it."""

from __future__ import annotations

import threading
from typing import Any, NamedTuple

import pytest
import torch

from fedsim.core.process import onednn
from fedsim.core.process.products import library_entry, library_of_processor

needs_onednn = pytest.mark.skipif(not torch.backends.mkldnn.is_available(), reason="torch has no oneDNN")

LIBRARY_HERE = library_entry(library_of_processor())
"""What the ``execution`` of a new run says about the library on this machine."""


class Call(NamedTuple):
    shape: tuple[int, int, int]
    in_main_thread: bool


def on_processor(monkeypatch: pytest.MonkeyPatch, has_onednn: bool) -> None:
    monkeypatch.setattr("fedsim.core.process.products._is_amd_with_avx512", lambda: has_onednn)


def watched_products(monkeypatch: pytest.MonkeyPatch) -> list[Call]:
    """Return a list that gets each call of oneDNN in this process."""
    calls, plain = [], onednn._linear

    def linear(a: Any, b: Any, bias: Any) -> Any:
        calls.append(Call((*a.shape, b.shape[1]), threading.current_thread() is threading.main_thread()))
        return plain(a, b, bias)

    monkeypatch.setattr(onednn, "_linear", linear)
    return calls
