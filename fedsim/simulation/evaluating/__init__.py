"""Measures a run: the metrics of its models, its best model, and the numbers that a strategy records."""
