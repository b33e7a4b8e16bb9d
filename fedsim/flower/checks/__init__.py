"""Checks that a run can be deployed, and that a node's code, noise and data match it."""
