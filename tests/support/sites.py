"""Three sites with tables of their own, on which logistic regression has three different finite optima."""

from __future__ import annotations

import numpy as np
import pandas as pd
from flwr.app import Error, Message

from fedsim.flower.messages import TRAIN
from support.grids import grid_of

ROWS = (40, 60, 100)


def site_table(site, rows=None):
    """The first rows of a site's endless table."""
    rows = ROWS[site] if rows is None else rows
    labels = np.resize([0, 1, 2, site % 3, site % 3], rows)
    values = np.random.default_rng(site).normal(size=(rows, 2)) + 0.5 * np.eye(3)[labels, :2]
    return pd.DataFrame(values.round(4), columns=["u", "v"]).assign(label=np.array(list("abc"))[labels])


def give(grid, site, table):
    """Let a node read this table from its next message on."""
    path = grid.folder / f"{site}.csv"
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


def away(grid, sites, start, end, how="node"):
    """Take the nodes of some sites, or their files, away between two times."""
    nodes = {1000 + site: grid.nodes[1000 + site] for site in sites}
    for number, node in nodes.items():
        if how == "node":
            grid.clock.later(start, lambda number=number: grid.remove(number))
            grid.clock.later(end, lambda: grid.nodes.update(nodes))
        else:
            grid.clock.later(start, lambda node=node: node.config.update(data="exporting.csv"))
            grid.clock.later(end, lambda node=node: node.config.pop("data"))


def failing(grid, fails):
    def tamper(asked, reply):
        is_hit = asked.metadata.message_type == TRAIN and fails(asked.content["task"])
        return Message(Error(2, "CUDA out of memory"), reply_to=asked) if is_hit else reply

    grid.tamper = tamper


def grows(grid, site=2, seconds=7.5):
    give(grid, site, site_table(site, 15))
    grid.clock.later(seconds, lambda: give(grid, site, site_table(site)))
