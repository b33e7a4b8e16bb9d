"""``time`` and ``datetime`` in the modules of a Flower app are virtual; everybody else's are real."""

from __future__ import annotations

import copy
import datetime
import json
import pickle
import time
import time as watch
from datetime import date
from datetime import datetime as moment
from functools import singledispatch
from time import monotonic_ns, perf_counter, sleep

import pytest
from support import Given
from support.flower_apps import answering, asker, flower, folder, to

import fedsim
from fedsim.devices import Faults, network
from fedsim.flower.simulated import FlowerApp

CLOCKS = {
    "import time": "time.sleep(5); now = time.time()",
    "import time as t": "t.sleep(5); now = t.time_ns() / 1e9",
    "from time import sleep, time": "sleep(5); now = time()",
    "from time import sleep, monotonic as time": "sleep(5); now = time()",
    "from time import sleep, monotonic_ns": "sleep(5); now = monotonic_ns() / 1e9",
    "from time import *": "sleep(5); now = perf_counter()",
    "import time, datetime": "time.sleep(5); now = datetime.datetime.now().timestamp()",
    "import time, datetime as d": "time.sleep(5); now = d.datetime.utcnow().replace(tzinfo=d.timezone.utc).timestamp()",
    "from datetime import datetime, UTC; from time import sleep": "sleep(5); now = datetime.now(UTC).timestamp()",
    "from datetime import datetime as D; from time import sleep": "sleep(5); now = D.today().timestamp()",
    "from time import strftime, sleep": "sleep(5); now = float(strftime('%S'))",
    "import time as clock": "clock.sleep(5); now = float(clock.ctime().split()[3].split(':')[2])",
    "from time import localtime, gmtime, sleep": "sleep(5); now = gmtime()[5]; assert localtime()[5] == now",
}
"""Ways to import a clock, and to wait five seconds and read it."""

SERVER = """
from flwr.serverapp import ServerApp
import importlib, json, pathlib, time

BEGAN = time.time(), time.perf_counter()
app = ServerApp()

@app.main()
def main(grid, context):
    seen = [[time.time() - BEGAN[0], time.perf_counter() - BEGAN[1], BEGAN[0]]]
    for n in range({count}):
        before = grid.sim.now
        now = importlib.import_module(f"small_app.way_{{n}}").look()
        seen.append([now - before, grid.sim.now - before])
    pathlib.Path("seen.json").write_text(json.dumps(seen))
"""

CLIENT = "from flwr.clientapp import ClientApp; app = ClientApp()"


@pytest.fixture(scope="module")
def seen(tmp_path_factory):
    """What an app in a folder sees of the clock: since it was imported, and by each of the ways above."""
    path = tmp_path_factory.mktemp("clocks")
    app = folder(path / "app", SERVER.format(count=len(CLOCKS)), CLIENT)
    for n, (imports, wait) in enumerate(CLOCKS.items()):
        code = f"{imports}\n\ndef look():\n    {wait}\n    return now\n"
        (app / "small_app" / f"way_{n}.py").write_text(code)
    with pytest.MonkeyPatch.context() as changes:
        changes.chdir(path)
        fedsim.simulate(FlowerApp(str(app)), clients=2)
    return json.loads((path / "seen.json").read_text())


@pytest.mark.parametrize("imports", CLOCKS)
def test_every_way_to_import_the_clock_gives_the_virtual_one(imports, seen):
    shown, passed = seen[1 + list(CLOCKS).index(imports)]
    assert passed == 5
    assert (round(shown) - seen[0][2]) % 60 == 5 or shown == 1_000_005


def test_a_module_reads_the_same_clock_while_it_is_imported(seen):
    assert seen[0][:2] == pytest.approx([0, 0], abs=1e-5)


