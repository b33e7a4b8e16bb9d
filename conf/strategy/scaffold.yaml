# SCAFFOLD: control variates correct client drift in the local steps (Karimireddy et al. 2020)
_target_: fedsim.strategies.scaffold.Scaffold
