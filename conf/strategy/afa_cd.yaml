# AFA-CD (anarchic FL, cross-device): clients choose when and how long to train (Yang et al. 2022)
_target_: fedsim.strategies.afa.AfaCd
