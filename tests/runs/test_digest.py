"""The hash of a script's definition follows what it computes, and nothing else."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from types import ModuleType

import pytest

from fedsim.runs.provenance.code.digest import Digest
from fedsim.runs.provenance.code.given_code import given_code, giving

IMPORTS = """
import argparse, collections, dataclasses, datetime, decimal, enum, fractions, functools, logging, math, cmath, operator
import pathlib, random, re, sys, typing, numpy as np, pandas as pd, torch, fedsim
"""

# Each has `?` for a digit.
VALUES = [
    "V = range(?)",
    "V = slice(None, ?)",
    "V = [torch.float16, torch.bfloat16, torch.float32][?]",
    "V = [np.sin, np.cos, np.tanh][?]",
    "V = [None, math.sqrt, cmath.sqrt][?]",
    "V = re.compile('layer?')",
    "V = bytearray(?)",
    "V = collections.deque([0, ?])",
    "V = collections.defaultdict(lambda: ?)",
    "V = {'a': ?}.get",
    "V = {'a': ?}.values()",
    "V = {'a', 'b', 'c', '?'}",
    "V = random.Random(?)",
    "np.random.seed(?); V = np.random.normal",
    "import scipy.stats; np.random.set_bit_generator(np.random.MT19937()); V = scipy.stats.norm(?)",
    "import pydantic\nclass Config(pydantic.BaseModel): rate: int = 0\nV = Config(rate=?)",
    "import networkx; V = networkx.path_graph(?)",
    "V = np.random.default_rng(?)",
    "V = torch.Generator().manual_seed(?)",
    "V = torch.zeros(2, requires_grad=? > 1)",
    "V = torch.nn.Sequential(torch.nn.Dropout(0.?))",
    "V = np.array([range(?), None], dtype=object)",
    "V = pd.Series([1], dtype='i?')",
    "V = pathlib.Path('a?'); hash(V)",
    "V = fractions.Fraction(1, ?), decimal.Decimal(1), datetime.timedelta(1)",
    "V = operator.itemgetter(?)",
    "V = functools.partial(max, ?)",
    "V = functools.lru_cache(lambda: ?)",
    "V = argparse.Namespace(clients=range(?))",
    "V = fedsim.LocalSGD(steps=?)",
    "V = fedsim.LocalSGD(schedule=fedsim.optimizers.StepDecay(warmup=?))",
    "V = fedsim.Classification(model=torch.nn.Dropout(0.?), loss=lambda outputs, targets: 0)",
    "class Rule(fedsim.Mean):\n  def __init__(self, f): self.f = f\nV = Rule(lambda: ?)",
    "class Kind(enum.Enum): A = [?]\nV = Kind.A",
    "class Pair(typing.NamedTuple):\n  a: int\n  def more(self): return ?\nV = Pair(0)",
    "class Rates(dict):\n  def __missing__(self, key): return ?\nV = Rates()",
    "class Items(list): pass\nV = Items(); V.scale = ?",
    "@dataclasses.dataclass\nclass V:\n  a: list = dataclasses.field(default_factory=lambda: [?])",
    "class V:\n  @property\n  def rate(self): return ?",
    "def V(): pass\nV.scale = ?",
    "@torch.set_grad_enabled(? > 1)\ndef V(): pass",
    "import reprlib\n@reprlib.recursive_repr('?')\ndef V(x): pass",
    "@torch.no_grad()\ndef V(x): return x[:?]",
    "def V(x):\n  x.mul_(?)\n  return x",
    "def V(): return 'text?'",
    "def V(x): return ['text?' for _ in x]",
    "def V(x): return x.name?",
    "def V(x, *, scale=?): pass",
    "def V():\n  class Inner: scale = ?\n  return Inner",
]


def defined(source):
    script = ModuleType("__main__")
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "__main__", script)
        exec(f"{IMPORTS}\n{source}\ndef used(): return V", vars(script))
    return script.used


def hashed(source):
    return Digest(defined(source)).sha256


@pytest.mark.parametrize("source", VALUES)
def test_an_edit_of_a_value_changes_the_hash(source):
    first, again, edited = (hashed(source.replace("?", digit)) for digit in "112")
    assert first == again != edited


def test_a_slice_among_the_constants_counts():
    """Python 3.14 compiles ``x[:3]`` in this way."""

    def with_constant(constant):
        function = defined("def V(x): return x[0.5]")()
        constants = tuple(constant if each == 0.5 else each for each in function.__code__.co_consts)
        function.__code__ = function.__code__.replace(co_consts=constants)
        assert function(range(9)) == range(9)[constant]
        return Digest(function.__code__).sha256

    assert with_constant(slice(3)) != with_constant(slice(8))


@pytest.mark.parametrize(
    "source",
    [
        "def V(x):\n  ?\n  x.add_(1)",
        "class V:\n  ?\n  rate = 1",
        "class V:\n @functools.cached_property\n def rate(self):\n  ?\n  return None",
        "@functools.cache\ndef V():\n  ?\n  return 'Apply.'",
        "def V():\n class Inner:\n  ?\n  rate = 1\n return Inner",
    ],
)
def test_docstrings_do_not_count(source):
    assert len({hashed(source.replace("?", text)) for text in ("", "'Aply.'", "'Apply.'", "# why")}) == 1


def test_the_attributes_of_a_library_mapping_do_not_count():
    source = "V = collections.OrderedDict(a=1)"
    assert hashed(source) == hashed(f"{source}; V.hits = 1")


def test_reading_a_graph_is_no_edit():
    source = "import networkx; V = networkx.path_graph(3)"
    assert hashed(source) == hashed(f"{source}; V.edges")


def test_a_cached_function_is_sent():
    with giving({"used": defined("@functools.cache\ndef V(n): return n and V(n - 1) + 2")}):
        assert pickle.loads(given_code().pickled)["used"]()(3) == 6


def test_loggers_streams_and_the_global_generator_do_not_count():
    source = "V = logging.getLogger('?'), sys.__stderr__, random.choice, random.random; random.random()"
    assert hashed(source.replace("?", "a")) == hashed(source.replace("?", "b"))


def test_the_state_of_a_loguru_logger_does_not_count():
    source = "V = type('Logger', (), {'__module__': 'loguru._logger'})(); V.process = ?"
    assert hashed(source.replace("?", "1")) == hashed(source.replace("?", "2"))


def test_another_process_has_the_same_hashes():
    script = f"exec(open({__file__!r}).read()); print(*(hashed(each.replace('?', '1')) for each in VALUES))"
    output = subprocess.check_output([sys.executable, "-c", script], env=os.environ | {"PYTHONHASHSEED": "7"})
    for source, theirs in zip(VALUES, output.decode().split(), strict=True):
        assert hashed(source.replace("?", "1")) == theirs, source
