"""Reads the examples of users' data sets when they are due, joins them to batches, and augments these."""
