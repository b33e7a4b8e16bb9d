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
# # From sweeps to a paper's figures and tables
#
# Most papers show learning curves, a table of methods by non-IID levels, the sensitivity to a hyperparameter, and an
# ablation. Each takes a sweep and a few lines. The runs here are short and untuned, so they do not rank the methods.

# %%
import tempfile

import matplotlib.pyplot as plt
import seaborn as sns

import fedsim
from fedsim import plots
from fedsim.report import make_report

plt.rcParams.update({"font.size": 8, "figure.dpi": 150})
folder = tempfile.mkdtemp()
shared = {"model": "logistic", "clients": 20, "local.steps": 5, "local.lr": 0.01, "strategy.weighting": "uniform"}
shared |= {"rounds": 20, "seed": range(3)}
methods = ["fedavg", "fedbuff"]
fedsim.sweep(shared | {"partition.alpha": [0.1, 1]}, strategy=methods, out=f"{folder}/main")
runs = fedsim.load(f"{folder}/main")  # also reads a sweep or a study from the command line

# %% [markdown]
# ## Accuracy against rounds and time

# %%
figure, (left, right) = plt.subplots(1, 2, figsize=(6.75, 2.6), sharey=True, layout="constrained")
plots.metric_against_rounds(runs.filter({"partition.alpha": 1}), left, band="std")
plots.metric_against_time(runs.filter({"partition.alpha": 1}), right, band="std")
right.legend()
figure.savefig(f"{folder}/curves.pdf")

# %% [markdown]
# FedAvg needs more time for its rounds, because it waits for stragglers. `runs.table` has a row per run.

# %%
seconds = runs.table.groupby("method")["virtual_seconds"].mean()
assert seconds["FedAvg"] > seconds["FedBuff"]

# %% [markdown]
# ## Methods by non-IID level
#
# `write` saves the table as LaTeX, Markdown and CSV, and `table.frame` is a data frame.

# %%
table = make_report(runs).table("partition.alpha", headings={"partition.alpha": "Dirichlet alpha"})
table.write(folder)
table

# %% [markdown]
# ## Sensitivity to the learning rate
#
# seaborn reads the table of runs directly. The bands show one standard deviation over the seeds.

# %%
rates = fedsim.sweep(shared | {"local.lr": [0.001, 0.01, 0.1]}, strategy=methods, out=f"{folder}/rates")

# %%
figure, ax = plt.subplots(figsize=(3.3, 2.4), layout="constrained")
sns.lineplot(rates.table, x="local.lr", y="final_accuracy", hue="method", errorbar="sd", marker="o", ax=ax)
ax.set(xscale="log", xlabel=r"client learning rate $\eta$", ylabel="final test accuracy")
figure.savefig(f"{folder}/sensitivity.pdf")

# %% [markdown]
# ## An ablation
#
# Our method adds two parts to FedAvg: a proximal term, and momentum on the clients. We leave out each, and both.

# %%
parts = fedsim.sweep(shared | {"local.prox": [0, 1], "local.momentum": [0, 0.5]}, out=f"{folder}/parts")

# %%
variants = {"Ours": (1, 0.5), "without proximal term": (0, 0.5), "without momentum": (1, 0), "without both": (0, 0)}
groups = {name: parts.filter({"local.prox": mu, "local.momentum": beta}) for name, (mu, beta) in variants.items()}
report = make_report(groups, baseline="Ours")
report.table()

# %% [markdown]
# A standard deviation does not say whether a gap is significant. The verdict tests this, paired by seed.

# %%
print(*report.verdict, sep="\n")
