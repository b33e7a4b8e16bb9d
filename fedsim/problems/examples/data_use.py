"""Says how a problem scales its inputs and which examples it holds out, for the start of a run and for reports."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np

from fedsim.data.dataset import Dataset
from fedsim.data.image_source import ImageSource
from fedsim.data.preprocessing.encoding import SCALED_ROWS, Encoding
from fedsim.data.sites import Sites
from fedsim.data.summary import listed
from fedsim.problems.examples.client_examples import UNSET, ClientExamples
from fedsim.problems.examples.held_out import HoldOutSettings, client_shares
from fedsim.problems.given.options import PreparationOptions
from fedsim.problems.given.origins import are_users_arrays, is_users_model
from fedsim.problems.labelled import DataUse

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


class DataSettings(HoldOutSettings, Protocol):
    """The attributes of a supervised problem that say how its data were read."""

    model: Any

    @property
    def encoding(self) -> Encoding | None:
        """How raw examples became inputs. A pretrained model may have replaced the scaling of the data."""

    @property
    def given_encoding(self) -> Encoding | None:
        """The encoding of another run that the data have got; None if one was fitted."""

    @property
    def sites(self) -> Sites | None:
        """The natural client of each example; None if the data name none."""


def data_use(
    settings: DataSettings, options: PreparationOptions, examples: ClientExamples, data: Dataset, doubts: Sequence[str]
) -> DataUse:
    """Describe a prepared supervised problem, given its data as they were read, and doubts about its functions."""
    encoding = settings.encoding
    if encoding is None or examples.split is UNSET:  # a subclass has prepared its examples itself
        return DataUse()

    is_scaled = encoding.scaling != "none" and (encoding.scaling != "bytes" or examples.train_x.is_floating_point())
    if is_scaled:
        is_fitted = _has_fitted_scaling(settings, encoding, data)
        is_default = is_fitted and (encoding.scaling in ("images", "bytes") or SCALED_ROWS in encoding.inputs)
        scaling = _scaling(encoding, is_fitted, _how_not_to_scale(settings.data, data.is_lazy))
    else:
        is_default, scaling = not data.scaling_is_chosen, "not scaled"

    held_out = _held_out(settings, options, examples)
    parts = [f"{each.size:,} {_PURPOSES[key]} (problem.{each.setting}={each.share})" for key, each in held_out.items()]
    surprises = [*_changed_axes(settings, data), *doubts]
    lines = [
        f"inputs: {scaling}",
        *_lines_about_targets(encoding),
        *surprises,
        f"training examples held out: {', '.join(parts) or 'none'}",
        *_lines_about_tests(examples, settings.sites, data, held_out),
    ]
    entry = {
        "shape": list(encoding.shape),
        "scaled": is_scaled,
        "scaling_is_default": is_default,
        "held_out": {key: each.share for key, each in held_out.items()},
    }
    has_decided = is_default and (is_scaled or len(encoding.shape) == 3)  # the shape of images
    is_notable = has_decided or bool(held_out) or data.test_is_split_off or bool(data.notes or surprises)
    use = DataUse(tuple(f"  {each}" for each in lines), is_notable, entry)
    if not held_out:
        return use
    return use._replace(held_out=(f"{HELD_OUT}{', '.join(parts)}.",))


def _has_fitted_scaling(settings: DataSettings, encoding: Encoding, data: Dataset) -> bool:
    is_own = settings.given_encoding is None and encoding.moments == data.encoding.moments
    return is_own and ("scaling" in data.pooled_statistics or encoding.scaling == "bytes")


def conversions(settings: DataSettings, data: Dataset) -> list[str]:
    """Say how the user's arrays were changed because they were taken for images, and how to avoid that."""
    lines = _changed_axes(settings, data)
    if _has_users_arrays_and_model(settings) and data.moments and not data.is_lazy:
        lines.append('inputs: standardised as images; scaling="none" leaves them unchanged')
    if data.encoding.scaling == "features" and not data.scaling_is_chosen:
        lines.append(f"inputs: each feature standardised; {_how_not_to_scale(settings.data, data.is_lazy)}")
    return lines


def _has_users_arrays_and_model(settings: DataSettings) -> bool:
    return are_users_arrays(settings.data) and is_users_model(settings.model)


def _changed_axes(settings: DataSettings, data: Dataset) -> list[str]:
    if data.as_given is None or not _has_users_arrays_and_model(settings):
        return []
    assert settings.encoding is not None
    change = data.as_given.changed_axis(settings.encoding.shape)
    if not change:
        return []
    return [f"inputs: {change}"]


def _lines_about_targets(encoding: Encoding) -> list[str]:
    if encoding.target_moments:
        return ["targets: standardised for the loss; metrics and predictions keep their unit"]
    if encoding.targets == "numbers" and encoding.inputs["kind"] == "table":
        return ["targets: not scaled; large numbers need problem.scale_targets=true"]
    return []


def _lines_about_tests(
    examples: ClientExamples, sites: Sites | None, data: Dataset, held_out: Mapping[str, _HeldOut]
) -> list[str]:
    lines = []
    if data.test_is_split_off:
        lines.append("test examples: a fifth of the data, because no test set was given")
    if examples.given_tests is not None:
        untested = np.flatnonzero(examples.given_tests.sizes == 0).tolist()
        line = "clients are tested on their own test examples"
        if untested:
            line += f"; {listed(untested)} without any"
        lines.append(line)
    elif "client_test" in held_out and sites is not None and sites.clients_of_test() is not None:
        lines.append("with problem.client_test=0, clients would be tested on their own test examples")
    return lines


def _held_out(settings: HoldOutSettings, options: PreparationOptions, examples: ClientExamples) -> dict[str, _HeldOut]:
    """Return the examples for each key of ``_PURPOSES`` that has any."""
    held, shares = examples.split.held_out, client_shares(settings, options)
    of_clients = "client_validation" if settings.client_validation else "validation"
    parts = {
        "validation": _HeldOut(len(examples.val_rows), "validation", settings.validation),
        "client_validation": _HeldOut(int(held["validation"].sum()), of_clients, shares["validation"]),
        "client_test": _HeldOut(int(held["test"].sum()), "client_test", shares["test"]),
    }
    if examples.server_rows is not None and isinstance(options.server_source, float):
        parts["server_examples"] = _HeldOut(len(examples.server_rows), "server_examples", options.server_source)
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
