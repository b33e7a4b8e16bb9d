# Gradient coding: recovers the exact gradient without waiting for stragglers (Tandon et al. 2017, arXiv 1612.03301)
_target_: fedsim.strategies.gradient_coding.GradientCoding
