"""The tables of :meth:`fedsim.Run.predict` for each kind of targets."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import torch
from torch import Tensor

from fedsim.core.errors import ConfigError
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.problems.scoring.label_fit import unscaled
from fedsim.problems.scoring.model_interface import ModelInterface
from fedsim.problems.scoring.predictors import OutputForm, single_logits
from fedsim.problems.scoring.survival import risks, survival_curves


def number_table(outputs: Tensor, encoding: Encoding) -> pd.DataFrame:
    """Return the predicted numbers in the unit of the data."""
    outputs = _rows(outputs)
    if encoding.target_moments is not None:
        if len(encoding.target_moments) != outputs.shape[1]:
            raise _unusable(outputs)
        outputs = unscaled(outputs, encoding.target_moments)
    return pd.DataFrame(outputs.numpy(), columns=[f"prediction{each}" for each in _endings(outputs, encoding)])


def label_table(outputs: Tensor, encoding: Encoding, interface: ModelInterface) -> pd.DataFrame:
    """Return for each label whether it is predicted, and its probability."""
    logits = single_logits(_rows(outputs), OutputForm(interface.single_output))
    parts = {"prediction": (logits > 0).long(), "probability": _probability(logits, interface)}
    endings = _endings(logits, encoding)
    return pd.DataFrame(
        {f"{kind}{each}": values[:, at].numpy() for kind, values in parts.items() for at, each in enumerate(endings)}
    )


def survival_table(outputs: Tensor, encoding: Encoding) -> pd.DataFrame:
    """Return the risk, and for the discrete hazard the probability of no event up to the end of each interval."""
    outputs, ends = _rows(outputs), encoding.intervals or ()
    if ends and len(ends) != outputs.shape[1]:
        raise _unusable(outputs)
    names = [f"{each:g}" for each in ends]
    names = names if len(set(names)) == len(ends) else list(map(repr, ends))
    curves = {f"survival_{name}": each for name, each in zip(names, survival_curves(outputs).T.numpy(), strict=False)}
    return pd.DataFrame({"risk": risks(outputs).numpy(), **curves})


def _rows(outputs: Tensor) -> Tensor:
    if sum(size != 1 for size in outputs.shape[1:]) > 1:
        raise _unusable(outputs)
    return outputs.reshape(len(outputs), -1).double()


def _endings(outputs: Tensor, encoding: Encoding) -> list[str]:
    """Return the end of the name of each output's column."""
    count = outputs.shape[1]
    names = encoding.label_names if len(encoding.label_names or ()) == count else None
    return [f"_{name}" for name in names or range(count)] if count > 1 else [""]


def _probability(logits: Tensor, interface: ModelInterface) -> Tensor:
    """Return the probability of "yes". A number near 0 or 1 is its own estimate of it."""
    return (logits + 0.5).clamp(0, 1) if interface.single_output == "number" else logits.sigmoid()


def class_table(outputs: Tensor, encoding: Encoding, interface: ModelInterface) -> pd.DataFrame:
    """Return the most likely class, and the probability of each."""
    outputs = _rows(outputs)
    names: list[Any] = list(encoding.known_labels or ())
    if interface.is_parity and len(names) > 2:
        names = ["even", "odd"]
    if len(names) == 1:  # a model has two outputs, even if only one class occurred
        names.append("other" if names != ["other"] else "none")
    if outputs.shape[1] == 1:
        logits = single_logits(outputs[:, 0], OutputForm(interface.single_output, len(names)))
        if logits.ndim > 1:  # the nearest class, for which there is no probability
            return pd.DataFrame({"prediction": pd.Series(names).take(logits.argmax(1).tolist()).to_numpy()})
        yes = _probability(logits, interface)
        chosen, probabilities = (logits > 0).long(), torch.stack([1 - yes, yes], 1)
    else:
        chosen, probabilities = outputs.argmax(1), _probabilities(outputs, interface)
    if probabilities.shape[1] < len(names):
        raise _unusable(outputs)
    names += [f"output {at}" for at in range(len(names), probabilities.shape[1])]
    table = pd.DataFrame(probabilities.numpy(), columns=[f"probability_{name}" for name in names])
    labels = pd.Series(names).take(chosen.tolist()).to_numpy()
    if probabilities.isnan().any():  # a model that has diverged predicts nothing
        labels = np.where(probabilities.isnan().any(1).numpy(), np.array(None), labels)
    table.insert(0, "prediction", labels)
    return table


def _probabilities(outputs: Tensor, interface: ModelInterface) -> Tensor:
    """Return the softmax along the last axis, unless the module has computed it for a loss of the user."""
    is_done = interface.has_user_loss and outputs.min() >= 0 and (outputs.sum(-1) - 1).abs().max() < 1e-2
    return outputs if is_done else outputs.softmax(-1)


def position_table(outputs: Tensor, encoding: Encoding, interface: ModelInterface, mask: Any) -> pd.DataFrame:
    """Return the most likely class at each position, and its probability, as a list for each example."""
    outputs = outputs.movedim(1, -1) if interface.classes_first else outputs
    if outputs.ndim < 3:
        raise _unusable(outputs)
    probabilities, classes = _probabilities(outputs.float(), interface).max(-1)
    names = encoding.label_names or ()
    labels = np.array(names)[classes.numpy()] if len(names) >= outputs.shape[-1] else classes.numpy()
    is_real = np.asarray(mask) != 0 if np.shape(mask) == labels.shape else [slice(None)] * len(labels)
    columns = {"prediction": labels, "probability": probabilities.numpy()}
    return pd.DataFrame(
        {name: [row[real].tolist() for row, real in zip(rows, is_real, strict=True)] for name, rows in columns.items()}
    )


def _unusable(outputs: Tensor) -> ConfigError:
    return ConfigError(
        f"model: its outputs of shape {list(outputs.shape[1:])} are no classes or numbers for a table; load run.model "
        "into the module, and call it yourself"
    )
