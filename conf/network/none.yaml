# Messages take no time, unless the link of the server is limited.
_target_: fedsim.devices.network.NoNetwork
