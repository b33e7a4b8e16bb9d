"""Losses, metrics, and the predictions that a model's outputs stand for."""
