"""Large matrix products by oneDNN: their results, the features of torch around them, and who gets them."""

from __future__ import annotations

import copy
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from support.products import needs_onednn, on_processor, watched_products
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from fedsim.core.process import arithmetic, onednn, products, rounding
from fedsim.core.process.products import ONEDNN, TORCH, library_of_processor, multiplying_by, usable_library
from fedsim.core.process.threads import Threads, in_calling_thread

pytestmark = needs_onednn


@pytest.fixture
def calls(monkeypatch):
    assert usable_library(ONEDNN) == ONEDNN, "this release of torch does not take the kernels"
    torch.manual_seed(0)
    return watched_products(monkeypatch)


def assert_close(found, exact):
    assert found.shape == exact.shape
    assert (found - exact).abs().max() <= 1e-5 * exact.abs().max()


LAYOUTS = {
    "rows": lambda x: x,
    "columns": lambda x: x.t().contiguous().t(),
    "gaps": lambda x: x.repeat_interleave(2, 1)[:, ::2],
    "one row": lambda x: x[:1].expand_as(x),
    "one column": lambda x: x[:, :1].expand_as(x),
}


@pytest.mark.parametrize("shape", [(128, 128, 128), (150, 203, 77)], ids=str)
@pytest.mark.parametrize("left", LAYOUTS)
def test_products_equal_those_in_double_precision(calls, shape, left):
    rows, inner, columns = shape
    for right in LAYOUTS.values():
        a, b = LAYOUTS[left](torch.randn(rows, inner)), right(torch.randn(inner, columns))
        bias, total = torch.randn(columns, 2)[:, 0], torch.randn(rows, columns)
        exact = a.double() @ b.double()
        with multiplying_by(ONEDNN):
            found = [a @ b, torch.addmm(bias, a, b), total.clone().addmm_(a, b, alpha=-0.5)]
            found.append(torch.full_like(total, torch.nan).addmm_(a, b, beta=0, alpha=2))
        for each, expected in zip(found, [exact, exact + bias, total - 0.5 * exact, 2 * exact], strict=True):
            assert_close(each, expected)
            assert each.is_contiguous()
    assert len(calls) == 4 * len(LAYOUTS)


OTHERS = {
    "small": lambda a, b: a[:64] @ b,
    "thin": lambda a, b: a.repeat(20, 1) @ b[:, :8],
    "double": lambda a, b: a.double() @ b.double(),
    "sparse": lambda a, b: a.to_sparse() @ b,
    "factors": lambda a, b: torch.addmm(a[0], a, b, beta=0.5),
    "factors in place": lambda a, b: a.clone().addmm_(a, b, beta=0.5),
    "matrix as bias": lambda a, b: torch.addmm(a, a, b),
    "autocast": torch.autocast("cpu", torch.bfloat16)(lambda a, b: a @ b),
}


@pytest.mark.parametrize("name", OTHERS)
def test_other_products_keep_their_bits(calls, name):
    a, b = torch.randn(2, 128, 128)
    with multiplying_by(ONEDNN):
        found = OTHERS[name](a, b)
    assert torch.equal(found, OTHERS[name](a, b))
    assert not calls


def test_wrong_shapes_get_the_error_of_torch(calls):
    with multiplying_by(ONEDNN), pytest.raises(RuntimeError, match=r"\(200x128 and 129x200\)"):
        torch.ones(200, 128) @ torch.ones(129, 200)


def test_changing_lengths_give_few_shapes_and_little_further_work(calls):
    weight, x = torch.ones(64, 64, requires_grad=True), torch.ones(2048, 64)
    with multiplying_by(ONEDNN):
        for rows in range(1025, 2048, 7):
            (x[:rows] @ weight).sum().backward()
            (forward, _, _), (_, summed, _) = (each.shape for each in calls[-2:])
            assert rows * 15 / 16 < summed <= rows <= forward < rows * 17 / 16
    assert len({each.shape for each in calls}) == 2 * 16


# ---- the features of torch ---------------------------------------------------------------------------


def joined(tensors):
    return torch.cat([each.flatten() for each in tensors])


def gradient(module, x, through=lambda module, x: module(x), **options):
    return joined(torch.autograd.grad(through(module, x).square().sum(), list(module.parameters()), **options))


def second_derivative(module, x):
    return gradient(module, x, partial(gradient, create_graph=True))


def of_each_example(module, x):
    def loss(parameters, example):
        return torch.func.functional_call(module, parameters, (example[None],)).square().sum()

    return joined(torch.vmap(torch.func.grad(loss), (None, 0))(dict(module.named_parameters()), x[:50]).values())


def compiled(module, x):
    return gradient(module, x, lambda module, x: torch.compile(module, backend="aot_eager", fullgraph=True)(x))


FEATURES = {
    "gradient": gradient,
    "second derivative": second_derivative,
    "vmap": of_each_example,
    "forward mode": lambda module, x: torch.func.jvp(module, (x,), (x,))[1],
    "checkpoint": partial(gradient, through=partial(checkpoint, use_reentrant=False)),
    "inference mode": torch.inference_mode()(lambda module, x: module(x)),
    "compile": compiled,
}


