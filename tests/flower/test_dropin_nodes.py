"""``as_strategy`` with nodes that fail, lie, come late, leave or never reply."""

from __future__ import annotations

import math

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, RecordDict
from support.app_grid import AppGrid, descending

from fedsim import Round, SimulationError
from fedsim.strategies.afa import AfaCs
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedfix import FedFix


def setting(record: str, key: str, value):
    return lambda content: content[record].__setitem__(key, value)


DAMAGE = {
    "non-finite": setting("model", "0", Array(np.array([1, np.nan]))),
    "values beyond": setting("model", "0", Array(np.array([1, 1e300]))),
    "has the shape": setting("model", "0", Array(np.zeros((2, 1)))),
    "unknown array": setting("model", "more", Array(np.zeros(2))),
    "real numbers": setting("model", "0", Array(np.array(["a", "b"]))),
    "no NumPy array": setting("model", "0", Array("float64", (2,), "numpy.ndarray", b"damaged")),
    "lacks the array": lambda content: content["model"].clear(),
    "0 ArrayRecords": lambda content: content.pop("model"),
    "2 ArrayRecords": lambda content: content.__setitem__("other", ArrayRecord()),
    "lack 'num-examples'": lambda content: content.pop("numbers"),
    **{f"num-examples={each}": setting("numbers", "num-examples", each) for each in (0, -1, math.nan, math.inf, [1])},
}


def damaged(grid: AppGrid, damage, nodes: tuple[int, ...] = (102,)) -> AppGrid:
    def tamper(reply: Message) -> list[Message]:
        if reply.metadata.src_node_id in nodes and reply.metadata.message_type == "train":
            damage(reply.content)
        return [reply]

    grid.tamper = tamper
    return grid


@pytest.mark.parametrize("reason", DAMAGE)
def test_a_bad_reply_is_rejected_and_the_others_count(reason: str, caplog) -> None:
    result, run = damaged(AppGrid(descending()), DAMAGE[reason]).serve(FedAvg(), 1)
    assert result.arrays["0"].numpy() == pytest.approx(0.5 * 20 / 30)
    assert result.train_metrics_clientapp[1]["loss"] == pytest.approx(20 / 30)
    assert run.summary["outcomes"]["rejected"] == 1
    assert reason in caplog.text


def test_other_metrics_of_one_node_do_not_end_the_run() -> None:
    def damage(content: RecordDict) -> None:
        content["numbers"]["pair"], content["numbers"]["more"] = 5, 3

    result, _ = damaged(AppGrid(descending()), damage).serve(FedAvg(), 1)
    assert dict(result.train_metrics_clientapp[1]) == {"loss": pytest.approx(1.6), "more": 3,
                                                       "pair": pytest.approx([1, 20 / 30])}  # fmt: skip


@pytest.mark.parametrize("strategy", [FedAvg, FedBuff, FedFix])
def test_a_run_in_which_no_reply_is_valid_ends_with_the_reason(strategy) -> None:
    grid = AppGrid(descending(key="n"))
    with pytest.raises(SimulationError, match=r"no node has sent a valid update.*weighted_by_key"):
        grid.serve(strategy(), 100)
    assert len(grid.sent()) < 20


def test_a_node_that_always_fails_pauses_and_uses_up_no_rounds(caplog) -> None:
    grid = AppGrid(descending(weights=(1, 1)), (5, 5, 0.01))  # the third node has no weight, and raises an error
    _, run = grid.serve(FedBuff(), 4, fraction_evaluate=0)
    assert run.summary["outcomes"]["applied"] == 12
    assert 4 < len(grid.sent(node=102)) < 9
    assert "IndexError: list index out of range" in caplog.text


def test_a_repeated_reply_counts_once() -> None:
    grid = AppGrid(descending())
    expected, _ = AppGrid(descending()).serve(FedBuff())
    grid.tamper = lambda reply: [reply, reply]
    assert grid.serve(FedBuff())[0] == expected


@pytest.mark.parametrize("strategy", [FedAvg, FedBuff])
def test_a_late_node_becomes_a_client(strategy) -> None:
    grid = AppGrid(descending(), (1, 1, 1, 1))
    grid.spans = {100: (2, math.inf), 102: (5, math.inf), 103: (5, math.inf)}
    result, run = grid.serve(strategy(), 8)
    assert grid.pushed[0][0] >= 2  # min_available_nodes
    assert run.clients.samples.tolist() == [10, 20, 70, 5]
    assert run.clients.applied.min() >= 3
    assert list(result.train_metrics_clientapp) == list(range(1, 9))


