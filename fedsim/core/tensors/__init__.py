"""Supports computations with torch: GPUs, a budget of memory, generators of threads, losses, and single numbers."""
