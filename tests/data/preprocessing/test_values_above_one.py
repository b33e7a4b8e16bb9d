"""New values for an encoding that was fitted on values in 0 to 1."""

import numpy as np
import pytest
import torch
from support.releases import unpacked

import fedsim

X, Y = np.random.default_rng(0).random((20, 4, 2)), np.arange(20) % 2


def data_of(x, **more):
    return fedsim.Dataset.from_arrays(x, Y, x, Y, **more)


def with_first(value, x=X):
    changed = x.copy()
    changed[0, 0, 0] = value
    return changed


WAYS = {
    "inputs": lambda x, encoding: encoding.encode(x),
    "test set": lambda x, encoding: data_of(x, encoding=encoding).test_x,
    "data of a node": lambda x, encoding: data_of(x).with_encoding(encoding).train_x,
    "encoded twice": lambda x, encoding: data_of(x, encoding=data_of(X / 2).encoding).with_encoding(encoding).train_x,
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("new", "divisor", "warning"),
    [
        (with_first(1.02), 1, "same scale"),
        (with_first(-0.02), 1, "same scale"),
        (with_first(32), 1, "same scale"),
        (with_first(1.2, (X * 255).round() / 255), 1, "same scale"),  # as a byte, 306 would overflow
        (with_first(1.000001, X.round()), 1, None),
        (with_first(32.5), 255, "divided all by 255"),
        ((X * 255).round(), 255, None),
        ((X * 9).astype(np.uint8), 255, None),
    ],
)
def test_the_scale_of_new_values(way, new, divisor, warning, caplog):
    encoded = WAYS[way](new, data_of(X).encoding)
    np.testing.assert_allclose(encoded[:, 0], (new / divisor - X.mean()) / X.std(), atol=1e-4)
    assert ("assumed" in caplog.text) == bool(warning)
    assert warning is None or warning in caplog.text


def test_after_training_on_bytes_small_fractions_are_dark_pixels(caplog):
    pixels = (X * 255).round()
    encoded = data_of(pixels).encoding.encode(X * 9)
    np.testing.assert_allclose(encoded[:, 0], (X * 9 - pixels.mean()) / pixels.std(), atol=1e-4)
    assert not caplog.text


def test_refusals_name_the_setting_for_other_data_than_images():
    with pytest.raises(fedsim.ConfigError, match=r"-40 .*scaling='none'"):
        data_of(X).encoding.encode(with_first(-40))
    with pytest.raises(fedsim.ConfigError, match=r"1\.02.*scaling='none'"):
        fedsim.Dataset.from_arrays(X, Y, with_first(1.02), Y)


def test_one_value_does_not_change_the_other_forecasts_of_a_stored_run():
    run = fedsim.load(unpacked("0.13.0") / "complete/python_windows")
    before, after = (run.predict(torch.tensor(x)).prediction[1:] for x in (X, with_first(1.02)))
    assert before.nunique() > 1
    assert after.equals(before)
