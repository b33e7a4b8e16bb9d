# Model heterogeneity: each client trains one model of a list; for feddf, fedproto and local
_target_: fedsim.problems.models.Architectures
