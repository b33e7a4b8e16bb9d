"""Splits the rows of tables, and converts their columns to the inputs, labels and clients of a data set."""
