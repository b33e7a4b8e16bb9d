# Private SpiderBoost: differentially private, variance-reduced optimization of non-convex objectives (Arora et al. 2022)
_target_: fedsim.strategies.spiderboost.SpiderBoost
