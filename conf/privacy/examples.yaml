# Example-level differential privacy: clients train by DP-SGD
_target_: fedsim.communication.example_privacy.ExampleNoise
