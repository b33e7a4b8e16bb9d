"""Puts runs that differ only in their seed into groups, and labels these."""
