"""Reads tables as people save them, and converts their columns to the inputs, labels and clients of a data set."""
