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
# # First steps in Python
#
# This notebook builds a federation from its parts, runs it and draws its learning curve. Time is virtual: it follows
# from the models of the devices, not from the speed of this machine.

# %%
import matplotlib.pyplot as plt

import fedsim
from fedsim import plots
from fedsim.data.partitions import Dirichlet
from fedsim.devices.compute import LognormalCompute
from fedsim.devices.network import LognormalNetwork
from fedsim.strategies.fedavg import FedAvg

# %% [markdown]
# ## The parts
#
# * **Problem**: images of clothes, which are part of fedsim. The data are non-IID: each client's mix of labels is
#   drawn from Dirichlet(0.3).
# * **System**: the devices. Seconds per local step and bandwidths are log-normal.
# * **Strategy**: FedAvg. Each client of a round makes one pass over its data in batches of 10, with learning rate 0.1.
# * **Stop**: after 20 rounds, each with 10 of the 100 clients.


# %%
def first(seed):
    return fedsim.simulate(
        strategy=FedAvg(fedsim.LocalSGD(lr=0.1, batch_size=10, epochs=1)),
        problem=fedsim.Classification(partition=Dirichlet(alpha=0.3)),
        system=fedsim.System(compute=LognormalCompute(mean=0.1, sigma=1.0), network=LognormalNetwork()),
        stop=fedsim.Stop(rounds=20),
        clients=100,
        cohort=10,
        seed=seed,
    )


run = first(seed=0)
run.summary

# %% [markdown]
# ## The records of a run
#
# Tables are pandas frames. `metrics` has a row per evaluation, `events` a row per task, `clients` a row per client.
# Times are virtual seconds, sizes are bytes.

# %%
run.metrics[["round", "time", "updates", "up_bytes", "loss", "accuracy"]].tail()

# %%
run.events[["client", "dispatched", "started", "computed", "arrived", "steps", "staleness", "outcome"]].head()

# %% [markdown]
# The clients are heterogeneous in their data and in their speed.

# %%
figure, (left, right) = plt.subplots(1, 2, figsize=(7, 2.6), layout="constrained")
plots.partition(run, ax=left)
right.hist(run.clients["seconds_per_step"], bins=30, color=plots.COLOURS[0])
right.set(xlabel="seconds per local step", ylabel="clients")
plt.show()

# %% [markdown]
# In every round FedAvg waits for the straggler among its ten clients: a round takes as long as its longest task.

# %%
tasks = run.events[run.events["outcome"] == "applied"]
longest = (tasks["arrived"] - tasks["dispatched"]).groupby(tasks["version"]).max()
assert abs(longest.sum() - run.summary["time"]) < 1e-6 * run.summary["time"]
print(f"mean task {(tasks['arrived'] - tasks['dispatched']).mean():.1f} s, mean round {longest.mean():.1f} s")

# %% [markdown]
# ## A curve
#
# A single run can be lucky, so we run three seeds. Runs with the same label are averaged, and a band shows their range.

# %%
runs = [run, first(seed=1), first(seed=2)]
figure, axes = plt.subplots(1, 2, figsize=(7, 2.6), layout="constrained")
plots.metric_against_time({"FedAvg": runs}, ax=axes[0])
plots.metric_against_bytes({"FedAvg": runs}, ax=axes[1])
plt.show()

# %% [markdown]
# ## Reproducibility
#
# Runs are deterministic: the same configuration and seed give bit-for-bit identical results, on this machine and on
# others with the same versions and instruction set.

# %%
again = first(seed=0)
assert again.manifest["model_sha256"] == run.manifest["model_sha256"]
assert again.manifest["events_sha256"] == run.manifest["events_sha256"]
print(again.manifest["model_sha256"][:16], again.manifest["events_sha256"][:16])

# %% [markdown]
# With `out="runs/mine"` a run writes its tables, model and manifest to a directory. It is saved every minute and can be
# resumed. `fedsim report` and `fedsim.plots` read such directories.
