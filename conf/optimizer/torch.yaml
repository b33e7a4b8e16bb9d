# Any first-order optimizer of PyTorch, a library or your own, as in optimizer.make=torch.optim.RMSprop
_target_: fedsim.optimizers.TorchOptimizer
