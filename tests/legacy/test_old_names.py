"""The modules, names, arguments and hooks of the first release work, and give its results."""

from __future__ import annotations

import inspect
import json
import pickle
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from support.first_release import PROGRAMS, RELEASE, last_numbers

import fedsim
from fedsim.data.partitions import Iid
from fedsim.devices import LognormalCompute
from fedsim.devices.compute import Compute, UniformCompute
from fedsim.devices.network import ConstantNetwork, Network
from fedsim.legacy.names import TODAY
from fedsim.legacy.settings import translate
from fedsim.legacy.table import MEMBERS, FedsimDeprecationWarning
from fedsim.optimizers import ExponentialDecay
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedau import FedAU
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold

pytestmark = pytest.mark.filterwarnings("ignore::fedsim.legacy.table.FedsimDeprecationWarning")

NAMES = {key: value for key, value in json.loads((RELEASE / "names.json").read_text()).items() if "=" not in key}


def simulate(strategy: fedsim.Strategy, **arguments: Any) -> fedsim.Run:
    arguments.setdefault("system", fedsim.System(LognormalCompute(), ConstantNetwork()))
    return fedsim.simulate(strategy, fedsim.Quadratic(3), stop=fedsim.Stop(3), clients=5, cohort=2, **arguments)


def assert_same(one: fedsim.Run, other: fedsim.Run) -> None:
    assert one.summary["time"] == other.summary["time"]
    torch.testing.assert_close(one.model, other.model, rtol=0, atol=1e-12)


def test_every_name_of_the_table_imports_with_one_warning_at_the_users_line() -> None:
    for dotted, today in TODAY.items():
        module, _, name = dotted.rpartition(".")
        found: dict[str, Any] = {}
        with warnings.catch_warnings(record=True, action="always") as caught:
            exec(compile(f"from {module} import {name}", "script.py", "exec"), found)
        ours = [each for each in caught if each.category is FedsimDeprecationWarning]
        said = [(each.filename, str(each.message).partition("; use ")[0]) for each in ours]
        is_there_again = name in vars(import_module(module))  # such as fedsim.pool.base.Pool
        assert said == ([] if is_there_again else [("script.py", f"{dotted} is deprecated")])
        home, _, new = today.rpartition(".")
        assert found[name] is getattr(import_module(home), new)


def test_every_name_of_the_table_is_translated_as_a_stored_target() -> None:
    """Also those whose modules exist again, so that old and new runs of the same class have the same settings."""
    for dotted, today in TODAY.items():
        config = {"partition": {"_target_": dotted}}
        assert translate(config, {}) == [(dotted, today)]
        assert config["partition"]["_target_"] == today


def test_other_names_stay_unknown() -> None:
    with pytest.raises(ImportError):
        from fedsim.system.compute import Gamma  # noqa: F401
    with pytest.raises(ModuleNotFoundError):
        import_module("fedsim.system.gpu")
    assert not hasattr(fedsim, "numbers")


def test_every_top_level_name_exists_and_few_have_lost_arguments() -> None:
    lost = {}
    for name, arguments in NAMES.items():
        value = getattr(fedsim, name)
        accepted = inspect.signature(value).parameters if arguments else {}
        if not any(each.kind is each.VAR_KEYWORD for each in accepted.values()):
            lost[name] = " ".join(each for each in arguments if each not in accepted)
    # All are translated: see the next test, and for Run test_old_analysis.py.
    assert {name: each for name, each in lost.items() if each} == {
        "Compass": "least_steps most_steps",
        "Round": "selection",
        "Run": "logs client_columns model summary",
        "Synchronous": "over_selection deadline selection stragglers",
        "simulate": "labels",
        **dict.fromkeys(("ControlVariateSGD", "LocalSGD", "SAM"), "lr_decay keep"),
    }


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (
            lambda: fedsim.LocalSGD(lr_decay=0.5, keep=True),
            fedsim.LocalSGD(schedule=ExponentialDecay(0.5), keep_model=True),
        ),
        (lambda: fedsim.SAM(lr_decay=1.0), fedsim.SAM()),
        (lambda: fedsim.LocalSGD().replace(sends="model"), fedsim.LocalSGD().replace(uploads="model")),
        (lambda: fedsim.LocalSGD(lr_decay=0.5).lr_decay, 0.5),
        (lambda: fedsim.Round(selection="online"), fedsim.Round(sampling="online")),
        (lambda: FedAvg(None, "uniform", 1.0, 1.5, 9.0, "fixed", "late").round, fedsim.Round(1.5, 9.0, None, "late")),
        (lambda: FedAU(None, 5, 0.5, 9.0).round, fedsim.Round(deadline=9.0)),
        (lambda: Scaffold(selection="binomial").round, fedsim.Round(sampling="binomial")),
        (lambda: FedBuff(weighting="equal").weighting, "uniform"),
        (lambda: fedsim.Compass(least_steps=3, most_steps=4).max_steps, 4),
        (lambda: fedsim.Classification(None, None, Iid(), 0.3, 0.0, 0.2).client_test, 0.2),
        (lambda: fedsim.number("radius", 1e300, above=0), 1e300),
        (lambda: fedsim.whole("n", 3.0, least=3, most=3), 3),
        (lambda: simulate(FedAvg(), labels={"strategy": "mine"}).manifest["strategy"], "mine"),
    ],
)
def test_old_arguments_warn_and_mean_todays(old: Callable[[], Any], new: Any) -> None:
    with pytest.warns(DeprecationWarning, match="is deprecated; use"):
        assert old() == new


