"""A study on a real Ray cluster that loses nodes, its command or its head has the results of a local one."""

from __future__ import annotations

import pytest
from support.clusters import in_namespaces

pytestmark = pytest.mark.xdist_group("ray")


CONFIG = "import os, sys\nFACTOR, SCALE = float(sys.argv[1]), int(os.environ.get('SCALE', 1))\n"

METHOD = """
import os, pathlib, config
from fedsim.strategies.fedavg import FedAvg

class Ours(FedAvg):
    def aggregate(self, fed, replies):
        if fed.version == 3 and not os.path.exists("killed"):
            pathlib.Path("killed").touch()
            os.kill(os.getpid(), 9)
        with open("rounds.txt", "a") as file:
            print(fed.version, config.FACTOR, file=file)
        return super().aggregate(fed, replies)
"""

SCRIPT = """
import fedsim, ours
study = {"settings": {"problem": "quadratic", "checkpoint.events": 1}, "budget": {"rounds": 5}, "seeds": [0]}
fedsim.compare(study | {"methods": {"Ours": {"strategy": ours.Ours}}}, "overwrite=true", out="study", address="auto")
"""


def test_a_killed_run_goes_on_with_the_arguments_of_its_script(tmp_path):
    (tmp_path / "src").mkdir()
    for name, text in {"config": CONFIG, "ours": METHOD, "main": SCRIPT}.items():
        (tmp_path / f"src/{name}.py").write_text(text)
    in_namespaces(
        """
        from support.clusters import Machine
        head = Machine(0)
        status, output = shell("SCALE=2 python src/main.py 0.1")
        assert status != 0 and "other values than the command (config.SCALE 2 -> 1)" in output, output
        status, output = shell("python src/main.py 0.1")
        assert status == 0, output
        """,
        tmp_path,
    )
    assert (tmp_path / "rounds.txt").read_text().splitlines() == [f"{version} 0.1" for version in range(5)]


@pytest.mark.parametrize(("hides", "ending"), [(False, "SIGINT"), (True, "SIGTERM")])
def test_only_runs_without_the_shared_folder_start_again(hides, ending, tmp_path):
    events = ["odd node", "even node", ending, "head"]
    in_namespaces(f"from support.disturbed_study import disturb; disturb({events}, {hides})", tmp_path)
    assert (tmp_path / "results/study/chosen.yaml").read_text() == (tmp_path / "local/chosen.yaml").read_text()
