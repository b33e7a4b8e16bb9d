"""Training of linear layers in C, where the C code was compiled and the processor can run it.

:class:`NativeEngine` trains models that are chains of linear layers. One call makes all local steps of many clients.
:class:`NativeLinear`, :class:`NativeConvolution`, ``normalisation.py`` and ``winograd.py`` compute single layers of
other models. All call the compiled module ``_steps``, whose source begins in ``steps.c``. It gets tensors as addresses,
so its callers check types and sizes.

``kernel.h`` has all C code that needs no Python, and compiles it for each instruction set. ``sparse.h`` skips zero
terms only where no bit can change. ``norm_as_torch`` rounds like torch 2.13 on x86, so that SAM in C has the bits of
``SAM.direction``; with another build of torch, the last bit may differ.
"""

from fedsim.training.native.convolution import NativeConvolution
from fedsim.training.native.engine import NativeEngine
from fedsim.training.native.linear import NativeLinear
from fedsim.training.native.loading import compiled, instruction_sets, kernel_for, why_not
from fedsim.training.native.normalisation import with_fused_layers

__all__ = [
    "NativeConvolution",
    "NativeEngine",
    "NativeLinear",
    "compiled",
    "instruction_sets",
    "kernel_for",
    "why_not",
    "with_fused_layers",
]
