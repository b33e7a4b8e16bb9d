"""Turns the parts of a run into a checked simulation, before any file is written."""
