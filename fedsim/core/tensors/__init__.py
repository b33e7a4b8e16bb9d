"""Supports computations with torch: GPUs, a budget of memory, generators of threads, and the losses of steps."""
