"""Says how a problem scales its inputs and which examples it holds out, for the start of a run and for reports."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from fedsim.core.user_code.introspection import is_fedsim
from fedsim.data.dataset import Dataset
from fedsim.data.files import Leaf, NpzFile
from fedsim.data.image_source import ImageSource
from fedsim.data.preprocessing.encoding import SCALED_ROWS, Encoding
from fedsim.data.summary import listed
from fedsim.problems.examples.held_out import client_shares
from fedsim.problems.models import Architectures, Logistic, Mlp

_SCALED = {"images": "each channel", "bytes": "each channel", "features": "each feature", "all": "all values"}

_PURPOSES = {
    "validation": "for validation",
    "server_examples": "for the server",
    "client_validation": "for validation at the clients",
    "client_test": "for tests at the clients",
}


class _HeldOut(NamedTuple):
    """Training examples on which no client trains."""

    size: int
    setting: str
    """The setting of the problem that gives their share."""
    share: float


HELD_OUT = "Some examples are held out from the clients' training data: "


class DataUse(NamedTuple):
    """What a prepared problem does to its data."""

    lines: tuple[str, ...] = ()
    is_notable: bool = False
    """Whether it holds or leaves examples out, has decided whether to scale arrays, or has changed tensors."""
    entry: Mapping[str, Any] | None = None
    """The entry ``data_use`` of a manifest."""
    held_out: tuple[str, ...] = ()
    """The line about the examples that are held out, if there are any."""


def opening_lines(problem: Any) -> tuple[str, ...]:
    """Return what a run prints about its data. Of built-in data, this is only what is held out."""
    use = getattr(problem, "_data_use", None)
    return getattr(problem, "data_summary", ()) or (use.held_out if isinstance(use, DataUse) else ())


def data_use(problem: Any, data: Dataset) -> DataUse:
    """Describe a prepared supervised problem, given its data as they were read."""
    encoding = problem.encoding  # a pretrained model may have replaced the scaling
    if encoding is None or "_split" not in vars(problem):  # a subclass has prepared its examples itself
        return DataUse()
    is_scaled = encoding.scaling != "none" and (encoding.scaling != "bytes" or problem.train_x.is_floating_point())
    is_fitted = _has_fitted_scaling(problem, encoding, data)
    if is_scaled:
        is_default = is_fitted and (encoding.scaling in ("images", "bytes") or SCALED_ROWS in encoding.inputs)
    else:
        is_default = not data.scaling_is_chosen
    held_out = _held_out(problem)
    parts = [f"{each.size:,} {_PURPOSES[key]} (problem.{each.setting}={each.share})" for key, each in held_out.items()]
    remedy = _how_not_to_scale(problem.data, data.is_lazy)
    surprises = [*_changed_axes(problem, data), *problem._doubts_about_forms]
    lines = [
        f"inputs: {_scaling(encoding, is_fitted, remedy) if is_scaled else 'not scaled'}",
        *_lines_about_targets(encoding),
        *surprises,
        f"training examples held out: {', '.join(parts) or 'none'}",
        *_lines_about_tests(problem, data, held_out),
    ]
    entry = {
        "shape": list(encoding.shape),
        "scaled": is_scaled,
        "scaling_is_default": is_default,
        "held_out": {key: each.share for key, each in held_out.items()},
    }
    has_decided = is_default and (is_scaled or len(encoding.shape) == 3)  # the shape of images
    is_notable = has_decided or bool(held_out) or data.test_is_split_off or bool(data.notes or surprises)
    sentence = f"{HELD_OUT}{', '.join(parts)}."
    return DataUse(tuple(f"  {each}" for each in lines), is_notable, entry, (sentence,) if held_out else ())


def _has_fitted_scaling(problem: Any, encoding: Encoding, data: Dataset) -> bool:
    is_own = problem.given_encoding is None and encoding.moments == data.encoding.moments
    return is_own and ("scaling" in data.pooled_statistics or encoding.scaling == "bytes")


def has_own_model(problem: Any) -> bool:
    """Return whether a supervised problem has a model that is not one of fedsim."""
    models = problem.model.models if isinstance(problem.model, Architectures) else [problem.model]
    return not all(is_fedsim(type(each).__module__) for each in models)


def has_model_of_rows(problem: Any) -> bool:
    """Return whether a supervised problem gives the user's data to fedsim's ``Mlp`` or ``Logistic`` only."""
    models = problem.model.models if isinstance(problem.model, Architectures) else [problem.model]
    return _has_users_arrays(problem) and all(type(each) in (Mlp, Logistic) for each in models)


def conversions(problem: Any, data: Dataset) -> list[str]:
    """Say how the user's arrays were changed because they were taken for images, and how to avoid that."""
    lines = _changed_axes(problem, data)
    if _has_users_arrays(problem) and has_own_model(problem) and data.moments and not data.is_lazy:
        lines.append('inputs: standardised as images; scaling="none" leaves them unchanged')
    if data.encoding.scaling == "features" and not data.scaling_is_chosen:
        lines.append(f"inputs: each feature standardised; {_how_not_to_scale(problem.data, data.is_lazy)}")
    return lines


