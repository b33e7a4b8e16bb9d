"""Decides which parts of a run work together, and whether a user's subclass of a method keeps its settings."""
