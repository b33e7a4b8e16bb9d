"""The steps that prepare the model of a supervised problem for a run."""
