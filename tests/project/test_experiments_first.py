"""The hashes on the page of the first experiment are those of its runs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from support import ROOT
from support.every_strategy import run
from support.products import on_processor

PAGE = (ROOT / "experiments/first/README.md").read_text()


@pytest.mark.parametrize("name", ["fedavg", "fedasync", "fedbuff"])
def test_a_run_has_the_hashes_of_the_page(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    on_processor(monkeypatch, has_onednn=False)  # the page has the hash of torch's default library
    ((model, events),) = re.findall(rf"^\| `{name}_seed0` \| `(\w+)` \| `(\w+)` \|$", PAGE, re.M)
    manifest = run(name, "experiment=first", "eval_every=40", out=tmp_path / "run").manifest
    if f"`matrix_products` {manifest['matrix_products']}" not in PAGE or manifest["execution"]["kernel"] != "native":
        pytest.skip("this processor or kernel rounds differently")
    assert (manifest["model_sha256"][:16], manifest["events_sha256"][:16]) == (model, events)
