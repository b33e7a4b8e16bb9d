"""Starts the processes in which fedsim's launcher executes runs on this machine, by forking where possible."""
