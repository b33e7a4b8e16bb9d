"""Runs the notebooks, and turns them into pages. An error in a cell, such as a failed assertion, ends the build."""

from __future__ import annotations

import base64
import os
import tempfile
from pathlib import Path

import jupytext
from nbclient import NotebookClient
from nbformat import NotebookNode
from traitlets.config import Config

from docs.site.markup import block, join


def page(script: Path, folder: Path, execute: bool) -> str:
    """Return a notebook as Markdown, and write its figures and a copy of its script into ``folder``.

    Raises:
        RuntimeError: if the notebook was executed and shows neither a figure nor printed text.
    """
    notebook = jupytext.read(script)
    if execute:
        _execute(notebook)
        shown = [output for cell in notebook.cells for output in cell.get("outputs", [])]
        if not any("image/png" in output.get("data", {}) or output.output_type == "stream" for output in shown):
            raise RuntimeError(f"{script}: shows neither a figure nor printed text")
    folder.mkdir(parents=True, exist_ok=True)
    (folder / script.name).write_bytes(script.read_bytes())
    parts = []
    for cell in notebook.cells:
        parts.append(block(cell.source, "python") if cell.cell_type == "code" else cell.source)
        for output in cell.get("outputs", []):
            parts.append(_shown(output, folder / f"{script.stem}_{len(parts)}.png"))
    return join(*parts, f"Download this notebook: [{script.name}]({script.name})")


def _execute(notebook: NotebookNode) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        # With TCP, another notebook could take a port between its choice and its use.
        config = Config(KernelManager={"transport": "ipc", "ip": f"{scratch}/kernel"})
        resources = {"metadata": {"path": scratch}}
        client = NotebookClient(notebook, timeout=600, startup_timeout=600, resources=resources, config=config)
        # Ray uses the loopback interface only, and runs are not sealed with the user's key.
        private = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "RAY_USAGE_STATS_ENABLED": "0", "XDG_STATE_HOME": scratch}
        client.execute(env={**os.environ, **private, "MPLBACKEND": "module://matplotlib_inline.backend_inline"})


def _shown(output: NotebookNode, figure: Path) -> str:
    """Return an output of a cell as Markdown; if it is an image, it is written to ``figure``."""
    if output.get("name") == "stderr":  # warnings of libraries, with paths of this machine
        return ""
    data = output.get("data", {})
    if "image/png" in data:
        figure.write_bytes(base64.b64decode(data["image/png"]))
        return f"![Figure drawn by the code above]({figure.name})"
    text = output.get("text") or data.get("text/plain", "")
    return f"`````{{container}} output\n{block(text)}\n`````" if text.strip() else ""
