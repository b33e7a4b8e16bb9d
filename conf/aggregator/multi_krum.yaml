# Multi-Krum: the mean of the updates that are closest to their neighbours (Blanchard et al. 2017)
_target_: fedsim.aggregation.robust.Krum
selected: null
