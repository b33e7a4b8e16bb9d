# ResNet-18 for small images, with BatchNorm or GroupNorm: 11,173,962 parameters on CIFAR-10
_target_: fedsim.problems.models.ResNet18
