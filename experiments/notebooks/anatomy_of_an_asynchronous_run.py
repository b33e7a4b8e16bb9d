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
# # Anatomy of an asynchronous run
#
# FedBuff keeps a number of clients training and updates the global model whenever its buffer is full. This notebook
# looks at one run in detail: the clients' tasks, the staleness of updates, participation, traffic and lost tasks.

# %%
import matplotlib.pyplot as plt
import numpy as np

import fedsim
from fedsim import plots
from fedsim.devices import Faults
from fedsim.devices.availability import Markov
from fedsim.devices.compute import ExponentialCompute
from fedsim.devices.network import ConstantNetwork
from fedsim.strategies.fedbuff import FedBuff

CONCURRENCY, BUFFER = 12, 4

run = fedsim.simulate(
    FedBuff(fedsim.LocalSGD(lr=0.1, batch_size=10), buffer_size=BUFFER, concurrency=CONCURRENCY),
    system=fedsim.System(
        compute=ExponentialCompute(mean=0.2, jitter=0.3),
        network=ConstantNetwork(down=5.0, up=1.0),
        availability=Markov(online_time=300.0, offline_time=60.0),
        faults=Faults(dropout=0.05, on_offline="lose"),
    ),
    stop=fedsim.Stop(rounds=30),
    clients=40,
    cohort=12,
    eval_every=3,
    seed=3,
)
events = run.events
events["outcome"].value_counts()

# %% [markdown]
# ## Tasks of the clients
#
# Each client has a row with its downloads, local steps and uploads; a cross marks a lost task. The marks above the rows
# are the versions of the global model.

# %%
figure, ax = plt.subplots(figsize=(7, 4), layout="constrained")
plots.client_timeline(run, ax=ax)
plt.show()

# %% [markdown]
# A client has at most one task at a time. A lost task has no time of arrival; its last known time counts as its end.

# %%
times = ["dispatched", "started", "computed", "upload_started", "arrived"]
events["last_seen"] = events[times].max(axis=1)
for _, mine in events.sort_values("dispatched").groupby("client"):
    assert (mine["dispatched"].to_numpy()[1:] >= mine["last_seen"].to_numpy()[:-1]).all()
moments = np.linspace(0.1, 0.9, 200) * run.summary["time"]
at_work = np.array([events["dispatched"].le(now).sum() - events["last_seen"].le(now).sum() for now in moments])
print(f"clients with a task: {at_work.mean():.2f} on average, at most {at_work.max()} of {CONCURRENCY}")
assert at_work.max() <= CONCURRENCY

# %% [markdown]
# ## Staleness
#
# The staleness of an update is the number of versions that the server has made between the download of the model and
# the use of the update. With `M` tasks in flight and a buffer of `K` updates it is `M / K` on average, and a little
# less if tasks are lost.

# %%
figure, ax = plt.subplots(figsize=(3.5, 2.4), layout="constrained")
plots.staleness(run, ax=ax)
plt.show()
mean = events.loc[events["outcome"] == "applied", "staleness"].mean()
print(f"mean staleness {mean:.2f}; M / K = {CONCURRENCY / BUFFER:.2f}")
assert abs(mean - CONCURRENCY / BUFFER) < 0.8

# %% [markdown]
# Each version uses exactly one full buffer.

# %%
applied = events[events["outcome"] == "applied"]
assert (applied.groupby("applied_version").size() == BUFFER).all()

# %% [markdown]
# ## Participation
#
# Fast clients finish more tasks, so they have more influence on an asynchronous server: it does not minimise the same
# objective as FedAvg. `FedBuff(unbiased=True, staleness="constant")` corrects for this, and `FedAU` does so for
# unknown availability.

# %%
figure, (left, right) = plt.subplots(1, 2, figsize=(7, 2.8), layout="constrained")
plots.participation(run, ax=left)
right.loglog(run.clients["seconds_per_step"], run.clients["applied"].clip(lower=0.5), "o", color=plots.COLOURS[0])
right.set(xlabel="seconds per local step", ylabel="updates used")
plt.show()
slow = run.clients["seconds_per_step"] > run.clients["seconds_per_step"].median()
print("updates used from the slower half:", int(run.clients.loc[slow, "applied"].sum()), "of", len(applied))
assert run.clients.loc[slow, "applied"].sum() < 0.5 * len(applied)

# %% [markdown]
# ## Traffic
#
# Every task that has started has downloaded the model, and every update that has arrived was uploaded. The totals in
# `summary` equal the sums over the events table.

# %%
assert events["up_bytes"].sum() == run.summary["up_bytes"]
assert events["down_bytes"].sum() == run.summary["down_bytes"]
used = applied["up_bytes"].sum() / events["up_bytes"].sum()
print(f"{run.summary['up_bytes'] / 1e6:.0f} MB up, of which {used:.1%} were used")
