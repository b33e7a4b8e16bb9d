"""Counts floating-point operations (FLOPs): those of matrix products and convolutions; and operations' outputs.

- Frozen layers are counted without the gradients that they do not need.
- Examples of different lengths are counted without padding, from the lengths of up to 1,024 examples per client.
  Estimates of a task's duration use the mean length over all clients.
- Work that does not grow with the batch, such as a hypernetwork's generation of weights, counts once per batch or
  micro-batch, and with DP-SGD once per example.
- With ``compute.flops``, a forward pass costs a third of a gradient, and one with respect to the inputs two thirds.
- For a problem without a torch module, the matrix products in ``gradient`` and ``example_losses`` are counted. Without
  ``example_losses``, a loss costs half a gradient.
"""
