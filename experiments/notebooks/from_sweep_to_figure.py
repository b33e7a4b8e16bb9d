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
# # From a sweep to a paper's figure
#
# Which method learns fastest if some clients are much slower than others? We run three methods with three seeds, and
# draw a figure for two columns, first with fedsim's plots and then with seaborn.

# %%
import tempfile

import matplotlib.pyplot as plt
import seaborn as sns

import fedsim
from fedsim import plots
from fedsim.report import make_report

folder = f"{tempfile.mkdtemp()}/stragglers"
runs = fedsim.sweep(
    {"compute.sigma": 1.2, "model": "logistic", "local.lr": 0.01, "strategy.weighting": "uniform"},
    strategy=["fedavg", "fedasync", "fedbuff"],
    seed=range(3),
    rounds=30,
    out=folder,
)
runs

# %% [markdown]
# `fedsim.load` gives the same object for a sweep or a study from the command line. Its `table` has a row per run.

# %%
runs = fedsim.load(folder)
means = runs.table.groupby("method")[["final_accuracy", "virtual_seconds"]].mean()
assert means["virtual_seconds"].idxmax() == "FedAvg"  # it waits for the slowest client of each round
means.round(3)

# %% [markdown]
# The asynchronous methods do not wait, so their updates are stale. `events` has a row per task.

# %%
runs.filter(strategy=["fedasync", "fedbuff"]).events.groupby("method")["staleness"].mean().round(1)

# %% [markdown]
# ## With fedsim's plots

# %%
colors = {"FedAvg": "#444444", "FedAsync": "#1b9e77", "FedBuff": "#d95f02"}
style = {"colors": colors, "order": list(colors), "markers": False, "legend": False, "ylim": (0, 0.85)}
plt.rcParams["font.size"] = 8

figure, (left, right) = plt.subplots(1, 2, figsize=(7, 2.6), sharey=True, layout="constrained")
plots.metric_against_time(runs, left, **style)
plots.metric_against_rounds(runs, right, **style)
right.set_ylabel("")
right.legend(title="mean and range of 3 seeds", frameon=False)
figure.savefig(f"{folder}/figure.pdf")
plt.show()

# %% [markdown]
# ## With seaborn
#
# Each seed is evaluated at other times, so seaborn cannot average `runs.metrics` over seeds. `curves` puts the seeds of
# a method on a common grid, by the rule of the figure above. If a method has several settings, take `hue="label"`.

# %%
style = {"hue": "method", "palette": colors, "hue_order": list(colors), "errorbar": ("pi", 100)}
steps = {"drawstyle": "steps-post", "err_kws": {"step": "post"}}

figure, (left, right) = plt.subplots(1, 2, figsize=(7, 2.6), sharey=True, layout="constrained")
sns.lineplot(runs.curves("time"), x="time", y="accuracy", ax=left, legend=False, **style, **steps)
sns.lineplot(runs.curves("round"), x="round", y="accuracy", ax=right, **style)
left.set(xlabel="virtual time (s)", ylabel="accuracy on the test set", ylim=(0, 0.85))
sns.move_legend(right, "lower right", title="mean and range of 3 seeds", frameon=False)
sns.despine(figure)
plt.show()

# %% [markdown]
# ## Is the difference significant?
#
# A report compares the times to a target, paired by seed.

# %%
make_report(runs, target=0.6)
