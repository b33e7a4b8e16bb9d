# Centred clipping: the last aggregate plus the updates' clipped differences from it (Karimireddy et al. 2021)
_target_: fedsim.aggregation.robust.CentredClipping