def test_modules_of_python_that_put_an_app_together_have_it_while_it_runs():
    seen = []

    def main(grid):
        import time as inner

        before = watch.time(), perf_counter(), monotonic_ns(), moment.now(), inner.time_ns()
        sleep(7)
        time.sleep(0.5)
        after = watch.time(), perf_counter(), monotonic_ns(), moment.now(), inner.time_ns()
        seen.extend(later - earlier for earlier, later in zip(before, after, strict=True))
        seen.append(date.today())

    real = time, watch, sleep, moment, date
    flower(main)
    assert [seen[0], seen[1]] == pytest.approx([7.5, 7.5], abs=1e-5)
    assert seen[3] == pytest.approx(datetime.timedelta(seconds=7.5), abs=datetime.timedelta(microseconds=5))
    assert [seen[2], seen[4]] == pytest.approx([7.5e9, 7.5e9], abs=1e4)
    assert abs((seen[5] - datetime.date(2000, 1, 1)).days) <= 1  # as the machine's time zone has it
    assert (time, watch, sleep, moment, date) == real
    assert (sleep, moment) == (time.sleep, datetime.datetime)
    assert moment.now().year > 2000


DATED = """
from datetime import datetime
from pathlib import Path
from flwr.serverapp import ServerApp
import time

app = ServerApp()

@app.main()
def main(grid, context):
    Path("outputs", datetime.now().strftime("%Y-%m-%d/%H-%M-%S")).mkdir(parents=True, exist_ok=False)
    Path("results").mkdir(exist_ok=True)
    Path("results", time.strftime("%Y%m%d-%H%M%S.txt")).open("x").close()
"""


