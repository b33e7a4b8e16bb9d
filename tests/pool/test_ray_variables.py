"""Ray's variables have better defaults in fedsim, and those of the user win."""

import pytest
from support.clusters import in_namespaces

pytestmark = pytest.mark.xdist_group("ray")

PRIORITY = """
from fedsim.pool.connection import connect, import_ray

os.environ.pop("RAY_worker_niceness", None)
os.environ.update({variables})
own, ray = os.nice(2), import_ray()
with connect(ray, None, 1):
    assert ray.get(ray.remote(lambda: os.nice(0)).remote()) == min(own + {lowered}, 19)
assert os.environ.get("RAY_worker_niceness") == {variables}.get("RAY_worker_niceness")
"""


@pytest.mark.parametrize(("variables", "lowered"), [({}, 0), ({"RAY_worker_niceness": "7"}, 7)])
def test_workers_of_a_private_ray_have_the_priority_of_their_program(variables, lowered, tmp_path):
    in_namespaces(PRIORITY.format(variables=variables, lowered=lowered), tmp_path)


SILENT_NODE = """
import ctypes, pathlib, signal, time, psutil, pytest
from support import wait_until
from support.clusters import Machine
from fedsim.pool.connection import connect, import_ray

Machine(0, cores=0)
node, ray, began = Machine(1), import_ray(), pathlib.Path("began").absolute()

@ray.remote(max_retries=0)
def compute():
    began.touch()
    ctypes.PyDLL(None).sleep(3600)  # like a long operation of a library, this holds Python's lock

with connect(ray, ADDRESS, None):
    call = compute.remote()
    wait_until(began.exists)
    for each in psutil.Process(node.process.pid).children(recursive=True):
        each.send_signal(signal.SIGSTOP)
    # With Ray's defaults, the call ends after 420 s.
    with pytest.raises((ray.exceptions.NodeDiedError, ray.exceptions.WorkerCrashedError)):
        ray.get(call, timeout=300)
"""


def test_a_call_to_a_silent_node_fails_before_rays_own_limit(tmp_path):
    in_namespaces(SILENT_NODE, tmp_path)
