"""The settings that sources of images have in common: augmentation, and a given mean and deviation."""

from __future__ import annotations

from typing import Any

import torch

from fedsim.core.settings.arguments import Recorded
from fedsim.data.batching.augmentation import check_augment
from fedsim.data.dataset import SCALED, Dataset
from fedsim.data.preprocessing.scaling import Bytes, channel_moments, check_moments, given_moments, standardised


class ImageSource(Recorded):
    """Base of sources whose examples may be images.

    Args:
        augment: random changes of the images in each training batch: a list of ``crop`` (moves an image by up to an
            eighth of its size) and ``flip`` (mirrors half of the images); None for none.
        mean: mean by which pixels in 0 to 1 are standardised, one number or one for each channel, such as that of a
            pretrained model; None for the mean of the training images. With 0 and ``std=1``, pixels stay in 0 to 1.
        std: standard deviation, in the form of ``mean``; None for that of the training images.
    """

    def __init__(
        self, augment: list[str] | str | None = None, mean: list[float] | float | None = None,
        std: list[float] | float | None = None,
    ) -> None:  # fmt: skip
        self.augment = check_augment(augment)
        self.mean, self.std = check_moments(mean, std)

    def _own_fields(self) -> dict[str, Any]:
        """Return the arguments of :class:`Dataset` that follow from these settings."""
        return {"pooled_statistics": SCALED if self.mean is None else (), "augment": self.augment}

    def _from_pixels(
        self, train: Bytes, train_y: Any, test: Bytes, test_y: Any, classes: int, name: str, **more: Any
    ) -> Dataset:
        """Create the data set from bytes ``[n, channels, height, width]``; ``more`` are other arguments of it."""
        moments = given_moments(self.mean, self.std, train.shape[1]) or channel_moments(torch.as_tensor(train))
        train_x, test_x = standardised(train, test, moments)
        more |= {**self._own_fields(), "moments": moments, "test_moments": channel_moments(torch.as_tensor(test))}
        return Dataset(train_x, train_y, test_x, test_y, classes, name, **more)

    def _from_arrays(self, *arrays: Any, **options: Any) -> Dataset:
        """Call :meth:`Dataset.from_arrays` with these settings."""
        return Dataset.from_arrays(*arrays, augment=self.augment, mean=self.mean, std=self.std, **options)
