"""Selects the tests that fit into the time of `make test` or `make check`."""
