"""Common layers whose gradients need no autograd, and the conversion of torch's modules to them."""
