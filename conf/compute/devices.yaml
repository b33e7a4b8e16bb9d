# Time follows from the FLOPs of the model, the batch and a class of device; speeds beyond phones are upper bounds.
_target_: fedsim.devices.device_classes.DeviceCompute
