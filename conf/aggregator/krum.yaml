# Krum: the update that is closest to its neighbours (Blanchard et al. 2017)
_target_: fedsim.aggregation.robust.Krum
