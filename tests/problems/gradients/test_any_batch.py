"""Batches of any form: each gradient and each metric is compared with a plain computation in torch."""

from __future__ import annotations

import copy
import pickle
import random
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from sklearn.metrics import f1_score
from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy
from torch.nn.utils.rnn import pad_sequence

import fedsim
from fedsim.communication.attacks import Backdoor, LabelFlip
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness, torch_seeded
from fedsim.data import Dataset, Iid
from fedsim.data.loading import load_and_hash
from fedsim.data.partitions import Natural
from fedsim.strategies.fedavg import FedAvg

RNG = np.random.default_rng(0)
TEXTS = [RNG.integers(1, 20, size=3 + at % 6).tolist() for at in range(30)]
CLASSES = torch.arange(30) % 2
IDS = pad_sequence([torch.tensor(each) for each in TEXTS], batch_first=True)
TOKENS = IDS.masked_fill(IDS == 0, -100)
IMAGES = torch.from_numpy(RNG.normal(size=(30, 3, 3, 3))).float()
ROWS = [{"ids": each, "mask": [1] * len(each), "label": at % 2} for at, each in enumerate(TEXTS)]


@pytest.fixture(autouse=True)
def seeded_weights():
    with torch_seeded(0):
        yield


class Reader(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.head, self.embedding = nn.Linear(4, 2), nn.Embedding(20, 4)

    def forward(self, ids: Tensor, mask: Tensor) -> Any:
        return {"logits": self.head((self.embedding(ids) * mask[..., None]).sum(1))}


class Causal(nn.Module):
    """As a language model of Hugging Face, with a term in its loss that is no cross-entropy."""

    def __init__(self, shift: bool = True, logits: bool = True) -> None:
        super().__init__()
        self.table, self.shift, self.logits = nn.Embedding(20, 24), shift, logits

    def forward(self, input_ids: Tensor, labels: Tensor | None = None) -> Any:
        logits, loss = self.table(input_ids), None
        if labels is not None:
            pair = (logits[:, :-1], labels[:, 1:]) if self.shift else (logits, labels)
            loss = cross_entropy(pair[0].flatten(0, 1), pair[1].flatten()) + self.table.weight.square().mean()
        return SimpleNamespace(logits=logits if self.logits else None, loss=loss)


def prepared(data: Any, model: Any, targets: str = "classes", **options: Any) -> fedsim.Classification:
    problem = fedsim.Classification(data, model, Iid(), targets, validation=0, **options)
    problem.prepare(2, Randomness(0))
    return problem


def assert_gradient(problem: fedsim.Classification, model: nn.Module, loss_of_rows: Any) -> None:
    batch = torch.tensor([4, 0, 7, 2])
    expected = torch.autograd.grad(loss_of_rows(problem.rows(1)[batch]), list(model.parameters()))
    for each in (problem, pickle.loads(pickle.dumps(problem))):
        gradient = each.gradient(each.initial(), 1, batch, 5)
        torch.testing.assert_close(gradient, torch.cat([part.flatten() for part in expected]))


def sorting_collate(rows: list[dict[str, Any]]) -> tuple[Any, ...]:
    rows = sorted(rows, key=lambda row: len(row["ids"]))
    ids = pad_sequence([torch.tensor(row["ids"]) for row in rows], batch_first=True)
    return ids, ids > 0, torch.tensor([row["label"] for row in rows])


def huggingface() -> Any:
    return pytest.importorskip("datasets").Dataset.from_list(ROWS)


def tokenize(columns: dict[str, Any]) -> dict[str, Any]:
    return {"ids": columns["a"], "mask": columns["b"], "labels": columns["label"]}


def transformed() -> Any:
    return huggingface().rename_columns({"ids": "a", "mask": "b"}).with_transform(tokenize)


FORMS = {
    "named": lambda: (ROWS, ROWS),
    "several": lambda: ([tuple(row.values()) for row in ROWS],) * 2,
    "mapping and label": lambda: ([({"ids": row["ids"], "mask": row["mask"]}, row["label"]) for row in ROWS],) * 2,
    "texts as labels": lambda: ([{**row, "label": "ab"[row["label"]]} for row in ROWS],) * 2,
    "collate": lambda: Dataset.from_examples(ROWS, ROWS, collate=sorting_collate),
    "hugging face": lambda: {"train": huggingface(), "test": huggingface()},
    "transform": lambda: dict.fromkeys(("train", "test"), transformed()),
}


@pytest.mark.parametrize("form", FORMS)
def test_ragged_and_named_inputs_give_the_gradient_and_loss_of_torch(form: str) -> None:
    model = Reader()
    problem = prepared(FORMS[form](), model)

    def loss(rows: Any) -> Tensor:
        return cross_entropy(model(IDS[rows], IDS[rows] > 0)["logits"], CLASSES[rows])

    assert_gradient(problem, model, loss)
    assert problem.evaluate(problem.initial())["loss"] == pytest.approx(loss(slice(None)).item(), rel=1e-5)
    assert problem.example_losses(problem.initial(), 0).mean().item() == pytest.approx(loss(problem.rows(0)).item())


def test_the_head_is_found_with_named_inputs() -> None:
    problem = prepared((ROWS, ROWS), Reader(), private="head", client_test=0.3)
    assert problem.sharing.private_parameters == ("head.weight", "head.bias")


def tokens(_: Tensor, targets: Tensor) -> Tensor:
    return (targets != -100).sum()


LAZY_TOKENS = [{"input_ids": each, "labels": each} for each in TEXTS]
TOKEN_DATA = {"resident": (IDS, TOKENS, IDS, TOKENS), "lazy": (LAZY_TOKENS, LAZY_TOKENS)}


@pytest.mark.parametrize("form", TOKEN_DATA)
@pytest.mark.parametrize("shift", [True, False])
@pytest.mark.parametrize("loss", [None, "cross_entropy"])
def test_token_metrics_count_real_tokens(form: str, shift: bool, loss: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.problems.evaluating.evaluation_batches.BATCH_BYTES", 9000)  # two or three examples
    model = Causal(shift)
    metrics = {name: name for name in ("accuracy", "perplexity", "macro_f1")}
    metrics["tokens"] = tokens
    problem = prepared(TOKEN_DATA[form], model, "sequence", loss=loss, metrics=metrics, client_test=0.3)

    def real(rows: Any) -> tuple[Tensor, Tensor]:
        logits, labels = model.table(IDS[rows]), TOKENS[rows]
        logits, labels = (logits[:, :-1], labels[:, 1:]) if shift else (logits, labels)
        return logits[labels >= 0], labels[labels >= 0]

    def expected_loss(rows: Any) -> Tensor:
        return cross_entropy(*real(rows)) if loss else model(IDS[rows], TOKENS[rows]).loss

    def expected(rows: Any) -> Any:
        logits, labels = real(rows)
        values = {
            "loss": expected_loss(rows).item(),
            "accuracy": (logits.argmax(1) == labels).double().mean().item(),
            "perplexity": cross_entropy(logits, labels).exp().item(),
            "macro_f1": f1_score(labels, logits.argmax(1), average="macro"),
            "tokens": len(labels),
        }
        return pytest.approx(values, rel=1e-5)

    assert_gradient(problem, model, expected_loss)
    assert problem.evaluate(problem.initial()) == expected(slice(None))
    columns = problem.evaluate_clients(problem.initial(), np.arange(2), "test")
    for client in range(2):
        rows = problem.part_rows(np.array([client]), "test")
        assert {name: each[client] for name, each in columns.items()} == expected(rows)


@pytest.mark.parametrize("loss", [None, "cross_entropy"])
def test_a_batch_without_labels_has_no_cross_entropy_gradient(loss: Any) -> None:
    problem = prepared((IDS, torch.full_like(IDS, -100), IDS, TOKENS), Causal(), "sequence", loss=loss)
    assert not problem.gradient(problem.initial(), 0, None, 0).any()


def test_a_module_may_return_only_a_loss() -> None:
    model = Causal(logits=False)
    problem = fedsim.Classification(TOKEN_DATA["lazy"], model, Iid(), "sequence")
    problem.prepare(2, Randomness(0))
    assert problem.target_metric == ("val_loss", "below")
    assert problem.evaluate(problem.initial())["loss"] == pytest.approx(model(IDS, TOKENS).loss.item(), rel=1e-5)
    with pytest.raises(ConfigError, match="returns a loss, but no logits"):
        prepared(TOKEN_DATA["lazy"], model, "sequence", metrics="accuracy")
    with pytest.raises(ConfigError, match="loss=model: Reader returns no loss"):
        prepared((ROWS, ROWS), Reader(), loss="model")


def test_masks_of_classes() -> None:
    # As many classes as pixels in a row, so that the shapes do not tell the axis of the classes.
    masks, model = torch.randint(3, (30, 3, 3)), nn.Conv2d(3, 3, 1)
    masks[::2, 0] = -100
    problem = prepared((IMAGES, masks, IMAGES, masks), model, "sequence")
    assert_gradient(problem, model, lambda rows: cross_entropy(model(IMAGES[rows]), masks[rows]))
    right = (model(IMAGES).argmax(1) == masks)[masks >= 0]
    assert problem.evaluate(problem.initial())["accuracy"] == pytest.approx(right.double().mean().item())


@pytest.mark.parametrize("shape", [(30, 3, 3), (30, 1, 3, 3)])
def test_masks_of_yes_and_no(shape: tuple[int, ...]) -> None:
    masks, model = (IMAGES[:, :1] > 0).float(), nn.Conv2d(3, 1, 1)
    problem = prepared((IMAGES, masks.view(shape)) * 2, model, "multilabel")
    assert_gradient(problem, model, lambda rows: binary_cross_entropy_with_logits(model(IMAGES[rows]), masks[rows]))
    expected = f1_score(masks.flatten(), model(IMAGES).flatten() > 0)
    assert problem.evaluate(problem.initial())["macro_f1"] == pytest.approx(expected)


def test_long_examples_are_evaluated_in_smaller_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.problems.evaluating.evaluation_batches.BATCH_BYTES", 40_000)
    model, sizes = nn.Embedding(20, 20), []
    model.register_forward_hook(lambda _, __, outputs: sizes.append(outputs.nbytes))
    long = [(each * 8, each * 8) for each in TEXTS]
    problem = prepared(([(each, each) for each in TEXTS], long), model, "sequence", metrics="perplexity")
    problem.evaluate(problem.initial())
    assert 5_000 < max(sizes) <= 10_000


class Noisy:
    def __init__(self, scale: float = 1.0) -> None:
        self.scale, self.reads = scale, 0

    def __len__(self) -> int:
        return 30

    def __getitem__(self, at: int) -> tuple[Tensor, int]:
        self.reads += 1
        noise = torch.randn(3, 3, 3) + np.random.rand() + random.random()
        return IMAGES[at] + self.scale * noise, at % 2


def test_random_transformations_are_keyed_by_the_step() -> None:
    problem, batch = prepared(Noisy(), None), torch.arange(3)
    first, again, other = (problem.batch_of(0, batch, seed).inputs for seed in (1, 1, 2))
    assert first.equal(again)
    assert not first.equal(other)
    assert not problem.batch_of(0, None, 1).inputs.equal(problem.batch_of(0, None, 2).inputs)


def test_runs_with_random_transformations_repeat() -> None:
    def weights(global_seed: int) -> dict[str, Tensor]:
        torch.manual_seed(global_seed)
        problem = fedsim.Classification(Noisy(), partition=Iid())
        return fedsim.simulate(FedAvg(), problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2).model

    torch.testing.assert_close(weights(1), weights(2), rtol=0, atol=0)


def test_the_fingerprint_covers_every_example_and_collate() -> None:
    changed = copy.deepcopy(ROWS)
    changed[-1]["ids"][0] += 1
    data = [Dataset.from_examples(each) for each in (ROWS, copy.deepcopy(ROWS), changed)]
    hashes = [load_and_hash(each)[1] for each in (*data, data[0].with_collate(sorting_collate))]
    assert hashes[0] == hashes[1]
    assert len(set(hashes)) == 3


def test_labels_and_a_fingerprint_save_the_pass_over_all_examples() -> None:
    sources = Noisy(), Noisy()
    Dataset.from_examples(sources[0], labels=CLASSES)
    Dataset.from_examples(sources[1], labels=CLASSES, fingerprint="version 1")
    assert sources[0].reads - sources[1].reads == 30


def test_attackers_flip_the_labels_of_lazy_data() -> None:
    problem = prepared(Dataset.from_examples(ROWS, ROWS, collate=sorting_collate), Reader())
    honest = [problem.batch_of(client, None, 0).targets for client in range(2)]
    LabelFlip().poison(problem, np.array([1]))
    assert problem.batch_of(0, None, 0).targets.equal(honest[0])
    assert problem.batch_of(1, None, 0).targets.equal(1 - honest[1])
    with pytest.raises(ConfigError, match="can only replace classes"):
        Backdoor().poison(problem, np.array([1]))


def test_added_metrics_get_all_lazy_test_examples() -> None:
    pairs = list(zip(IMAGES, CLASSES, strict=True))
    problem = prepared(Dataset.from_examples(pairs, pairs), None)
    problem.add_metric("right", lambda predict, _, x, y: (predict(x).argmax(1) == y).double().mean().item())
    metrics = problem.evaluate(problem.initial())
    assert metrics["right"] == pytest.approx(metrics["accuracy"])


def test_natural_clients_from_a_key() -> None:
    rows = [{**row, "writer": "xyz"[at % 3]} for at, row in enumerate(ROWS)]
    problem = fedsim.Classification(Dataset.from_examples(rows, ROWS, clients="writer"), Reader(), Natural())
    problem.prepare(3, Randomness(0))
    assert all(len((problem.rows(client) % 3).unique()) == 1 for client in range(3))


def test_spectral_norm_keeps_its_vectors_as_running_statistics() -> None:
    model = nn.Sequential(nn.Flatten(), nn.utils.parametrizations.spectral_norm(nn.Linear(27, 16)), nn.Linear(16, 2))
    problem = prepared((IMAGES, CLASSES) * 2, model)
    expected = torch.autograd.grad(
        cross_entropy(model(IMAGES[problem.rows(0)]), CLASSES[problem.rows(0)]), model[2].bias
    )
    gradient = problem.layout.split(problem.gradient(problem.initial(), 0, None, 0))
    torch.testing.assert_close(gradient["2.bias"], expected[0])


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"label": "lable"}, "has no key lable"),
        ({"labels": [0, 1] * 5}, "there are 30 examples, but 10 labels"),
        ({"collate": lambda rows: 1 / 0}, "cannot be read .ZeroDivisionError"),
        ({"collate": sorting_collate, "features": "ids"}, "has no effect with collate"),
    ],
)
def test_wrong_lazy_data_get_one_line(options: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        Dataset.from_examples(ROWS, **options)