def test_wrong_old_arguments_are_rejected() -> None:
    with pytest.raises(fedsim.ConfigError, match=r"rate=0\.5: must be a number >= 1"):
        fedsim.number("rate", 0.5, least=1)
    with pytest.raises(fedsim.ConfigError, match="give round alone"):
        FedAvg(deadline=3.0, round=fedsim.Round())


def test_every_old_member_has_a_successor() -> None:
    for path, members in MEMBERS.items():
        module, _, name = f"fedsim.{path}".rpartition(".")
        kind = getattr(import_module(module), name)
        owner = kind() if name in ("Compass", "Cyclic", "LocalSGD", "Markov") else kind
        assert all(
            hasattr(owner, new) or new in inspect.signature(kind).parameters
            for new in members.values()
            if "." not in new
        )


@pytest.mark.parametrize("name", PROGRAMS)
def test_programs_give_the_results_of_the_release(name: str) -> None:
    expected = json.loads((RELEASE / "results.json").read_text())[name]
    assert last_numbers(PROGRAMS[name]().model) == pytest.approx(expected, abs=1e-6)


def test_todays_names_cause_no_warning_even_if_a_users_setting_has_an_old_name() -> None:
    with warnings.catch_warnings(action="error", category=FedsimDeprecationWarning):

        @dataclass
        class Sparse(fedsim.LocalSGD):
            keep: float = 0.1

        class Mine(FedAvg):
            def settle(self, fed: fedsim.Federation, debt: float) -> None:
                raise AssertionError

        rule = Sparse(keep=0.5).replace(keep=0.25)
        assert (rule.keep, rule.keep_model) == (0.25, False)
        assert_same(simulate(Mine(rule)), simulate(FedAvg()))


def test_an_old_scheduler_is_called_and_can_call_its_base() -> None:
    with pytest.warns(DeprecationWarning, match="overriding settle in Counting") as caught:

        class Counting(FedBuff):
            calls = 0

            def settle(self, fed: fedsim.Federation) -> None:
                self.calls += 1
                super().settle(fed)

    class Again(Counting):
        def settle(self, fed: fedsim.Federation) -> None:
            assert fed.presence.tolist() == [1.0] * 5
            assert fed.kept("own") == {}
            super().settle(fed)

    assert caught[0].filename == __file__
    strategy = Again()
    assert_same(simulate(strategy), simulate(FedBuff()))
    assert strategy.calls > 6


def test_an_override_that_is_no_longer_called_is_announced() -> None:
    with pytest.warns(DeprecationWarning, match="Own.own_problem is not called any more.*ServerProgram"):

        class Own(fedsim.Strategy):
            def own_problem(self) -> None:
                return None


def test_a_strategy_can_open_and_close_rounds_itself_and_be_resumed(tmp_path: Path) -> None:
    class ByHand(fedsim.Strategy):
        def __init__(self) -> None:
            super().__init__()
            self.round = fedsim.Round(deadline=90.0)

        def on_reply(self, fed: fedsim.Federation, reply: fedsim.Reply) -> None:
            self.round.receive(fed, reply)

        def on_timer(self, fed: fedsim.Federation, timer: fedsim.Timer) -> None:
            self.round.expire(timer)

        def settle(self, fed: fedsim.Federation) -> None:
            if self.round.over:
                if replies := self.round.close(fed):
                    fed.publish(fed.model + fedsim.mean_update(replies, "samples"), used=replies)
                self.round.open(fed)

    def fail(sim: Any) -> None:
        if sim.round == 2:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        simulate(ByHand(), out=tmp_path / "run", observer=fail, checkpoint=fedsim.CheckpointSchedule(events=1))
    assert_same(simulate(ByHand(), out=tmp_path / "run", resume=True), simulate(FedAvg()))


