"""A forward pass of a text model that leaves out what its loss does not need.

A batch has ``n`` rows of ``t`` positions, of which ``m`` have a label. The vocabulary has ``v`` tokens.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedsim.core.tensors.device_copies import moved
from fedsim.core.user_code.replaced import Replaced
from fedsim.data.preprocessing.labels import IGNORED
from fedsim.problems.pretrained.packed_chats import one_sequence_per_row
from fedsim.problems.text_models.text_batches import text_arguments
from fedsim.problems.torch_modules.calls import Forward, ModuleCall
from fedsim.problems.torch_modules.modules import has_users_hooks
from fedsim.problems.unpadded.architectures import Head, transformer_of
from fedsim.problems.unpadded.layers import packed_layers
from fedsim.problems.unpadded.places import choose_places

COST_OF_PACKING = 0.05
"""The share of a pass that the copies take. A batch with fewer unused places, such as blocks of text, is not packed."""


@dataclass(frozen=True)
class UnpaddedCall:
    """Calls a model of transformers or peft, or any copy of it. Its loss is that of ``plain``, apart from rounding.

    Attributes:
        plain: the call of the padded model.
        head: the kind of the model's head.
        layers: name of the list of layers that compute only real tokens; None if they compute the padding, too.
        is_causal: whether these layers compute each token from those before it alone.
        has_dropout: whether training draws random numbers, so that equal prefixes get different features.
        has_mask: whether the model gets an ``attention_mask``.
        vocabulary: the number of logits of a position if ``head`` is that of a language model, and otherwise 0.
    """

    plain: ModuleCall
    head: Head
    layers: str | None
    is_causal: bool
    has_dropout: bool
    has_mask: bool = False
    vocabulary: int = 0

    def for_loss(self, module: nn.Module, inputs: Any, targets: Tensor) -> Forward:
        """Return a forward pass. A language model has the outputs ``[m, v]``, and the targets ``[m]``."""
        named = text_arguments(inputs)
        if named is None or has_users_hooks(module):  # a hook may be added during a run
            return self.plain(module, inputs, targets)
        named = {name: each.clone() for name, each in named.items() if name not in self.plain.unused}
        named, labels = one_sequence_per_row(module, named, targets)
        wanted = self.plain.targets_of_outputs(labels)
        is_used = self._used_positions(module, named["input_ids"], wanted)
        if not is_used.any():
            return self.plain(module, inputs, targets)

        with self._with_packed_layers(module, named, is_used):
            if self.head is Head.VOCABULARY:
                return self._with_labelled_logits(module, named, labels, is_used)
            returned = self._called(module, named, labels)
        return Forward(returned.logits, wanted, self._loss_in(returned), None)

    def __call__(self, module: nn.Module, inputs: Any, targets: Tensor) -> Forward:
        """Return a forward pass with a row for each example. A language model's row has only its labelled positions."""
        forward = self.for_loss(module, inputs, targets)
        if forward.targets.ndim == targets.ndim:
            return forward
        counts = (self.plain.targets_of_outputs(targets) != IGNORED).sum(1)
        # One more position, without a label: the metrics of sequences are then computed as for the padded model, by
        # flat positions, which is several times as fast.
        is_labelled = torch.arange(int(counts.max()) + 1, device=counts.device) < counts[:, None]
        places = is_labelled.flatten().nonzero().squeeze(1)
        outputs = forward.outputs.new_zeros(is_labelled.numel(), forward.outputs.shape[1])
        outputs.index_copy_(0, places, forward.outputs)
        labels = torch.full_like(is_labelled, IGNORED, dtype=torch.int64).masked_scatter(is_labelled, forward.targets)
        return Forward(outputs.view(*labels.shape, -1), labels, forward.loss, None)

    def _used_positions(self, module: nn.Module, tokens: Tensor, wanted: Tensor) -> Tensor:
        """Return in main memory whether the head reads each position, ``[n, t]``."""
        if self.head in (Head.VOCABULARY, Head.TAGS):
            return wanted.cpu() != IGNORED
        positions = torch.arange(tokens.shape[1]).expand(tokens.shape)
        if self.head is Head.FIRST:
            return positions == 0
        padding: int | None = transformer_of(module).config.pad_token_id
        if padding is None:
            return positions == tokens.shape[1] - 1
        return positions == (positions * (tokens.cpu() != padding)).amax(1, keepdim=True)

    def _with_packed_layers(
        self, module: nn.Module, named: dict[str, Tensor], is_used: Tensor
    ) -> AbstractContextManager[None]:
        if self.layers is None:
            return nullcontext()
        tokens = named["input_ids"]
        is_real = torch.ones_like(is_used)
        if "attention_mask" in named:
            is_real = named["attention_mask"].cpu() != 0
        draws = self.has_dropout and module.training
        shares_prefixes = self.is_causal and not draws and "token_type_ids" not in named
        places = choose_places(tokens.cpu(), is_real, is_used, self.is_causal, shares_prefixes, tokens.device)
        if len(places.used) > (1 - COST_OF_PACKING) * tokens.numel():
            return nullcontext()
        return packed_layers(list(module.get_submodule(self.layers).children()), places)

    def _with_labelled_logits(
        self, module: nn.Module, named: dict[str, Any], labels: Tensor, is_used: Tensor
    ) -> Forward:
        """Call a language model whose output layer gets the used positions as one row.

        The model gets the labels of this row. So its own code still scales the logits, and computes the loss.
        """
        model = transformer_of(module)
        places = moved(is_used.flatten().nonzero().squeeze(1), labels.device)
        wanted = self.plain.targets_of_outputs(labels).flatten().index_select(0, places)
        row_labels = wanted
        if self.plain.shift:  # the model drops the first label, and the last output
            row_labels = functional.pad(wanted, (1, 0), value=IGNORED)
            places = functional.pad(places, (0, 1))
        if model.config.is_encoder_decoder:
            named = named | {"decoder_input_ids": model.prepare_decoder_input_ids_from_labels(labels=labels.clone())}
        layer = model.get_output_embeddings()
        with Replaced({layer: partial(_at_places, layer.forward, places, is_used.shape)}):
            returned = self._called(module, named, row_labels.unsqueeze(0))
        return Forward(returned.logits.squeeze(0)[: len(wanted)], wanted, self._loss_in(returned), None)

    def _called(self, module: nn.Module, named: dict[str, Any], labels: Tensor) -> Any:
        if self.plain.own_loss:
            named = named | {"labels": labels.float() if labels.dtype is torch.bool else labels.clone()}
        if self.is_causal:
            named = named | {"use_cache": False}  # it would copy the keys and values of all layers
        return module(**named)

    def _loss_in(self, returned: Any) -> Tensor | None:
        if not self.plain.own_loss:
            return None
        loss: Tensor = returned.loss.mean()
        return loss


def _at_places(forward: Callable[[Tensor], Tensor], places: Tensor, shape: torch.Size, features: Tensor) -> Tensor:
    if features.shape[:-1] != shape:  # as with the further tokens of prompt tuning
        raise ValueError("the output layer does not get one position for each label")
    return forward(features.flatten(0, 1).index_select(0, places).unsqueeze(0))