def test_an_app_that_names_its_results_by_the_date_runs_again(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    app = folder(tmp_path / "app", DATED, CLIENT)
    for seed, rounds in ((0, 2), (0, 2), (0, 3), (1, 2)):
        fedsim.simulate(FlowerApp(str(app), {"rounds": rounds}), seed=seed, clients=2)
    days = sorted(each.name for each in tmp_path.glob("outputs/*"))
    begin = datetime.date.fromisoformat(days[0])
    assert abs((begin - datetime.date(2000, 1, 1)).days) <= 1
    assert days == [str(begin + datetime.timedelta(days=day)) for day in range(4)]
    # Runs that begin together see the same days taken, and differ in the time.
    assert len({each.name for each in tmp_path.glob("outputs/*/*")}) == 3


@singledispatch
def kind(value):
    return "other"


@kind.register
def _(value: datetime.datetime):
    return "datetime"


def test_what_an_app_makes_of_datetime_are_ordinary_objects():
    seen = []

    def main(grid):
        class Mine(moment):
            pass

        now, mine = moment.now(), Mine.now()
        seen.extend([now, moment(2020, 2, 3), moment.fromisoformat("2020-02-03"), moment.strptime("2020", "%Y")])
        assert all(isinstance(each, moment) and isinstance(each, date) for each in seen)
        assert type(now) == moment  # noqa: E721
        assert {moment: 1}[type(now)] == 1
        assert issubclass(moment, date)
        assert type(mine) is Mine
        assert isinstance(mine, moment)
        assert not isinstance(now, Mine)
        assert not isinstance(date.today(), moment)
        assert isinstance(datetime.datetime.max, moment)

    flower(main)
    assert {type(each) for each in seen} == {datetime.datetime}
    assert pickle.loads(pickle.dumps(seen)) == copy.deepcopy(seen) == seen
    assert kind(seen[0]) == "datetime"


def test_an_app_that_gives_up_by_the_clock_gets_the_replies_that_were_there_by_then():
    seen = []

    def main(grid):
        deadline = time.time() + 10
        waiting = set(grid.push_messages([to(client) for client in range(4)]))
        while waiting and time.time() < deadline:
            for reply in grid.pull_messages(waiting):
                waiting.remove(reply.metadata.reply_to_message_id)
                seen.append(asker(reply))
            time.sleep(1)

    flower(main, system={"compute": Given(3.0, 11.0, 12.0, 13.0)})
    assert seen == [0]


def slow(seconds, wait=None):
    """Client 1 takes that much longer than its local step."""

    def work(message, context):
        if context.node_config["partition-id"] == 1:
            (wait or time.sleep)(seconds)
        return message.content["arrays"]

    return answering(work=work)


@pytest.mark.parametrize("clients", [2, 40])  # few tasks are planned one by one, many as arrays
def test_a_client_that_sleeps_takes_that_long_in_virtual_time(clients):
    link = network.ConstantNetwork(down=8e-6, up=4e-6, latency=0.5)

    def main(grid):
        grid.send_and_receive([to(client) for client in range(clients)])

    events = flower(main, slow(600), system={"network": link}, clients=clients).events
    assert (events.computed - events.started).tolist() == [1.0, 601.0] + [1.0] * (clients - 2)
    assert events.arrived[1] == 32.5 + 601 + 64.5
    assert (events.steps == 1).all()


def test_a_client_that_sleeps_may_be_too_late():
    seen = []

    def main(grid):
        seen.extend(asker(each) for each in grid.send_and_receive([to(0), to(1)], timeout=60))

    run = flower(main, slow(600))
    assert seen == [0]
    assert run.summary["time"] == 60


def test_a_client_sees_when_it_got_its_message():
    seen = []

    def work(message, context):
        before = time.monotonic()
        time.sleep(2)
        seen.append((before - 1_000_000, time.monotonic() - before))
        return message.content["arrays"]

    def main(grid):
        time.sleep(7)
        grid.send_and_receive([to(0)])

    link = network.ConstantNetwork(down=8e-6, up=8e-6, latency=0.5)
    run = flower(main, answering(work=work), system={"network": link})
    assert seen == [(7 + 32.5, 2)]
    assert run.events.started.tolist() == [39.5]


def by_looking(seconds):
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass


def test_waiting_by_looking_at_the_clock_takes_time_and_a_few_looks_are_free():
    def main(grid):
        by_looking(0.125)
        grid.send_and_receive([to(0), to(1)])
        assert time.time() < time.time()  # apps divide by what passes while they compute

    events = flower(main, slow(0.125, by_looking)).events
    assert events.dispatched.tolist() == pytest.approx([0.125] * 2, abs=1e-5)
    assert (events.arrived - events.dispatched).tolist() == pytest.approx([1.0, 1.125], abs=1e-5)
    assert events.arrived[0] - events.dispatched[0] == pytest.approx(1.0, abs=1e-12)


def test_a_client_that_drops_out_does_so_within_the_time_it_takes():
    lossy = Faults(dropout=1.0, when="after")
    run = flower(lambda grid: grid.send_and_receive([to(1)]), slow(600), system={"faults": lossy})
    assert run.summary["time"] == 601


def test_sleep_refuses_what_python_refuses():
    def main(grid):
        with pytest.raises(ValueError, match="non-negative"):
            time.sleep(-1)
        with pytest.raises(TypeError):
            time.sleep("1")

    flower(main)


def test_modules_are_imported_as_python_does_it(tmp_path):
    """By calls with named arguments, too, and an app's own module of the same name is its own."""
    server = """
from flwr.serverapp import ServerApp
from .time import mine
from . import datetime
assert (mine, datetime.theirs) == (1, 2)
assert __import__("os", fromlist=["path"]).path is __import__("os.path", globals=globals(), level=0).path
assert __import__("time", globals=globals()).time() < 1e9
app = ServerApp()
app.main()(lambda grid, context: None)
"""
    path = folder(tmp_path / "app", server, CLIENT)
    (path / "small_app" / "time.py").write_text("mine = 1")
    (path / "small_app" / "datetime.py").write_text("theirs = 2")
    assert fedsim.simulate(FlowerApp(str(path)), clients=2).summary["stopped"] == "app"


def test_installed_packages_keep_the_real_clock(tmp_path, monkeypatch):
    packages = tmp_path / "lib" / "site-packages"
    packages.mkdir(parents=True)
    (packages / "installed_clock.py").write_text("import time\n\ndef now():\n    import time\n    return time.time()\n")
    monkeypatch.syspath_prepend(packages)
    seen = []

    def main(grid):
        import installed_clock

        seen.extend([installed_clock.now(), installed_clock.time.time(), time.time()])

    flower(main)
    assert seen[0] > 1.7e9
    assert seen[1] > 1.7e9
    assert 0 <= seen[2] - 946_684_800 < 3600
