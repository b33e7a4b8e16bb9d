"""An application of Hydra, whose strategy keeps the configuration and a logger."""

import logging

import hydra
from utils import classification, train

import fedsim
from fedsim.problems.models import Mlp
from fedsim.strategies.fedavg import FedAvg


class Server(FedAvg):
    def __init__(self, cfg):
        super().__init__(hydra.utils.instantiate(cfg.client))
        self.cfg, self.log = cfg, logging.getLogger("server")

    def aggregate(self, fed, replies):
        self.log.debug("round %d", fed.round)
        return fed.model + self.cfg.server.step * fedsim.mean_update(replies, "samples")


@hydra.main(config_path=".", config_name="config", version_base=None)
def main(cfg):
    train(Server(cfg), classification(Mlp(cfg.hidden)), cfg, config=cfg)


if __name__ == "__main__":
    main()
