"""Shows the progress of a run, and sends its metrics to trackers."""
