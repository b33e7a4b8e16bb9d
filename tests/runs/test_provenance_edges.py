"""Parts of an identity that only a few runs have."""

from __future__ import annotations

import importlib
import sys
from types import SimpleNamespace

import numpy as np
import torch

import fedsim
from fedsim.problems.torch_modules.frozen import FROZEN_HASH
from fedsim.runs import Run
from fedsim.runs.provenance import identity
from fedsim.runs.provenance.code.digest import Digest
from fedsim.runs.provenance.code.stale_modules import imported_paths, one_version, renew_if_stale
from fedsim.runs.provenance.code.strategy_files import present_strategy
from fedsim.runs.provenance.ingredients import Difference, Ingredients


def test_arrays_with_equal_bytes_differ_by_type_and_shape():
    tensors = [torch.zeros(2), torch.zeros(2, dtype=torch.int32), torch.zeros(1, 2), torch.ones(2)]
    arrays = [*tensors, *(each.numpy() for each in tensors), np.float32(0)]
    assert len({Digest(each).sha256 for each in arrays}) == len(arrays)


def test_an_edited_strategy_is_a_change_between_its_statements():
    name = "fedsim/strategies/fedavg.py"
    old = {"fedsim": fedsim.__version__, "strategies": {"defining": {name: "bytes statements"}}}
    (change,) = Difference(Run(None, {}, old), Ingredients({}, {})).program
    assert change == ("code", name, "statements", present_strategy(name).statements)


def test_an_identity_has_the_frozen_weights_and_the_libraries_of_its_module(monkeypatch):
    monkeypatch.setattr(identity, "frozen_sha256", {"module": "hash"}.get)
    monkeypatch.setattr(identity, "huggingface_packages", {"module": ["peft"]}.get)
    monkeypatch.setattr(identity, "data_identity", lambda problem: {"data_sha256": problem.data})
    problem = SimpleNamespace(initial=lambda: "vector", loaded_module={"vector": "module"}.get, data="d")
    found = identity.identify({}, {}, [], problem=problem)
    assert (found[FROZEN_HASH], found["data_sha256"]) == ("hash", "d")
    assert found["versions"].keys() - set(identity.VERSIONS) == {"peft", "tokenizers"}


def test_each_module_that_imports_an_edited_one_is_imported_anew_for_a_command(tmp_path, monkeypatch):
    texts = {"edited": "RATE = 1", "uses_edited": "from edited import RATE", "uses_it_too": "from edited import RATE"}
    for name, text in texts.items():
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        loaded = list(map(importlib.import_module, texts))
        (tmp_path / "edited.py").write_text("RATE = 22")
        with one_version():
            for name in ("uses_edited", "uses_it_too"):
                renew_if_stale(name)
                assert importlib.import_module(name).RATE == 22
            assert imported_paths() == {str(tmp_path / f"{name}.py") for name in texts}
        assert [sys.modules[name] for name in texts] == loaded
    finally:
        for name in texts:
            sys.modules.pop(name, None)
