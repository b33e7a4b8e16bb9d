"""The flags of ``fedsim deploy``. They are apart from the command, whose imports take seconds."""

from __future__ import annotations

import argparse
from pathlib import Path

PORT = 8000
"""Default port of the superlink."""

DESCRIPTION = """\
Run a configuration on Flower. Without --local this writes a folder with everything that the deployment needs and
prints the commands to paste into shells: superlink, supernodes, run. With --local N it runs these commands on this
machine, with N supernodes, and stops them at the end of the run. The folder of a run or study gives its settings,
which key=value can change. If --folder has a federation already, the run is added to it.
`fedsim list all` shows the keys deployment.*, which only deployments read.
"""

EPILOG = """\
examples:
  fedsim deploy strategy=fedavg rounds=2 --local 2          everything on this machine
  fedsim deploy clients=2 --host server.example.org         commands for three machines
  fedsim deploy clients=2 --app my_app                      your Flower app
  fedsim deploy runs/tuned --app .                          a stored run, with the code of this folder
  fedsim deploy runs/study --method FedAvg                  a study's method, with its chosen values
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``fedsim deploy``."""
    parser.description, parser.epilog = DESCRIPTION, EPILOG
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    add = parser.add_argument
    add("overrides", nargs="*", metavar="key=value", help="overrides, as for fedsim run, or a run's or study's folder")
    add("--method", metavar="LABEL", help="the method of the study, as its report names it")
    add("--trust", action="store_true", help="run the code that another user's run or federation names")
    add("--local", type=int, metavar="N", help="run on this machine, with N supernodes; each is a client")
    tls = "encrypt connections, and accept only nodes with a key from this command (the default)"
    add("--tls", action=argparse.BooleanOptionalAction, default=True, help=tls)
    add("--app", type=Path, metavar="DIR", help="folder with the code for the nodes, or with your Flower app")
    add(
        "--loader",
        metavar="module:function",
        help="function that loads a node's local data; default: set by the app",
    )
    add("--host", metavar="NAME", help="name or address of the superlink for the nodes; default: this machine")
    add("--port", type=int, metavar="P", help=f"port of the superlink ({PORT}; with --local a free one)")
    add("--folder", type=Path, metavar="DIR", help="folder for the federation's keys and files (./deployment)")
    add("--renew", action="store_true", help="only renew the certificates in --folder, for another year")
