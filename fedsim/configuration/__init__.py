"""Converts a command line to the objects of a run.

A command uses these modules in this order:

- ``command_line`` checks the words of a single run, which ``overrides`` reads.
- ``compose`` lets Hydra compose the configuration from them and from yaml files.
- ``choices`` finds and completes these yaml files, and describes them for help texts.
- ``inheritance`` and ``inherited_config`` leave out an experiment's settings of replaced parts.
- ``resolving`` converts the configuration to plain values.
- ``assemble`` builds the parts of the run from the configuration, and checks that they fit together.
- ``constructors`` converts and checks the settings of one part, and calls its class.
"""
