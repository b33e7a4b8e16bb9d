"""Finds table files, and reads each format as people save it into a ``Table``."""
