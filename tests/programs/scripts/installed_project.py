"""The method comes from site-packages."""

from methods import Damped, Decay
from utils import parse_args, train

import fedsim

args = parse_args()
train(Damped(Decay(args.strength)), fedsim.Quadratic(), args)
