"""Names that describe a GPU in manifests. Reports need them, and must not import torch."""

GPU_KEYS = ("gpu", "cuda", "cudnn")
"""The keys of :func:`fedsim.core.tensors.gpu.gpu_identity`."""

SERVER_DEVICE = "server"
"""The key in ``execution`` with the kind of the server's device, unless that is the CPU."""

PRECISION_KEYS = ("tf32", "half_sums")
"""The keys of :func:`fedsim.core.tensors.gpu.precision_identity`."""
