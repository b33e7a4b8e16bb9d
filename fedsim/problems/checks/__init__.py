"""Checks the arguments of a supervised problem, and tries its module, loss and metrics before a run."""
