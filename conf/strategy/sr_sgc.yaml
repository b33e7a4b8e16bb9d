# SR-SGC: gradient coding with repeated tasks, for stragglers that recover (Krishnan et al. 2023)
_target_: fedsim.strategies.gradient_coding.SelectiveRepeat