def test_a_synchronous_strategy_reads_the_number_of_its_round() -> None:
    seen = []

    class Numbered(fedsim.Synchronous):
        def __init__(self) -> None:
            super().__init__(None, 1.0, 90.0, "fixed", "cancel")

        def aggregate(self, fed: fedsim.Federation, replies: Any) -> torch.Tensor:
            seen.append([(self.round.number, self.round.deadline) for _ in replies])
            return fed.model - self.rate * fedsim.mean_direction(replies, self.rate)

    with pytest.warns(FedsimDeprecationWarning, match=r"the state of self\.round in Numbered"):
        assert_same(simulate(Numbered()), simulate(FedAvg(weighting="uniform")))
    assert seen == [[(number, 90.0)] * 2 for number in (1, 2, 3)]


def test_other_uses_of_the_word_round_are_not_deprecated(recwarn: pytest.WarningsRecorder) -> None:
    seen: list[Any] = []

    class Comparing(FedAvg):
        def aggregate(self, fed: fedsim.Federation, replies: Any, number: int = 2) -> torch.Tensor:
            seen.append((fed.round == number, round(number / 3), {"round": number}, fed.round, replies))
            return super().aggregate(fed, replies)

    class Recording(FedAvg):
        def aggregate(self, fed: fedsim.Federation, replies: Any) -> torch.Tensor:
            round = SimpleNamespace(replies=replies, deadline=self.round.deadline)
            return super().aggregate(fed, round.replies)

    assert_same(simulate(Comparing()), simulate(Recording()))
    assert "round" not in vars(Comparing)
    assert not [each for each in recwarn if each.category is FedsimDeprecationWarning]


def test_old_base_classes_give_todays_methods() -> None:
    class Afa(fedsim.Anarchic):
        def on_reply(self, fed: fedsim.Federation, reply: fedsim.Reply) -> None:
            fed.publish(fed.model - 0.3 * reply["gradient"], used=[reply])

    assert_same(simulate(Afa(most_steps=4, pause=0.5)), simulate(AfaCd(buffer_size=1, max_steps=4, pause=0.5)))

    @dataclass
    class Steps(fedsim.ControlVariateSGD):
        def direction(self, ctx: fedsim.Context, x: torch.Tensor, batch: Any) -> torch.Tensor:
            return self.counted_gradient(ctx, x, batch) - ctx.state["control"] + ctx.message["control"]

    local = fedsim.SAM(steps=2)
    old = Scaffold(local)
    old.jobs["train"] = Steps.around(local)
    assert_same(simulate(old), simulate(Scaffold(local)))


def test_old_device_models_and_topologies_take_effect() -> None:
    class Speeds(Compute):
        def speeds(self, clients: int, draw: fedsim.Draw) -> Any:
            return np.full(clients, 0.25)

    class Links(Network):
        def prepare(self, clients: int, randomness: Any) -> None:
            self.down_bytes_per_second = self.up_bytes_per_second = np.full(clients, 125.0)

    class Graph(fedsim.Ring):
        def mixing_matrix(self, nodes: int, draw: fedsim.Draw) -> torch.Tensor:
            return super().mixing_matrix(nodes, draw)

    today = fedsim.System(UniformCompute(0.25, 0.25), ConstantNetwork(0.001, 0.001, 0.0))
    old = simulate(DFedAvg(topology=Graph()), system=fedsim.System(Speeds(), Links()))
    assert_same(old, simulate(DFedAvg(), system=today))


def test_a_rule_with_old_arguments_can_be_sent_to_workers() -> None:
    rule = fedsim.ControlVariateSGD.around(fedsim.SAM(lr_decay=0.5))
    assert vars(pickle.loads(pickle.dumps(rule))) == vars(rule)


def test_dispatch_takes_its_old_keywords_with_a_warning_at_the_users_line() -> None:
    class Local(FedBuff):
        def schedule(self, fed: Any) -> None:
            fed.dispatch(fed.idle(), None, 7, tag="mine", local=True)

    with pytest.warns(FedsimDeprecationWarning, match=r"dispatch\(local=\).*use transfer=False") as caught:
        events = simulate(Local()).events
    assert caught[0].filename == __file__
    assert set(zip(events.tag, events.steps, events.down_bytes, strict=True)) == {("mine", 7, 0)}