@pytest.mark.parametrize("name", FEATURES)
def test_the_features_of_torch_work(calls, name):
    module = nn.Sequential(nn.Linear(200, 300), nn.SiLU(inplace=True), nn.Linear(300, 100, bias=False))
    x = torch.randn(150, 200)
    with multiplying_by(ONEDNN):
        found = FEATURES[name](module, x)
    assert calls
    assert_close(found, FEATURES[name](copy.deepcopy(module).double(), x.double()))


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("is_training", [True, False])
def test_an_encoder_works_also_on_its_nested_tensors(calls, is_training):
    layer = nn.TransformerEncoderLayer(128, 4, 256, dropout=0.0, batch_first=True)
    module, x = nn.TransformerEncoder(layer, 1).train(is_training), torch.randn(6, 30, 128)
    padding = torch.arange(30) > torch.arange(24, 30)[:, None]
    with torch.no_grad():
        with multiplying_by(ONEDNN):
            found = module(x, src_key_padding_mask=padding)
        assert_close(found, module.double()(x.double(), src_key_padding_mask=padding))
    assert (128, 3 * 128) in {each.shape[1:] for each in calls}, "the projections within attention"


def test_the_flop_counter_counts_the_product_without_further_rows(calls):
    with multiplying_by(ONEDNN), FlopCounterMode(display=False) as counter:
        torch.ones(150, 200) @ torch.ones(200, 300)
    assert counter.get_total_flops() == 2 * 150 * 200 * 300


def test_compiled_code_is_neither_specialised_nor_gets_the_kernels(calls):
    graphs, weight = [], torch.ones(200, 300)
    left_to_python = torch.compiler.disable(lambda x: x @ weight.t(), recursive=False)

    @torch.compile(backend=lambda graph, _: graphs.append(graph) or graph, dynamic=True)
    def function(x):
        return left_to_python(x @ weight)

    with multiplying_by(ONEDNN):
        results = [function(torch.ones(rows, 200)).unique().item() for rows in (150, 5, 170)]
    assert results == [200 * 300] * 3
    assert (len(graphs), len(calls)) == (1, 4)


# ---- who gets them -----------------------------------------------------------------------------------


def multiply(_=None):
    return torch.ones(128, 128) @ torch.ones(128, 128)


def test_neither_other_threads_nor_later_code_get_onednn(calls):
    with pytest.raises(KeyError), multiplying_by(ONEDNN), ThreadPoolExecutor(1) as other:  # noqa: PT012
        other.submit(multiply).result()
        assert not calls
        multiply()
        raise KeyError
    multiply()
    assert len(calls) == 1


@pytest.fixture
def threads():
    threads = Threads(2)
    yield threads
    threads.close()


def test_helpers_have_the_library_of_the_calling_thread(calls, threads):
    with multiplying_by(ONEDNN):
        threads.map([multiply] * 2, range(4), serves=True)
    threads.map([multiply] * 2, range(4), serves=True)
    assert [each.in_main_thread for each in calls] == [False] * 4


def test_the_calling_thread_serves_a_helper_with_its_library(calls, threads):
    def read(_):
        with multiplying_by(ONEDNN):
            in_calling_thread(multiply)

    threads.map([read] * 2, range(4), serves=True)
    assert [each.in_main_thread for each in calls] == [True] * 4


@pytest.mark.parametrize(
    ("vendor", "instructions", "has_mkl", "library"),
    [
        ("AuthenticAMD", "AVX512", True, ONEDNN),
        ("AuthenticAMD", "AVX2", True, TORCH),
        ("GenuineIntel", "AVX512", True, TORCH),
        ("AuthenticAMD", "AVX512", False, TORCH),
    ],
)
def test_the_processor_chooses(monkeypatch, vendor, instructions, has_mkl, library):
    monkeypatch.setattr(products, "_is_amd_with_avx512", products._is_amd_with_avx512.__wrapped__)
    monkeypatch.setattr(products, "Path", lambda _: SimpleNamespace(read_text=lambda: f"vendor_id\t: {vendor}\n"))
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: instructions)
    monkeypatch.setattr(torch.backends.mkl, "is_available", lambda: has_mkl)
    assert library_of_processor() == library


def test_a_program_that_disables_onednn_keeps_the_default(monkeypatch):
    on_processor(monkeypatch, True)
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", False)
    assert library_of_processor() == TORCH


def test_the_hash_of_the_arithmetic_covers_the_results_of_onednn(calls, monkeypatch):
    def hashes():
        return [arithmetic(each)["matrix_products"] for each in (TORCH, ONEDNN)]

    monkeypatch.setattr(rounding, "_arithmetic", rounding._arithmetic.__wrapped__)
    before, linear = hashes(), onednn._linear
    monkeypatch.setattr(onednn, "_linear", lambda *given: linear(*given).nextafter(torch.zeros(())))
    after = hashes()
    assert before[0] == after[0]
    assert len({*before, after[1]}) == 3
