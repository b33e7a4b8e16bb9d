"""The optional totals that a run counts, reports and may run out of, such as energy and privacy."""
