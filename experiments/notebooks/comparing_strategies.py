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
# # Comparing strategies in virtual time
#
# Which method reaches a target first if stragglers are thirty times slower than the fastest clients? To answer this,
# we compare time instead of rounds. All methods get the same devices and data, because both depend only on the seed.

# %%
import matplotlib.pyplot as plt
import pandas as pd

import fedsim
from fedsim import plots
from fedsim.data.partitions import Iid
from fedsim.devices.compute import LognormalCompute
from fedsim.devices.network import NoNetwork
from fedsim.strategies.fedasync import FedAsync
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff

# %% [markdown]
# A strategy object holds the state of one run, so each run needs a new one. FedAvg trains 10 clients in each round and
# waits for all of them. The asynchronous methods keep 10 clients training and use updates as they arrive, FedBuff five
# at a time. All clients have the same amount of data and messages take no time, so that clients differ in speed only.

# %%
methods = {
    "FedAvg": lambda rule: FedAvg(rule),
    "FedAvg, first 10 of 15": lambda rule: FedAvg(rule, round=fedsim.Round(over_selection=1.5)),
    "FedAsync": lambda rule: FedAsync(rule),
    "FedBuff": lambda rule: FedBuff(rule, buffer_size=5),
}


def simulate(method, seed, rounds=25):
    return fedsim.simulate(
        methods[method](fedsim.LocalSGD(lr=0.1, batch_size=10)),
        problem=fedsim.Classification(partition=Iid()),
        system=fedsim.System(compute=LognormalCompute(mean=0.1, sigma=1.2), network=NoNetwork()),
        stop=fedsim.Stop(rounds=rounds),
        seed=seed,
    )


seeds = (0, 1, 2)
runs = {method: [simulate(method, seed) for seed in seeds] for method in methods}

# %% [markdown]
# For FedAvg a **round** is a round of the server, for the asynchronous methods it is ten updates received: all methods
# use ten updates per round. Over-selection costs more local work, because some updates are discarded.

# %%
figure, (left, right) = plt.subplots(1, 2, figsize=(7, 2.8), sharey=True)
plots.metric_against_time(runs, ax=left)
plots.metric_against_rounds(runs, ax=right)
right.set_ylabel("")
right.legend(fontsize=7, frameon=False)
figure.tight_layout()
plt.show()

# %% [markdown]
# ## Time to a target, paired by seed
#
# Whether a target is reached is decided on validation samples; test accuracy is only reported. Some seeds are harder
# than others, for all methods alike. Therefore we compare the methods within each seed.

# %%
TARGET = 0.65


def seconds_to_target(run):
    reached = run.metrics[run.metrics["val_accuracy"] >= TARGET]
    return reached["time"].iloc[0] if len(reached) else float("nan")


times = pd.DataFrame({method: [seconds_to_target(run) for run in runs[method]] for method in methods}, index=seeds)
times.index.name = "seed"
times.round(1)

# %%
(times.drop(columns="FedAvg").sub(times["FedAvg"], axis=0)).round(1)

# %% [markdown]
# The asynchronous methods need less time than FedAvg with every seed. The difference depends on how much the clients
# differ in speed (`sigma`): try 0.

# %%
assert (times["FedBuff"] < times["FedAvg"]).all()

# %% [markdown]
# ## Costs
#
# A curve does not show stale updates and discarded work; the events table does.

# %%
costs = {
    method: {
        "mean staleness": pd.concat([run.events for run in group])["staleness"].mean(),
        "tasks without effect": sum((run.events["outcome"] != "applied").sum() for run in group) / len(group),
        "MB moved": sum(run.summary["up_bytes"] + run.summary["down_bytes"] for run in group) / len(group) / 1e6,
        "virtual seconds": sum(run.summary["time"] for run in group) / len(group),
    }
    for method, group in runs.items()
}
pd.DataFrame(costs).T.round(2)

# %% [markdown]
# The same comparison on the command line, in parallel, with records on disk, a table and a figure:
#
#     fedsim run -m strategy=fedavg,fedasync,fedbuff seed=0,1,2 compute.sigma=1.2 rounds=25 out=runs/compare
#     fedsim report runs/compare --target 0.65
