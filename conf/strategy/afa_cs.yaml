# AFA-CS (anarchic FL, cross-silo): AFA-CD that averages the latest updates of all clients (Yang et al. 2022)
_target_: fedsim.strategies.afa.AfaCs
