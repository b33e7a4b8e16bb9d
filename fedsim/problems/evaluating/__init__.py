"""Runs the forward passes of evaluations."""
