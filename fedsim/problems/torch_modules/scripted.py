"""Recognises modules in TorchScript, which torch is removing."""

import torch


def is_scripted(module: object) -> bool:
    """Return whether a module is a result of ``torch.jit.script`` or ``trace``."""
    return isinstance(module, getattr(torch.jit, "ScriptModule", ()))
