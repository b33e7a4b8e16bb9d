"""Tiny random models of many architectures, batches for them, and a count of what their linear layers compute."""

from __future__ import annotations

from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Iid

VOCABULARY, PADDING, WIDTH = 99, 1, 32

_SIZES = {
    "vocab_size": VOCABULARY, "hidden_size": WIDTH, "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "intermediate_size": 48, "pad_token_id": PADDING, "bos_token_id": 2, "eos_token_id": 3,
    "initializer_range": 0.2,
}  # fmt: skip
_SPECIAL = {
    "distilbert": {"hidden_dim": 48},
    "electra": {"embedding_size": 16},
    "mistral": {"sliding_window": 5},
    "qwen2": {"use_sliding_window": True, "sliding_window": 5, "max_window_layers": 1},
    "qwen3": {"head_dim": 8},
    "gemma2": {"head_dim": 8, "final_logit_softcapping": 2.0, "attn_implementation": "eager"},
    "mixtral": {"output_router_logits": True, "router_aux_loss_coef": 0.5},
    "lfm2": {"layer_types": ["conv", "full_attention"]},
    "t5": {"d_kv": 8, "d_ff": 48, "num_decoder_layers": 2, "decoder_start_token_id": PADDING},
    "bart": {"decoder_layers": 2, "decoder_attention_heads": 4, "encoder_ffn_dim": 48, "decoder_ffn_dim": 48},
}


def model_for(kind: str, task: str, dropout: bool = False, **settings: Any) -> Any:
    """Return a model in training mode. ``task`` is the end of the name of a class ``AutoModelFor...``."""
    import transformers as hf

    config = hf.AutoConfig.for_model(kind, **_SIZES | _SPECIAL.get(kind, {}) | settings)
    if not dropout:
        for name, value in config.to_dict().items():
            if isinstance(value, float) and ("dropout" in name or "pdrop" in name):
                setattr(config, name, 0.0)
        config.classifier_dropout = 0.0
    torch.manual_seed(0)
    return getattr(hf, f"AutoModelFor{task}").from_config(config).train()


def examples_for(task: str, lengths: tuple[int, ...] = (12, 7, 9, 15, 8)) -> list[dict[str, Any]]:
    """Return texts that begin with the same three tokens. The first two share a fourth one, and five have no label."""
    generator, examples = torch.Generator().manual_seed(0), []
    for at, length in enumerate(lengths):
        tokens = [
            2,
            10,
            11,
            12 + at // 2,
            *torch.randint(4, VOCABULARY, (length - 5,), generator=generator).tolist(),
            3,
        ]
        labels: Any = [-100] * 5 + tokens[5:]
        if task == "SequenceClassification":
            labels = at % 2
        elif task == "TokenClassification":
            labels = [-100] + [each % 2 for each in tokens[1:]]
        elif task == "Seq2SeqLM":
            labels = tokens[:4:-1]
        elif task == "MaskedLM":
            tokens = tokens[:5] + [0] * (length - 5)
        examples.append({"input_ids": tokens, "labels": labels})
    return examples


class Collate:
    """Pads examples on one side, as the collators of transformers do."""

    def __init__(self, side: str = "right", length: int = 0) -> None:
        self.side, self.length = side, length

    def __call__(self, examples: list[dict[str, Any]]) -> dict[str, torch.Tensor]:
        tokens, labels = ([each[name] for each in examples] for name in ("input_ids", "labels"))
        batch = {"input_ids": self._padded(tokens, PADDING)}
        batch["attention_mask"] = self._padded([[1] * len(each) for each in tokens], 0)
        if isinstance(labels[0], list):
            return batch | {"labels": self._padded(labels, -100)}
        return batch | {"labels": torch.tensor(labels)}

    def _padded(self, rows: list[list[int]], value: int) -> torch.Tensor:
        paddings = [[value] * (max(self.length, *map(len, rows)) - len(each)) for each in rows]
        pairs = zip(rows, paddings, strict=True) if self.side == "right" else zip(paddings, rows, strict=True)
        return torch.tensor([first + second for first, second in pairs])


def problem_for(model: Any, examples: list[Any], collate: Any = None, **settings: Any) -> fedsim.Classification:
    targets = "sequence" if isinstance(examples[0]["labels"], list) else "classes"
    data = fedsim.Dataset.from_examples(examples, examples, collate=collate or Collate(), targets=targets)
    return fedsim.Classification(data, model, Iid(), targets=targets, validation=0, **settings)


def prepared(model: Any, examples: list[Any], collate: Any = None, **settings: Any) -> fedsim.Classification:
    """Return a problem whose one client has all examples."""
    problem = problem_for(model, examples, collate, **settings)
    problem.prepare(1, Randomness(0))
    return problem


class Products(TorchDispatchMode):
    """Records the matrix products of this thread, as ``(rows, inputs, outputs)``."""

    def __init__(self) -> None:
        super().__init__()
        self.shapes: list[tuple[int, int, int]] = []

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result, name = operator(*args, **(kwargs or {})), operator.__name__.partition(".")[0]
        if name in ("mm", "addmm", "_linear_pointwise") and not result.is_meta:
            self.shapes.append((len(result), args[name == "addmm"].shape[-1], result.shape[1]))
        return result

    def rows(self, outputs: int) -> list[int]:
        """Return the rows of the products from the width of the model to so many outputs."""
        return [rows for rows, *rest in self.shapes if rest == [WIDTH, outputs]]

    @property
    def multiplications(self) -> int:
        return sum(rows * inputs * outputs for rows, inputs, outputs in self.shapes)
