"""Converts texts and images to the inputs of a pretrained model of Hugging Face."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn
from torch.nn.functional import interpolate, pad

from fedsim.data.batching.batches import tensors_in
from fedsim.data.batching.examples import Examples
from fedsim.data.dataset import Dataset
from fedsim.data.preprocessing.labels import IGNORED


def input_kind(data: Dataset) -> str:
    """Return ``texts``, ``tokens`` or ``images``; empty for other inputs."""
    if data.fitted is not None and "task" in data.fitted.inputs:
        return "texts"
    if isinstance(data.train_x, Examples):
        inputs, _ = data.train_x.first_batch()
        values = [*inputs.args, *inputs.kwargs.values()]
        if 1 <= len(values) <= 2 and all(isinstance(each, list) and isinstance(each[0], str) for each in values):
            return "texts"
        first = next(tensors_in(inputs), None)
    elif "categories" in data.pooled_statistics:  # the whole numbers of such a table are no tokens
        return ""
    else:
        first = data.train_x
    if first is not None and first.ndim == 4:
        return "images"
    return "tokens" if first is not None and first.ndim == 2 and not first.is_floating_point() else ""


@dataclass(frozen=True)
class Tokenize:
    """Collates texts, or pairs of texts, to tokens that are padded to the longest text of the batch.

    Attributes:
        examples: the examples whose own ``collate`` finds the texts and labels.
        tokenizer: a tokenizer of transformers.
        length: number of tokens after which a text is cut off.
    """

    examples: Examples
    tokenizer: Any
    length: int

    def __call__(self, items: list[Any]) -> dict[str, Any]:
        """Return the arguments of the model. For a language model, the labels are the tokens, without the padding."""
        inputs, labels = self.examples.joined(items)
        texts = [*inputs.args, *inputs.kwargs.values()]
        is_causal = self.examples.targets == "sequence"
        if is_causal:  # the model learns where a text ends
            texts = [["\n".join(parts) + (self.tokenizer.eos_token or "") for parts in zip(*texts, strict=True)]]
        batch = dict(self.tokenizer(*texts, padding=True, truncation=True, max_length=self.length, return_tensors="pt"))
        if is_causal:
            batch.pop("token_type_ids", None)
            labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, IGNORED)
        return batch if labels is None else batch | {"labels": labels}

    def lengths(self, items: list[Any]) -> list[int]:
        """Return the number of tokens of each example, roughly."""
        inputs, _ = self.examples.joined(items)
        texts = [" ".join(parts) for parts in zip(*inputs.args, *inputs.kwargs.values(), strict=True)]
        return [len(each) for each in self.tokenizer(texts, truncation=True, max_length=self.length)["input_ids"]]


@dataclass(frozen=True)
class PadToMultiple:
    """Pads the batches of ``tokenize`` on the right to a multiple of ``step`` tokens, but not beyond its ``length``."""

    tokenize: Tokenize
    step: int

    def __call__(self, items: list[Any]) -> dict[str, Any]:
        """Return the arguments of the model. Without a mask they stay as they are: it would read the padding."""
        batch = self.tokenize(items)
        if "attention_mask" not in batch:
            return batch
        fills = {"input_ids": self.tokenize.tokenizer.pad_token_id, "attention_mask": 0, "token_type_ids": 0}
        if self.tokenize.examples.targets == "sequence":
            fills["labels"] = IGNORED
        return batch | {name: self._padded(batch[name], fill) for name, fill in fills.items() if name in batch}

    def _padded(self, rows: Tensor, fill: int) -> Tensor:
        room = max(self.tokenize.length - rows.shape[1], 0)
        return pad(rows, (0, min(-rows.shape[1] % self.step, room)), value=fill)


@dataclass(frozen=True)
class FitImages:
    """A hook before a forward pass that gives images the model's channels and size, one batch at a time.

    Attributes:
        channels: number of channels of the model; grey images are repeated.
        size: height and width; None keeps the size of the images.
    """

    channels: int
    size: tuple[int, ...] | None

    def __call__(self, _: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        """Return the arguments of the forward pass with the changed images."""
        images: Tensor = args[0] if args else kwargs["pixel_values"]
        if self.size is not None and tuple(images.shape[2:]) != self.size:
            images = interpolate(images, self.size, mode="bilinear", antialias=True)
        if images.shape[1] == 1:
            images = images.expand(-1, self.channels, -1, -1)
        return args[1:], kwargs | {"pixel_values": images}
