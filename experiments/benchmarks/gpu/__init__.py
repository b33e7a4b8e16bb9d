"""The benchmark of ``make gpu``: whole rounds of fedsim on a GPU, in turns with a plain loop of the same method."""
