"""One run of a sweep, with any launcher: its name, inputs and data, its execution, its errors, and its results."""
