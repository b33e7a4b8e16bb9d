"""A supernode whose clock is wrong takes the superlink's time, and so do the processes of its tasks."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from types import SimpleNamespace
from unittest import mock

import httpx
import pytest
from flwr.common import now
from flwr.common.constant import SYSTEM_TIME_TOLERANCE, TIMESTAMP_HEADER, TIMESTAMP_TOLERANCE
from flwr.supercore.primitives.asymmetric import generate_key_pairs
from flwr.supernode.node_auth_http_interceptor import NodeAuthHttpInterceptor

from fedsim.flower import internals
from fedsim.flower.programs import node_clock

NOW = datetime(2030, 1, 1, tzinfo=UTC)


@pytest.fixture(autouse=True)
def supernode() -> Iterator[None]:
    """A supernode whose clock stands still."""
    still = SimpleNamespace(now=lambda tz: NOW)
    with (
        mock.patch.object(node_clock, "datetime", still),
        internals.replaced("node_signs", internals.node_signs),
        internals.replaced("clock_of_flower", SimpleNamespace(datetime=still, UTC=UTC)),
    ):
        node_clock.follow_superlink()
        yield


def statuses(superlink_time: datetime, knows_key: bool = True, date: str | None = None) -> list[int]:
    """Send a request to a superlink that has Flower's tolerances; return its answer to each attempt."""
    answers = []

    def superlink(context) -> httpx.Response:
        age = (superlink_time - datetime.fromisoformat(context.request.headers[TIMESTAMP_HEADER])).total_seconds()
        is_valid = knows_key and -SYSTEM_TIME_TOLERANCE < age < TIMESTAMP_TOLERANCE + SYSTEM_TIME_TOLERANCE
        answers.append(200 if is_valid else 401)
        return httpx.Response(answers[-1], headers={"date": date or format_datetime(superlink_time, usegmt=True)})

    request = SimpleNamespace(request=httpx.Request("POST", "http://127.0.0.1/"))
    assert NodeAuthHttpInterceptor(*generate_key_pairs()).intercept(request, superlink).status_code == answers[-1]
    return answers


@pytest.mark.parametrize("ahead", [6, 7200, -400])
def test_a_rejected_node_and_its_tasks_take_the_time_of_the_superlink(ahead: int) -> None:
    own_clock, there = internals.clock_of_flower, NOW - timedelta(seconds=ahead)
    assert (statuses(there), statuses(there)) == ([401, 200], [200])
    offset = node_clock.offset_seconds()
    with internals.replaced("clock_of_flower", own_clock):  # as in the process of the tasks
        node_clock.shift(offset)
        assert now() == there
    assert statuses(NOW + timedelta(days=1)) == [401, 200]  # one of the clocks was set meanwhile


def test_the_clock_stays_if_it_is_not_the_reason() -> None:
    assert statuses(NOW + timedelta(seconds=100)) == [200]
    assert statuses(NOW, knows_key=False) == [401]
    assert statuses(NOW - timedelta(days=1), date="no date") == [401]
    assert node_clock.offset_seconds() == 0