@pytest.mark.parametrize(("strategy", "settings"), [(FedFix, {}), (lambda: AfaCs(max_steps=2), {"steps_key": "work"})])
def test_a_strategy_that_needs_the_number_of_clients_takes_late_nodes_in_free_places(strategy, settings, caplog):
    def applied(spans: dict, **more) -> dict:
        grid = AppGrid(descending())
        grid.spans = {102: (4, math.inf), **spans}
        clients = grid.serve(strategy(), 10, **settings, **more)[1].clients
        return dict(zip(clients.node, clients.applied > 0, strict=True))

    assert applied({}, clients=3) == {"100": True, "101": True, "102": True}
    assert applied({100: (0, 3)}) == {"102": True, "101": True}
    assert "is not used" not in caplog.text
    assert applied({}) == {"100": True, "101": True}
    assert caplog.text.count("node 102 is not used") == 1


def test_a_round_does_not_wait_for_a_node_that_has_left() -> None:
    grid = AppGrid(descending(), (1, 1, 500))
    grid.spans = {102: (0, 3)}
    _, run = grid.serve(FedAvg())
    assert run.summary["outcomes"] == {"applied": 6, "interrupted": 1, "pending": 2}
    assert grid.now < 10


def test_a_run_whose_nodes_have_all_left_ends() -> None:
    grid = AppGrid(descending())
    grid.spans = dict.fromkeys((100, 101, 102), (0, 2))
    with pytest.raises(SimulationError, match=r"nothing has happened for 20.*0 of 3 clients online"):
        grid.serve(FedBuff(), 100, {"timeout": 20})
    with pytest.raises(SimulationError, match="min_available_nodes=2: 0 are connected after 20"):
        grid.serve(FedBuff(), 100, {"timeout": 20})


@pytest.mark.parametrize("strategy", [FedBuff, FedFix])
def test_an_asynchronous_run_does_not_wait_for_a_silent_node(strategy) -> None:
    grid = AppGrid(descending(), (1, 1, math.inf))
    result, _ = grid.serve(strategy(), 3)
    assert 3 in result.evaluate_metrics_clientapp
    assert grid.now < 100  # the timeout is an hour


def test_a_late_reply_is_collected_and_not_used_and_its_node_works_again() -> None:
    grid = AppGrid(descending(), (1, 1, 7))

    def recover(reply: Message) -> list[Message]:
        if reply.metadata.src_node_id == 102:
            grid.seconds[102] = 1
        return [reply]

    grid.tamper = recover
    _, run = grid.serve(FedAvg(), 8, {"timeout": 5}, fraction_evaluate=0)
    outcomes = run.events[run.events.client == 2].outcome.tolist()
    assert outcomes[:3] == ["dropped", "applied", "applied"]
    assert grid.sent(node=102)[1][0] >= 7


def test_a_straggler_gets_no_message_before_it_has_finished() -> None:
    grid = AppGrid(descending(), (1, 1, 5))
    _, run = grid.serve(FedAvg(round=Round(deadline=2)), 12, fraction_evaluate=0)
    times = [time for time, _ in grid.sent(node=102)]
    assert len(times) > 1
    assert np.diff(times).min() >= 5
    assert run.clients.applied.tolist() == [12, 12, 0]


def test_a_node_that_cannot_evaluate_still_trains(caplog) -> None:
    grid = AppGrid(descending())

    def tamper(reply: Message) -> list[Message]:
        if reply.metadata.message_type == "train" or reply.metadata.src_node_id == 100:
            return [reply]
        if reply.metadata.src_node_id == 101:
            reply.content.clear()
            return [reply]
        return []

    grid.tamper = tamper
    result, run = grid.serve(FedAvg(), 3, {"timeout": 5})
    assert run.clients.applied.tolist() == [3, 3, 3]
    assert [each["accuracy"] - each["mean"] for each in result.evaluate_metrics_clientapp.values()] == [0, 0, 0]
    assert "node 101 has not evaluated round 3: its metrics lack" in caplog.text
    assert "node 102 has not evaluated round 3: no reply within timeout=5 s" in caplog.text
