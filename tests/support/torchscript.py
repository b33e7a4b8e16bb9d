"""The mark of tests that need TorchScript."""

import pytest
import torch

needs_torchscript = pytest.mark.skipif(
    not (hasattr(torch.jit, "script") and hasattr(torch.jit, "trace")), reason="torch 2.16 has removed TorchScript"
)
