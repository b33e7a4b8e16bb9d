"""fedsim's methods beside their authors' programs, from the same initial model."""
