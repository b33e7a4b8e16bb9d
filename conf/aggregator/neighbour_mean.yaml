# Averages each update with its nearest neighbours, then applies another robust rule (Allouah et al. 2023)
_target_: fedsim.aggregation.robust.NeighbourMean
