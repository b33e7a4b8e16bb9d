"""Device models from the times of a deployment, for ``fedsim calibrate``.

``measured`` reads the tasks of a run, ``devices`` and ``bandwidths`` fit the models, ``replay`` checks them on the same
tasks, and ``experiment`` has the settings that use them.
"""
