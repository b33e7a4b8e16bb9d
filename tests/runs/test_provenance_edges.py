"""Parts of an identity that only a few runs have."""

from __future__ import annotations

import importlib
import math
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest
import torch

import fedsim
from fedsim.core.records.release_keys import SCRIPTS
from fedsim.data.packaged import Digits
from fedsim.local_rules import SAM
from fedsim.problems.convex import Quadratic
from fedsim.problems.torch_modules.frozen import FROZEN_HASH
from fedsim.runs import Run
from fedsim.runs.provenance import identity
from fedsim.runs.provenance.added_settings import Completer
from fedsim.runs.provenance.code.digest import Digest
from fedsim.runs.provenance.code.hashes import code_entries
from fedsim.runs.provenance.code.plain_values import ValueFinder
from fedsim.runs.provenance.code.stale_modules import imported_paths, one_version, renew_if_stale
from fedsim.runs.provenance.code.strategy_files import present_strategy
from fedsim.runs.provenance.ingredients import Difference, Ingredients
from fedsim.runs.provenance.record import source_settings
from fedsim.strategies.centralized import Centralized
from fedsim.strategies.fedavg import FedAvg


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


def test_a_default_that_json_lacks_is_compared_by_its_text():
    section = {"_target_": "mine.Ours", "path": Path("a"), "limit": math.inf}
    complete = Completer([({"strategy": section}, {"strategy": {"path": "a", "limit": "Infinity"}})])
    assert complete({"strategy": {"_target_": "mine.Ours"}}) == {"strategy": section}


def test_examples_are_no_settings_of_their_data_set():
    x, y = torch.zeros(4, 2), torch.tensor([0, 1, 0, 1])
    assert source_settings(fedsim.Dataset(x, y, x, y, classes=2)).keys() == {"_target_"}
    assert source_settings(Digits())["_target_"] == "fedsim.data.packaged.Digits"


@pytest.mark.parametrize(
    ("strategy", "local", "reference", "gradients"),
    [(FedAvg, fedsim.LocalSGD, None, 1), (FedAvg, SAM, None, 2), (Centralized, fedsim.LocalSGD, "pooled", 1)],
)
def test_a_manifest_has_the_traits_of_its_method(strategy, local, reference, gradients):
    settings = {"problem": Quadratic(), "clients": 2, "cohort": 2, "stop": fedsim.Stop(rounds=1)}
    manifest = fedsim.simulate(strategy(local=local(steps=1)), **settings).manifest
    traits = [manifest[key] for key in ("method", "reference", "gradients_per_step", "known_solution")]
    assert traits == [strategy.__name__, reference, gradients, True]
    assert "counts_passes" not in manifest


def test_an_identity_tells_the_script_from_its_modules(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    classes = []
    for name in ("__main__", "of_script"):
        module = ModuleType(name)
        module.__file__ = str(tmp_path / f"{name.strip('_')}.py")
        Path(module.__file__).write_text("class Ours: pass")
        monkeypatch.setitem(sys.modules, name, module)
        exec(compile("class Ours: pass", module.__file__, "exec"), vars(module))
        classes.append(module.Ours)
    entries = code_entries({}, [each() for each in classes])
    assert (sorted(entries["own_code"]), entries[SCRIPTS]) == (["main.py", "of_script.py"], ["main.py"])


def test_values_are_found_in_eight_mappings_or_two_objects_within_each_other():
    def is_found(*kinds):
        value = 1
        for kind in kinds:
            value = kind(inner=value)
        return bool(ValueFinder(with_definitions=False).leaves("config", value))

    assert (is_found(*[dict] * 8), is_found(*[dict] * 9)) == (True, False)
    assert (is_found(*[SimpleNamespace] * 2), is_found(*[SimpleNamespace] * 3)) == (True, False)
