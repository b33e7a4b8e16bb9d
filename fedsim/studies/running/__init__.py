"""Makes the runs of a study: its stages, the tuning, and the sweeps that execute them."""
