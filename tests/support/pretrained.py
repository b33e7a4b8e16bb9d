"""Tiny models of Hugging Face that need no network, and a plain loop to compare runs with.

transformers is imported in the functions, because this takes seconds, and pytest imports all test files.
"""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch

import fedsim
from fedsim.data.partitions import Natural
from fedsim.strategies.fedavg import FedAvg

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[END]", "good", "bad", "a", "the", "film", "plot", "cast", "is", "very"]


def tokenizer(kind: str) -> Any:
    from tokenizers import Tokenizer, models, pre_tokenizers, processors
    from transformers import PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({word: at for at, word in enumerate(WORDS)}, unk_token="[UNK]"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    if kind == "gpt2":  # which has no token for padding
        return PreTrainedTokenizerFast(tokenizer_object=words, eos_token="[END]")
    words.post_processor = processors.TemplateProcessing("[CLS] $A", "[CLS] $A $B", [("[CLS]", 2)])
    return PreTrainedTokenizerFast(tokenizer_object=words, pad_token="[PAD]")


def tiny_model(kind: str) -> Any:
    """A model for texts in two classes, a language model, or a model for images in two classes; as if it was loaded."""
    import transformers as hf

    torch.manual_seed(0)
    if kind == "bert":
        sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 12}
        config = hf.BertConfig(vocab_size=len(WORDS), max_position_embeddings=16, initializer_range=0.3, **sizes)
        model = hf.BertForSequenceClassification(config)
        model.bert.pooler.dense.weight.data /= 4  # as small as that of MiniLM
        return model.eval()
    if kind == "gpt2":
        sizes = {"n_embd": 8, "n_layer": 1, "n_head": 2, "n_positions": 16, "bos_token_id": 3, "eos_token_id": 3}
        return hf.GPT2LMHeadModel(hf.GPT2Config(vocab_size=len(WORDS), initializer_range=0.3, **sizes)).eval()
    config = hf.ResNetConfig(embedding_size=4, hidden_sizes=[8], depths=[1], layer_type="basic")
    return hf.ResNetForImageClassification(config).eval()


def save_inputs(folder: Path) -> Path:
    """Write the folders ``bert`` (without a head), ``gpt2`` and ``resnet``, ``reviews.csv`` and ``images.npz``."""
    for kind in ("bert", "gpt2", "resnet"):
        (tiny_model(kind).bert if kind == "bert" else tiny_model(kind)).save_pretrained(folder / kind)
        if kind != "resnet":
            tokenizer(kind).save_pretrained(folder / kind)
    reviews().to_csv(folder / "reviews.csv", index=False)
    images = np.random.default_rng(0).integers(0, 256, (45, 12, 12), dtype=np.uint8)
    np.savez(folder / "images.npz", x_train=images, y_train=np.arange(45) % 3, x_test=images, y_test=np.arange(45) % 3)
    return folder


def reviews(count: int = 60) -> pd.DataFrame:
    """Texts of different lengths about three films, whose last word tells their label."""
    rng = np.random.default_rng(0)
    texts = [" ".join([*rng.choice(WORDS[6:], rng.integers(1, 5)), WORDS[4 + at % 2]]) for at in range(count)]
    labels, films = [("fresh", "rotten")[at % 2] for at in range(count)], [f"film {at % 3}" for at in range(count)]
    return pd.DataFrame({"text": texts, "label": labels, "film": films})


def without_dropout(model: Any) -> Any:
    for part in model.modules():
        if isinstance(part, torch.nn.Dropout):
            part.p = 0.0
    return model


def with_adapters(model: Any, kind: str, **more: Any) -> Any:
    import peft

    task = "CAUSAL_LM" if kind == "gpt2" else "SEQ_CLS"
    return peft.get_peft_model(model, peft.LoraConfig(r=2, task_type=task, fan_in_fan_out=kind == "gpt2", **more))


class TwoClients:
    """Eight examples of two clients, for a run and for a plain loop with the same full batches."""

    def __init__(self, kind: str, words: Any = None, size: int = 12) -> None:
        self.kind, self.words = kind, None if kind == "resnet" else words or tokenizer(kind)
        if self.words is not None and self.words.pad_token is None:
            self.words.pad_token = self.words.eos_token
        images = torch.randn(8, 3, size, size, generator=torch.Generator().manual_seed(0))
        self.examples = [(x, at % 2) for at, x in enumerate(images if kind == "resnet" else reviews(8).text)]

    def collate(self, examples: list[Any]) -> dict[str, Any]:
        inputs, labels = [x for x, _ in examples], torch.tensor([y for _, y in examples])
        if self.words is None:
            return {"pixel_values": torch.stack(inputs), "labels": labels}
        batch = dict(self.words(inputs, padding=True, return_tensors="pt"))
        if self.kind == "gpt2":
            labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
        return batch | {"labels": labels}

    def run(self, model: Any, strategy: Any = None, rounds: int = 2, lr: float = 0.1, **more: Any) -> fedsim.Run:
        targets = "sequence" if self.kind == "gpt2" else "classes"
        data = fedsim.Dataset.from_examples(
            self.examples, self.examples[:4], collate=self.collate, clients=[0] * 4 + [1] * 4, targets=targets
        )
        problem = fedsim.Classification(data, model, Natural(), targets=targets, validation=0)
        strategy = (strategy or FedAvg)(fedsim.LocalSGD(lr=lr, batch_size=None, steps=2))
        return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=rounds), clients=2, cohort=2, **more)

    def train(self, model: Any, client: int, lr: float = 0.1) -> dict[str, torch.Tensor]:
        """The state of a copy of the model after two steps of a client."""
        local = copy.deepcopy(model).train()
        optimizer = torch.optim.SGD([each for each in local.parameters() if each.requires_grad], lr)
        for _ in range(2):
            optimizer.zero_grad()
            local(**self.collate(self.examples[4 * client : 4 * client + 4])).loss.backward()
            optimizer.step()
        return local.state_dict()

    def loop(self, model: Any, rounds: int = 2, lr: float = 0.1) -> Any:
        """A copy of the model after FedAvg."""
        model = copy.deepcopy(model)
        for _ in range(rounds):
            one, other = (self.train(model, client, lr) for client in (0, 1))
            means = {name: (each + other[name]) / 2 for name, each in one.items() if each.is_floating_point()}
            model.load_state_dict(means, strict=False)
        return model


def largest_difference(run: fedsim.Run, model: Any) -> float:
    state = model.state_dict()
    return max(float((each - state[name]).abs().max()) for name, each in run.model.items() if each.is_floating_point())
