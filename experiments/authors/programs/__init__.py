"""One module for each program. Its ``COMPARISONS`` are rows of the table."""
