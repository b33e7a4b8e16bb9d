# In every slot, each client is online with the probability of its device in a table.
_target_: fedsim.devices.traces.TraceBernoulli
