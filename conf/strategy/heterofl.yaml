# HeteroFL: slower clients train submodels with the first units of each hidden layer (Diao et al. 2021, arXiv 2010.01264)
_target_: fedsim.strategies.heterofl.HeteroFL
