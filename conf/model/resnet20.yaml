# ResNet-20 with projection shortcuts, and BatchNorm or GroupNorm: 272,474 parameters on CIFAR-10
_target_: fedsim.problems.models.ResNet20
