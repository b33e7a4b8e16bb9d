"""`make mutants`: measures how many planted faults `make test` catches."""
