"""Uses the model of a finished run: its files, and predictions for new examples."""
