# The mean of the updates, each clipped to a maximum norm
_target_: fedsim.aggregation.robust.NormBound
