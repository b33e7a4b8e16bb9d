"""Three sites with tables of their own, on which logistic regression has three different finite optima."""

from __future__ import annotations

import numpy as np
import pandas as pd

from support.grids import grid_of

ROWS = (40, 60, 100)


def site_table(site, rows=None):
    """The first rows of a site's endless table."""
    rows = ROWS[site] if rows is None else rows
    labels = np.resize([0, 1, 2, site % 3, site % 3], rows)
    values = np.random.default_rng(site).normal(size=(rows, 2)) + 0.5 * np.eye(3)[labels, :2]
    return pd.DataFrame(values.round(4), columns=["u", "v"]).assign(label=np.array(list("abc"))[labels])


def give(grid, site, table):
    """Let a node read this table from its next message on. The path is new, because this process caches learners."""
    path = grid.folder / f"{site}-{len(table)}.csv"
    table.to_csv(path, index=False)
    grid.nodes[1000 + site].config["data"] = str(path)


def sites_grid(folder, *overrides, speeds=(1.0, 1.0, 1.0), **settings):
    folder.mkdir(exist_ok=True)
    site_table(9, 200).to_csv(folder / "server.csv", index=False)
    for site in range(3):
        site_table(site).to_csv(folder / f"{site}.csv", index=False)
    data = "problem=classification", "data=table", f"data.path={folder}/server.csv", "data.label=label", "partition=iid"
    model = () if "problem=pca" in overrides else ("model=logistic",)
    settings = {"node_data": f"{folder}/{{client}}.csv", "wait_seconds": 2.0, "poll_seconds": 1.0, **settings}
    words = *data, *model, "local.batch_size=500", "local.lr=0.5", *overrides
    grid = grid_of(folder, *{each.partition("=")[0]: each for each in words}.values(), speeds=speeds, **settings)
    grid.folder = folder
    return grid


def joins_late(grid, site=2, seconds=7.5):
    node = grid.nodes.pop(1000 + site)
    grid.clock.later(seconds, lambda: grid.nodes.update({1000 + site: node}))


def grows(grid, site=2, seconds=7.5):
    give(grid, site, site_table(site, 15))
    grid.clock.later(seconds, lambda: give(grid, site, site_table(site)))
