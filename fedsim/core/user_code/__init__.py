"""Finds the user's code and what it overrides, and keeps one version of it for a whole command."""
