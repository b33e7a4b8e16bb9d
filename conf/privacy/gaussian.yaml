# Client-level differential privacy: clipped updates with Gaussian noise
_target_: fedsim.communication.privacy.GaussianNoise
