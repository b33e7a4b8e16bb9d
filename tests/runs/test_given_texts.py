"""A checkpoint has no string of the program's objects that the run has not changed."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import dataclass, replace

import pytest
from omegaconf import OmegaConf
from support.stored_runs import stop

import fedsim
from fedsim.aggregation import Mean
from fedsim.simulation.selection import Selection
from fedsim.strategies.fedavg import FedAvg

pytestmark = pytest.mark.usefixtures("signals")

TOKEN = "token-0d41c7e2"


@dataclass
class Options:
    token: str
    rounds: list
    rate: float = 1.0


class Keeping(FedAvg):
    """``keep`` takes from ``args`` what the strategy keeps, and ``advance`` returns that for the next round."""

    def __init__(self, args, keep, advance=None, **more):
        super().__init__(**more)
        self._kept = keep(args)
        self.advance = advance

    def aggregate(self, fed, replies):
        if self.advance is not None:
            self._kept = self.advance(self._kept) or self._kept
        return fed.model + fedsim.mean_update(replies, "samples") / (1 + repr(self._kept).count(TOKEN))


def reorder(kept):
    vars(kept)["rate"] = vars(kept).pop("rate")
    vars(kept)["rounds"] = vars(kept).pop("rounds")


KEPT = {
    "attribute": (lambda args: args.token, None),
    "header": (lambda args: {"headers": [("Authorization", f"Bearer {args.token}")]}, None),
    "bytes": (lambda args: args.token.encode(), None),
    "set": (lambda args: {args.token}, None),
    "copy": (replace, None),
    "copy in each round": (lambda args: args, lambda kept: replace(kept, rate=kept.rate / 2)),
    "reordered": (lambda args: Namespace(rate=1, rounds=2, **{"token": args.token}), reorder),
    "read later": (lambda args: OmegaConf.create({"token": args.token}), lambda kept: getattr(kept, "token", None)),
    "closure": (lambda args: [lambda token=args.token: token], lambda kept: [kept[0]()] if callable(kept[0]) else None),
}


def simulate(strategy, **more):
    return fedsim.simulate(strategy, fedsim.Quadratic(), stop=fedsim.Stop(rounds=6), clients=2, cohort=2, **more)


def check_checkpoints(out):
    files = [*out.glob("checkpoint/checkpoint-*"), out / "run.log"]
    assert len(files) > 1
    assert [path.name for path in files if TOKEN.encode() in path.read_bytes()] == []


def check_resume(run, out):
    schedule = fedsim.CheckpointSchedule(events=2, keep_final=True)
    for resume in (False, True):
        with pytest.raises(KeyboardInterrupt):
            run(out=out, observer=stop, resume=resume, checkpoint=schedule)
        check_checkpoints(out)
    assert run(out=out, resume=True, checkpoint=schedule).manifest["model_sha256"] == run().manifest["model_sha256"]
    check_checkpoints(out)
    log = (out / "run.log").read_text()
    assert log.count("run resumed at") == 2
    assert "not the same string" not in log


@pytest.mark.parametrize("name", KEPT)
def test_a_token_of_the_strategy_is_not_stored(name, tmp_path):
    check_resume(lambda **more: simulate(Keeping(Options(TOKEN, [0]), *KEPT[name]), **more), tmp_path)


class Inserting(FedAvg):
    def __init__(self, args):
        super().__init__()
        self.args = args

    def aggregate(self, fed, replies):
        self.args.rounds.insert(0, fed.round + 1)
        return super().aggregate(fed, replies) * (self.args.token == TOKEN)


def test_a_run_that_goes_on_with_copies_stores_no_token(tmp_path):
    check_resume(lambda **more: simulate(Inserting(Options(TOKEN, [0])), **more), tmp_path)
    assert "goes on with copies" in (tmp_path / "run.log").read_text()


def with_token(base):
    def construct(self, args):
        base.__init__(self)
        self.token = args.token

    return construct


class OwnMean(Mean):
    __init__ = with_token(Mean)


class OwnSelection(Selection):
    __init__ = with_token(Selection)


@dataclass(frozen=True)
class OwnPrivacy(fedsim.GaussianNoise):
    args: Options | None = None


@pytest.mark.parametrize("part", ["aggregator", "selection", "privacy"])
def test_a_token_of_another_part_is_not_stored(part, tmp_path):
    def run(**more):
        args = Options(TOKEN, [])
        if part == "aggregator":
            return simulate(FedAvg(aggregator=OwnMean(args)), **more)
        return simulate(
            FedAvg(weighting="uniform"),
            **{part: {"selection": OwnSelection, "privacy": OwnPrivacy}[part](args=args)},
            **more,
        )

    check_resume(run, tmp_path)


def test_a_checkpoint_keeps_the_strings_of_the_included_parts(tmp_path):
    with pytest.raises(KeyboardInterrupt):
        simulate(FedAvg(), out=tmp_path, observer=stop)
    assert b"reference" not in max(tmp_path.glob("checkpoint/checkpoint-*")).read_bytes()


def test_a_string_that_the_run_has_changed_is_restored(tmp_path):
    args = Namespace(phase="warm-up", seen=[])

    def advance(args):
        args.seen.append(args.phase)
        args.phase = "main"

    with pytest.raises(KeyboardInterrupt):
        simulate(Keeping(args, lambda args: args, advance), out=tmp_path, observer=stop)
    simulate(Keeping(args, lambda args: args, advance), out=tmp_path, resume=True)
    assert args.seen == ["warm-up"] + 5 * ["main"]


def test_a_resume_takes_a_new_token_and_keeps_equal_strings_of_its_own(tmp_path):
    def run(token, rounds, **more):
        strategy = Keeping(Namespace(token=token), lambda args: args.token)
        more |= {"stop": fedsim.Stop(rounds=rounds), "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
        return fedsim.simulate(strategy, fedsim.Quadratic(), out=tmp_path, **more).summary["round"], strategy._kept

    run("rounds", 2)  # as the reason of the stop
    assert run("new", 4, resume=True, allow_changes=True) == (4, "new")
    assert "strategy._kept: is not the same string" in (tmp_path / "run.log").read_text()
