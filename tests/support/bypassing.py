"""Strategies whose clients' numbers leave them in each possible way."""

import json

import torch

import fedsim
from fedsim.simulation.selection import Selection
from fedsim.strategies.fedavg import FedAvg

CLIENTS = 4


class Probed(fedsim.LocalSGD):
    """Also uploads the vector 1, 2, ..., d."""

    def payload_spec(self, layout):
        return super().payload_spec(layout) | {"probe": fedsim.TensorSpec((layout.size,), layout.dtype)}

    def finish(self, ctx, x):
        return super().finish(ctx, x) | {"probe": torch.ones_like(x).cumsum(-1)}


class Ways(FedAvg):
    """FedAvg that also does what the words in ``ways`` say."""

    calls_aggregator = True

    def __init__(self, ways=""):
        rule = Probed if "probe" in ways else fedsim.LocalSGD
        super().__init__(rule(steps=1, keep_model="state" in ways), "uniform")
        self.ways, self.probes = ways, []

    def dispatch(self, fed, clients):
        if "aside" in self.ways:  # the round does not wait for this task, and rejects its reply
            fed.dispatch(clients[:1], transfer=False)
            clients = clients[1:]
        return fed.dispatch(clients, transfer="local" not in self.ways)

    def aggregate(self, fed, replies):
        for reply in replies:
            client, other = reply.client, (reply.client + 1) % fed.clients
            if "peer" in self.ways:
                fed.send(client, other, x=reply["delta"])
            if "server" in self.ways:
                fed.send(client, fedsim.SERVER, **fed.layout.split(reply["delta"]))
            if "number" in self.ways:
                fed.send(client, fedsim.SERVER, "loss", norm=reply["delta"].norm())
            if "tag" in self.ways:
                fed.send(client, other, reply["delta"].sum().item())
            if "down" in self.ways:
                fed.send(fedsim.SERVER, client, x=fed.model)
            if "probe" in self.ways:
                self.probes.append(reply["probe"])
            if "state" in self.ways and fed.version:
                fed.state(client, "own")
        if "gossip" in self.ways:
            fed.exchange(torch.stack([reply["delta"] for reply in replies]), torch.full((CLIENTS, CLIENTS), 0.25))
        return super().aggregate(fed, replies)

    def metrics(self, fed):
        return {"kept": len(fed.client_states("own"))}


class Gossiping(Ways):
    def on_exchange(self, fed, vectors, tag):
        pass


class ByLoss(Selection):
    """Reads losses, and does not declare it."""

    def choose(self, sim, idle, k):
        return idle[sim.report_losses(idle).argsort()[:k]]


def as_of_release(folder, release):
    """Return a stored run after naming a release of format 2 in its files."""
    for file in folder.glob("*.json"):
        if "fedsim" in (content := json.loads(file.read_text())):
            file.write_text(json.dumps(content | {"fedsim": release, "format": 2}))
    return fedsim.load(folder)


def simulate(strategy, rounds=3, **more):
    torch.manual_seed(0)
    problem = fedsim.Classification((torch.randn(160, 4), torch.arange(160) % 3), torch.nn.Linear(4, 3), validation=0)
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=rounds), clients=CLIENTS, cohort=CLIENTS, **more)