def _has_users_arrays(problem: Any) -> bool:
    return isinstance(problem.data, (Dataset, NpzFile, Leaf)) or not is_fedsim(type(problem.data).__module__)


def _changed_axes(problem: Any, data: Dataset) -> list[str]:
    if data.as_given is None or not (_has_users_arrays(problem) and has_own_model(problem)):
        return []
    change = data.as_given.changed_axis(problem.encoding.shape)
    return [f"inputs: {change}"] if change else []


def _lines_about_targets(encoding: Encoding) -> list[str]:
    if encoding.target_moments:
        return ["targets: standardised for the loss; metrics and predictions keep their unit"]
    if encoding.targets == "numbers" and encoding.inputs["kind"] == "table":
        return ["targets: not scaled; large numbers need problem.scale_targets=true"]
    return []


def _lines_about_tests(problem: Any, data: Dataset, held_out: Mapping[str, _HeldOut]) -> list[str]:
    lines = []
    if data.test_is_split_off:
        lines.append("test examples: a fifth of the data, because no test set was given")
    if problem._given_tests is not None:
        untested = np.flatnonzero(problem._given_tests.sizes == 0).tolist()
        line = "clients are tested on their own test examples"
        if untested:
            line += f"; {listed(untested)} without any"
        lines.append(line)
    elif "client_test" in held_out and problem.sites is not None and problem.sites.clients_of_test() is not None:
        lines.append("with problem.client_test=0, clients would be tested on their own test examples")
    return lines


def _held_out(problem: Any) -> dict[str, _HeldOut]:
    """Return the examples for each key of ``_PURPOSES`` that has any."""
    held, shares = problem._split.held_out, client_shares(problem)
    of_clients = "client_validation" if problem.client_validation else "validation"
    parts = {
        "validation": _HeldOut(len(problem.val_rows), "validation", problem.validation),
        "client_validation": _HeldOut(int(held["validation"].sum()), of_clients, shares["validation"]),
        "client_test": _HeldOut(int(held["test"].sum()), "client_test", shares["test"]),
    }
    if problem._server_rows is not None and isinstance(problem._server_source, float):
        parts["server_examples"] = _HeldOut(len(problem._server_rows), "server_examples", problem._server_source)
    return {key: each for key, each in parts.items() if each.size}


def _how_not_to_scale(source: Any, is_lazy: bool) -> str:
    if hasattr(source, "scaling") and not is_lazy:
        return "data.scaling=none leaves them unchanged"
    if isinstance(source, ImageSource) or is_lazy:
        return "data.mean=0 data.std=1 leaves them in 0 to 1"
    return "scaling=none leaves them unchanged"  # an argument of the methods of Dataset


def _scaling(encoding: Encoding, is_fitted: bool, remedy: str) -> str:
    text = f"{_SCALED[encoding.scaling]} standardised by "
    examples = "test" if encoding.fitted_on_test else "training"
    text += f"the {examples} examples' mean and deviation" if is_fitted else "the given mean and deviation"
    if encoding.scaling != "features":
        means, deviations = (
            listed((f"{each:.3g}" for each in part), 4) for part in np.transpose(encoding.moments or ())
        )
        text += f" ({means}; {deviations})"
    if is_fitted:
        text += f"; {remedy}"
    return text
