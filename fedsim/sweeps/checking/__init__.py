"""Expands and checks the runs of a sweep before the first one starts, and says what would be done with each."""
