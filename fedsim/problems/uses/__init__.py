"""What runs, trainers and methods need of a supervised problem beyond the interface ``Problem``."""
