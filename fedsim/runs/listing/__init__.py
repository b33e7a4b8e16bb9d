"""What ``fedsim list`` shows of a study. It imports neither torch nor pandas."""
