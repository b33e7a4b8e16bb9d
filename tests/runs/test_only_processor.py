"""A different processor excuses a stored run only if nothing else has changed."""

from __future__ import annotations

import pytest

from fedsim.runs import Run
from fedsim.runs.provenance.ingredients import Difference, Ingredients

STORED = {
    "instruction_set": "avx2",
    "execution": {"gpu": "A100", "kernel": "native"},
    "own_code": {"method.py": "1"},
    "traces": {"compute.path": "1"},
}
PROCESSORS = [
    {"instruction_set": "avx512"},
    {"matrix_products": "other"},
    {"machine": "aarch64", "execution": {"gpu": "A100", "kernel": "torch"}},
    {"execution": {"gpu": "H100", "kernel": "native"}},
]
CHANGES = {
    "code": {"own_code": {"method.py": "2"}},
    "file": {"traces": {"compute.path": "2"}},
    "fedsim's code": {"code_sha256": "2"},
    "release": {"fedsim": "99.0"},
    "Python": {"python": "3.99"},
    "library": {"versions": {"torch": "99.0"}},
    "pool": {"instruction_set": "avx512", "execution": STORED["execution"] | {"device": "cuda"}},
}


def difference(changes):
    return Difference(Run(None, {}, STORED), Ingredients({}, STORED | changes))


@pytest.mark.parametrize("name", CHANGES)
def test_any_further_change_counts(name):
    for processor in PROCESSORS:
        assert difference(processor).only_processor
        assert not difference(processor | CHANGES[name]).only_processor


def test_the_kernel_alone_is_not_a_processor():
    assert not difference({}).only_processor
    assert not difference({"execution": {"gpu": "A100", "kernel": "torch"}}).only_processor


def test_a_different_gpu_is_not_a_different_cpu():
    assert [difference(each).has_other_processor for each in PROCESSORS] == [True, True, True, False]
