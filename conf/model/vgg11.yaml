# VGG-11 for small images, with BatchNorm or GroupNorm: 9,231,114 parameters on CIFAR-10
_target_: fedsim.problems.models.Vgg11
