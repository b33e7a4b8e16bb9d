"""The flags and the data that the programs share."""

import argparse

import numpy as np

import fedsim
from fedsim.data.partitions import Iid

SIZE = {"clients": 3, "cohort": 2, "stop": fedsim.Stop(rounds=4), "progress": False}


def parse_args():
    parser = argparse.ArgumentParser()
    parser.add_argument("--strength", type=float, default=1.0)
    parser.add_argument("--width", type=int, default=4)
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--milestones", type=int, nargs="*", default=[3])
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--out")
    parser.add_argument("--resume", action="store_true")
    return parser.parse_args()


def classification(model, **settings):
    x = np.random.default_rng(0).normal(size=(60, 5)).astype("float32")
    return fedsim.Classification(fedsim.Dataset.from_arrays(x, (x[:, 0] > 0).astype(int)), model, Iid(), **settings)


def train(strategy, problem, args, **more):
    return fedsim.simulate(strategy, problem, seed=args.seed, out=args.out, resume=args.resume, **SIZE, **more)
