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
# # Writing a strategy
#
# A strategy consists of state and event handlers. It decides which clients train when (`start`, `schedule`) and how
# the server uses an update (`on_reply`). What a client computes is its local rule, by default `LocalSGD`. In this
# notebook we write a small asynchronous method, test it against a method that it must agree with, and train it on
# worker processes.

# %%
import torch

import fedsim
from fedsim.devices.compute import LognormalCompute
from fedsim.pool.ray import RayPool
from fedsim.strategies.fedasync import FedAsync

# %% [markdown]
# ## The idea
#
# FedAsync mixes each client's model into the global model, with a weight that decreases with the staleness. In our
# variant the weight decreases with the distance between the two models instead: with `Delta = x_i - x`,
#
#     x <- x + alpha / (1 + ||Delta|| / radius) * Delta
#
# For an infinite radius the weight is `alpha`. That is FedAsync with a constant weight, which we can test against.


# %%
class Cautious(fedsim.Asynchronous):
    """x <- x + alpha / (1 + ||x_i - x|| / radius) (x_i - x) at every arrival."""

    def __init__(self, local=None, alpha=0.6, radius=1.0, concurrency=None):
        local = local or fedsim.LocalSGD()
        super().__init__(local.replace(uploads="model"), concurrency)  # clients upload their model, not its change
        self.alpha = fedsim.check_number("alpha", alpha, above=0, maximum=1)
        self.radius = fedsim.check_number("radius", radius, above=0)

    def on_reply(self, fed, reply):
        difference = reply["model"] - fed.model
        weight = self.alpha / (1 + float(difference.norm()) / self.radius)
        fed.publish(fed.model + weight * difference, used=[reply])


# %% [markdown]
# `Asynchronous` keeps `concurrency` clients training. `publish` makes a new version of the model; `used` lists the
# updates that it is made of. `fedsim.check_number` and similar functions reject wrong settings with a one-line
# message:

# %%
try:
    Cautious(radius=-1)
except fedsim.ConfigError as error:
    print(error)


# %% [markdown]
# ## A problem with a known solution
#
# In `Quadratic` every client has its own quadratic function. The optimum is known, gradients are exact, and a few
# thousand updates take a second.


# %%
def on_quadratics(strategy, rounds=200):
    return fedsim.simulate(
        strategy,
        problem=fedsim.Quadratic(),
        system=fedsim.System(compute=LognormalCompute(mean=0.1, sigma=1.0)),
        stop=fedsim.Stop(rounds=rounds),
        clients=20,
        cohort=5,
        eval_every=10,
    )


rule = fedsim.LocalSGD(lr=0.05, steps=5)
for radius in (1.0, 10.0, 1e9):
    run = on_quadratics(Cautious(rule, radius=radius))
    print(f"radius {radius:<6g} squared distance to the optimum {run.metrics['distance'].iloc[-1]:.4f}")

# %% [markdown]
# For a huge radius the method must equal FedAsync with a constant weight and without a proximal term: the same
# schedule and the same models.

# %%
ours = on_quadratics(Cautious(rule, radius=1e15))
theirs = on_quadratics(FedAsync(rule, staleness="constant", rho=0.0))
assert ours.manifest["events_sha256"] == theirs.manifest["events_sha256"], "the schedules differ"
for name in ours.model:
    torch.testing.assert_close(ours.model[name], theirs.model[name], rtol=0, atol=1e-12)
print("agrees with FedAsync")

# %% [markdown]
# ## Real images, and worker processes
#
# The class is defined in this notebook. fedsim sends its code to the workers of a Ray pool, and the results do not
# depend on where the training runs.


# %%
def on_images(pool):
    return fedsim.simulate(
        Cautious(fedsim.LocalSGD(lr=0.1, batch_size=50), radius=5.0),
        system=fedsim.System(compute=LognormalCompute(mean=0.1, sigma=1.0)),
        pool=pool,
        stop=fedsim.Stop(rounds=20),
        clients=50,
        eval_every=5,
    )


here = on_images(None)
elsewhere = on_images(RayPool(workers=2))
assert here.manifest["model_sha256"] == elsewhere.manifest["model_sha256"]
print(here.metrics[["round", "time", "accuracy"]].to_string(index=False))
assert here.metrics["accuracy"].iloc[-1] > 0.6  # chance is 0.1

# %% [markdown]
# ## From here to the command line
#
# Put the class into `cautious.py`, and its settings into `cautious.yaml` in the same folder:
#
# ```yaml
# # Lower weights for models that are far from the global model
# _target_: cautious.Cautious
# alpha: 0.6  # weight of a model that equals the global model
# radius: 1.0  # distance at which the weight is halved
# concurrency: null  # tasks in flight; null is the cohort
# ```
#
# In that folder, `fedsim run -m strategy=cautious,fedasync strategy.alpha=0.3,0.6 seed=0,1,2` runs a sweep over it.
