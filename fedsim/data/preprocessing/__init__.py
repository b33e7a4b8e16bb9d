"""Converts raw arrays and labels to the inputs and targets of a model, by an encoding fitted on them."""
