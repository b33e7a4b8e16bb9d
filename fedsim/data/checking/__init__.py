"""Tells what was read, and finds what would make a result on these data misleading."""
