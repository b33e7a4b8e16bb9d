"""A method with a corrected step and a changing local rule, of which releases have stored runs. Do not edit it."""

import fedsim
from fedsim.strategies.fedavg import FedAvg


class Pulled(fedsim.CorrectedSGD):
    def corrected_by(self, ctx):
        return fedsim.Correction(scale=0.9, plus=0.01 * ctx.start)


class Tightening(FedAvg):
    """Raises the proximal term of its local rule in each round."""

    def aggregate(self, fed, replies):
        self.jobs["train"].prox += 0.25
        return super().aggregate(fed, replies)
