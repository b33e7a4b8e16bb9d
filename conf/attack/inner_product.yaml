# Byzantine clients send the negative mean of the honest updates (Xie et al. 2019)
_target_: fedsim.communication.attacks.InnerProduct
