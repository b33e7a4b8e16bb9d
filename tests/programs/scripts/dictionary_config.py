"""A dictionary has all options, and an asynchronous method writes to TensorBoard."""

from torch.utils.tensorboard import SummaryWriter
from utils import parse_args, train

import fedsim


class Server(fedsim.Asynchronous):
    def __init__(self, config, writer):
        super().__init__()
        self.config, self.writer = config, writer

    def on_reply(self, fed, reply):
        self.writer.add_scalar("norm", reply["delta"].norm(), fed.version)
        fed.publish(fed.model + self.config["strength"] * reply["delta"], used=[reply])


args = parse_args()
with SummaryWriter(f"board/{args.out}") as writer:
    train(Server(vars(args), writer), fedsim.Quadratic(), args, compression=fedsim.TopK(0.5))
