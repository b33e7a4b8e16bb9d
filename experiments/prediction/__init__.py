"""Calibrates on one real deployment, and predicts three others."""
