"""Movements of a smart watch during exercises, by person."""

from __future__ import annotations

from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import torch
from numpy.typing import NDArray

from fedsim.core.checks import check_int, check_optional_int
from fedsim.core.disk.safe_pickle import unpickled
from fedsim.core.errors import ConfigError, error_text
from fedsim.core.randomness import Randomness
from fedsim.core.settings.arguments import Recorded
from fedsim.data.dataset import SCALED, Dataset
from fedsim.data.packaged.reading import Features, package_path, unexpected_file
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.public import how_to_get

EXERCISES, PERSONS = 7, 10

AXES = 6
"""Number of values in a sample: the acceleration and the rotation about three axes each."""

TEST_DIVISOR = 5
"""One of so many windows of a recording is for testing, if no person is held out."""


class Watch(Recorded):
    """Which of 7 exercises does a person do, according to the sensors of a smart watch?

    The data are 140 recordings (10 persons, 7 exercises, two arms) of acceleration and rotation about three axes at
    50 Hz. An example is a *window* of a recording, float32 ``[6, width]``. By default there are 4,677 windows. The
    natural clients are the persons. Each axis is standardised. Source: Burns et al. 2018 (arXiv:1802.01489), from the
    package seglearn 1.2.5 (BSD).

    The test set is either all windows of one person, or a fifth of each recording: consecutive windows at a random
    position, which is the same in every run. Training windows that overlap test windows are left out. A recording with
    fewer than five windows has no test windows.

    Args:
        width: number of samples in a window (one sample takes 20 ms), 2 to 200.
        stride: number of samples between the starts of two windows, 1 to ``width``.
        held_out: the person whose windows are the test set, 0 to 9; None to test on a fifth of each recording.

    Raises:
        ConfigError: from :meth:`load` if the package is not installed, or its file has unexpected content.
    """

    package = "seglearn"
    """The package that contains the data; runs record its version."""

    def __init__(self, width: int = 100, stride: int = 50, held_out: int | None = None) -> None:
        self.width = check_int("width", width, minimum=2, maximum=200)
        self.stride = check_int("stride", stride, minimum=1, maximum=self.width)
        self.held_out = check_optional_int("held_out", held_out, maximum=PERSONS - 1)

    def load(self) -> Dataset:
        """Read all windows, sorted by recording and by time."""
        path = package_path("watch", "data/watch_dataset.npy")
        recordings, exercises, persons = read_recordings(path)
        # One item for each recording: its windows, and which of them are for training and for testing.
        windows, for_training, for_testing = [], [], []
        for number, (recording, person) in enumerate(zip(recordings, persons.tolist(), strict=True)):
            in_recording = np.lib.stride_tricks.sliding_window_view(recording, self.width, axis=0)[:: self.stride]
            windows.append(in_recording.astype(np.float32))
            train, test = self._split(len(in_recording), number, person)
            for_training.append(train)
            for_testing.append(test)
        window_counts = [len(each) for each in windows]
        x = torch.from_numpy(np.concatenate(windows))
        y, ids = (torch.from_numpy(np.repeat(each, window_counts)) for each in (exercises, persons))
        is_train, is_test = (torch.from_numpy(np.concatenate(each)) for each in (for_training, for_testing))
        deviation, mean = torch.std_mean(x[is_train].double(), dim=(0, 2), correction=0, keepdim=True)
        x = ((x.double() - mean) / deviation).float()
        moments = tuple(zip(mean.flatten().tolist(), deviation.flatten().tolist(), strict=True))
        return Dataset(
            x[is_train],
            y[is_train],
            x[is_test],
            y[is_test],
            EXERCISES,
            "watch",
            train_ids=ids[is_train],
            pooled_statistics=SCALED,
            fitted=Encoding(scaling="all", moments=moments),
        )

    def _split(self, windows: int, recording: int, person: int) -> tuple[NDArray[np.bool_], NDArray[np.bool_]]:
        """Select the windows of a recording for training and for testing, bool ``[windows]`` each.

        Args:
            windows: number of windows in the recording.
            recording: number of the recording, on which the position of the test windows depends.
            person: the person who was recorded, 0 to 9.
        """
        if self.held_out is not None:
            return np.full(windows, person != self.held_out), np.full(windows, person == self.held_out)
        test_count = windows // TEST_DIVISOR
        if not test_count:
            return np.ones(windows, dtype=np.bool_), np.zeros(windows, dtype=np.bool_)
        first = int(Randomness(0)("watch test", recording).integers(windows - test_count + 1))
        last = first + test_count - 1
        window = np.arange(windows)
        start = window * self.stride  # first sample of each window
        ends_before_test = start + self.width <= start[first]
        starts_after_test = start >= start[last] + self.width
        return ends_before_test | starts_after_test, (window >= first) & (window <= last)


def read_recordings(path: Path) -> tuple[list[Features], NDArray[np.int64], NDArray[np.int64]]:
    """Return the recordings ``[samples, 6]``, the exercise ``0 .. 6`` of each recording, and its person ``0 .. 9``.

    The file is a pickle, which is read without running any code that it names.

    Raises:
        ConfigError: if the file has unexpected content.
    """
    try:
        with path.open("rb") as file:
            content = _read_dictionary(file)
        recordings = [_checked_array(each, "<f8") for each in content["X"]]
        exercises = _checked_array(content["y"], "<i8")
        persons = _checked_array(content["subject"], "<i8") - 1  # numbered from 1 in the file
    except Exception as error:  # a broken pickle may raise anything
        raise ConfigError(f"data=watch: {path} cannot be read ({error_text(error)}): {how_to_get('watch')}") from None
    if (
        {each.shape[1:] for each in recordings} != {(AXES,)}
        or not (len(recordings),) == exercises.shape == persons.shape
        or set(exercises.tolist()) != set(range(EXERCISES))
        or set(persons.tolist()) != set(range(PERSONS))
    ):
        raise unexpected_file("watch", path)
    return recordings, exercises, persons


def _read_dictionary(file: BinaryIO) -> dict[str, Any]:
    """Read an npy file that contains one dictionary, which ``numpy.load`` cannot do without running code in it."""
    if np.lib.format.read_magic(file) != (1, 0):
        raise ValueError("another version of the npy format")
    np.lib.format.read_array_header_1_0(file)
    content = unpickled(file)[0]
    if not isinstance(content, dict):
        raise TypeError(f"it holds a {type(content).__name__}, not a dictionary")
    return content


def _checked_array(value: Any, dtype: str) -> NDArray[Any]:
    """Return ``value`` if it is an array of this dtype, and raise a TypeError otherwise."""
    if not isinstance(value, np.ndarray) or value.dtype != np.dtype(dtype):
        raise TypeError(f"it holds {type(value).__name__} {getattr(value, 'dtype', '')}, not an array of {dtype}")
    return value
