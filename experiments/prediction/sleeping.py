"""A model that makes nodes unlike in speed without using their processor."""

import os
import time

from torch import Tensor, nn

VARIABLE = "SECONDS_PER_STEP"
"""The environment variable of a node with the sleep of each step. The server and simulations lack it."""

BATCH_SIZE = 17
"""Only batches of this size sleep, and not those with which fedsim examines a module."""


class Sleeping(nn.Module):
    """An MLP for Fashion-MNIST with 159,010 parameters, which are 636 kB."""

    def __init__(self) -> None:
        super().__init__()
        self.hidden, self.out = nn.Linear(784, 200), nn.Linear(200, 10)

    def forward(self, x: Tensor) -> Tensor:
        if self.training and len(x) == BATCH_SIZE:
            time.sleep(float(os.environ.get(VARIABLE, 0)))
        return self.out(self.hidden(x.flatten(1)).relu())
