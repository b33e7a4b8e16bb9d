"""The published result of the study ``cifar10_tuned``."""
