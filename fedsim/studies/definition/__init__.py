"""Reads the file of a study, its bases and its overrides into a ``Study``, and rejects code that it names."""
