# Like pull, but the number of peers whose models are taken grows during the run
_target_: fedsim.topology.RisingPull
rounds: ${rounds}
