# DP-SGD at the clients, which protects single examples
_target_: fedsim.communication.example_privacy.ExampleNoise
