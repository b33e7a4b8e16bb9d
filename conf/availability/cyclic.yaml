# Clients are online and offline periodically, each with a random phase, or in groups that take turns.
_target_: fedsim.devices.availability.Cyclic
