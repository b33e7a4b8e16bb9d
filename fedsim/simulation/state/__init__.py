"""The state of a run and of its tasks, and the limits that end it. All other folders build on it."""
