"""Writes run directories and checkpoints, and continues runs from them."""
