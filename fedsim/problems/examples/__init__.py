"""Which examples of a problem serve for training, for validation, for tests and at the server."""
