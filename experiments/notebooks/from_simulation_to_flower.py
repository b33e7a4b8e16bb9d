# ---
# jupyter:
#   jupytext:
#     formats: py:percent
#   kernelspec:
#     display_name: Python 3
#     language: python
#     name: python3
# ---

# %% [markdown]
# # From simulation to a Flower deployment
#
# A strategy runs unchanged in a simulation and on a Flower deployment, with the same local rule and the same records.
# Here we simulate a round of FedAvg on two clients, run the same configuration on a real Flower federation (one
# superlink and two supernodes, as processes on this machine), and compare the two.

# %%
import subprocess
import sys
import tempfile
from pathlib import Path

import matplotlib.pyplot as plt
import numpy as np
import pandas as pd
from safetensors.numpy import load_file

from fedsim import plots

folder = Path(tempfile.mkdtemp())
overrides = [
    "strategy=fedavg",
    "clients=2",
    "cohort=2",
    "rounds=1",
    "data=digits",
    "model=logistic",
    "compute.mean=0.01",
]


def fedsim(*words):
    """The command line, as in a terminal."""
    command = [sys.executable, "-m", "fedsim.cli.main", *words]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    print(done.stderr if done.returncode else done.stdout)
    done.check_returncode()


# %% [markdown]
# ## The simulation
#
# Seconds are virtual: they follow from the models of `compute` and `network`.

# %%
fedsim("run", *overrides, "out=simulated")

# %% [markdown]
# ## The deployment
#
# `fedsim deploy --local 2` starts the superlink and two supernodes, runs the configuration on them and stops them
# again. Without `--local` it prints the commands to run on your own machines. Seconds are real now. Flower starts a
# new Python process for every message, so that a round takes many seconds even with a small model.

# %%
fedsim("deploy", *overrides, "out=deployed", "--local", "2")

# %% [markdown]
# ## Both give the same model
#
# If all clients take part in every round, the result does not depend on their speed: both models are equal up to
# rounding.

# %%
simulated, deployed = (load_file(folder / name / "model.safetensors") for name in ("simulated", "deployed"))
for name, tensor in simulated.items():
    np.testing.assert_allclose(deployed[name], tensor, rtol=0, atol=1e-6)
print("largest difference:", max(float(np.abs(deployed[name] - simulated[name]).max()) for name in simulated))

# %% [markdown]
# ## Virtual and real time
#
# Both runs have the same tables. The manifest states whether their seconds are virtual or real.

# %%
columns = ["client", "dispatched", "started", "computed", "arrived", "version", "steps", "outcome"]
tasks = {name: pd.read_parquet(folder / name / "events.parquet")[columns] for name in ("simulated", "deployed")}
tasks["deployed"].round(2)

# %%
used = {name: table[table["outcome"] == "applied"] for name, table in tasks.items()}
together = used["simulated"].merge(used["deployed"], on=["client", "version"], suffixes=("", "_deployed"))
assert len(together) == len(used["simulated"]) == len(used["deployed"]) == 2
assert (together["steps"] == together["steps_deployed"]).all()

# %% [markdown]
# The node measures the time of its local steps, and the superlink that of the download and the upload. The rest is the
# fixed time of a task, mostly Flower's polls and requests. Here it is far longer than the steps, so the time of a step
# alone does not predict this machine. After two or more rounds, `fedsim calibrate deployed` writes a table of devices
# with both times, and prints the command that simulates other strategies on them.

# %%
work = (together["computed_deployed"] - together["started_deployed"]) / together["steps"]
whole = together["arrived_deployed"] - together["dispatched_deployed"]
measured = pd.read_parquet(folder / "deployed/events.parquet").query("outcome == 'applied'")
fixed = whole.mean() - measured[["down_seconds", "train_seconds", "up_seconds"]].sum(axis=1).mean()
print(
    f"{work.mean() * 1000:.2f} ms per local step; a task takes {whole.mean():.1f} s, of which {fixed:.1f} s are fixed"
)

# %%
figure, axes = plt.subplots(1, 2, figsize=(7, 2.2), layout="constrained")
for ax, name in zip(axes, ("simulated", "deployed"), strict=True):
    plots.client_timeline(folder / name, ax=ax)
    ax.set_title(name, fontsize=8)
plt.show()

# %% [markdown]
# `fedsim report simulated deployed` shows both in one table, as two groups, because their clocks differ.
