"""Turns a ``Study`` into the configurations of its runs, and checks them before the first one starts."""
