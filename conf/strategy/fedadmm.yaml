# FedADMM: ADMM with sampled clients and inexact local solutions (Gong et al. 2022)
_target_: fedsim.strategies.fedadmm.FedADMM
