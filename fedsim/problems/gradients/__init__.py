"""Computes the gradients of a module whose parameters are one flat vector."""
