"""Every command and every snippet in the README and in docs/ works when copied."""

from __future__ import annotations

import json
import re
import runpy
import shlex
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd
import pytest
from PIL import Image
from support import ROOT, grids
from support.own_data import HuggingFace, leaf

from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run, expand
from fedsim.pool.connection import without_dashboard

PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
DATA = "docs/how-to/data.md"
COMPATIBILITY = "docs/reference/compatibility.md"


def page(name: str) -> str:
    return (ROOT / name).read_text()


def snippet(name: str, number: int = 0) -> str:
    """A Python block of a page that is not the content of a file."""
    blocks = re.findall(r"```python\n(.*?)```", page(name), re.S)
    return [block for block in blocks if block not in files_shown().values()][number]


def files_shown() -> dict[str, str]:
    """The files that readers are told to create, by their path."""
    shown: dict[str, str] = {}
    for path in PAGES:
        pattern = r"`([\w/]+\.(?:py|yaml|csv))`[^`]*:\n\n```\w+\n(.*?)```"
        for name, content in re.findall(pattern, path.read_text(), re.S):
            assert shown.setdefault(name, content) == content, f"{path.name} shows another {name}"
    return shown


def commands(text: str) -> list[str]:
    """Arguments of the `fedsim` commands in a page, without comments, each once."""
    return list(dict.fromkeys(re.findall(r"^    fedsim (.*?)\s*(?:#.*)?$", text, re.M)))


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A working directory with the files that readers create, and the repository's experiments."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "experiments").symlink_to(ROOT / "experiments")
    for name, content in files_shown().items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)
    for at in range(40):
        picture = tmp_path / f"pets/{('cat', 'dog')[at % 2]}/{at}.png"
        picture.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.random.default_rng(at).integers(0, 256, (20, 18, 3), dtype=np.uint8)).save(picture)
    leaf(tmp_path / "leaf/data/synthetic/data", {f"f_{user}": ([[user, 0.5], [1, 2]], [0, 1]) for user in range(3)})
    exec(compile(snippet(DATA), "data", "exec"), {})
    return tmp_path


def test_links_lead_to_files() -> None:
    for path in [*PAGES, ROOT / "ARCHITECTURE.md", ROOT / "SECURITY.md", *ROOT.glob("experiments/*/README.md")]:
        for target in re.findall(r"\]\((?!https?:)([^)#]+)", path.read_text()):
            assert (path.parent / target).exists(), f"{path.relative_to(ROOT)}: {target}"


def test_every_page_is_in_the_index() -> None:
    index = page("docs/README.md")
    assert all(f"({path.relative_to(ROOT / 'docs')})" in index for path in PAGES[1:] if path.name != "README.md")


@pytest.mark.usefixtures("folder")
def test_python_quick_start_runs_and_shows_staleness(capsys: pytest.CaptureFixture[str]) -> None:
    exec(compile(snippet("README.md"), "README", "exec"), {})
    staleness = float(capsys.readouterr().out.split()[-1])
    # 10 in flight and a buffer of 5: (10 - 1) / 5, less while the first tasks have no predecessors.
    assert 1.2 < staleness < 1.8


@pytest.mark.usefixtures("folder")
def test_own_strategy_is_short_and_learns(capsys: pytest.CaptureFixture[str]) -> None:
    assert len([line for line in files_shown()["delaydrop.py"].splitlines() if line.strip()]) <= 20
    options = ["rounds=40", "strategy.patience=10", "strategy.rate=0.2", "eval_every=40", "out=mine"]
    assert main(["run", "strategy=delaydrop", *options]) == 0
    found = re.search(r"accuracy ([0-9.]+)", capsys.readouterr().out)
    assert found
    assert float(found[1]) > 0.5  # chance is 0.1


@pytest.mark.usefixtures("folder")
def test_own_device_model_and_problem_run(capsys: pytest.CaptureFixture[str]) -> None:
    (shown,) = (command for command in commands(page("docs/how-to/extend.md")) if "compute=two_kinds" in command)
    assert main([*shown.split(), "out=mine"]) == 0
    clients = pd.read_parquet("mine/clients.parquet")
    assert set(clients["seconds_per_step"]) == {0.1, 1.0}
    assert 35 < (clients["seconds_per_step"] == 1.0).sum() < 65
    # The numbers are 10 .. 16 plus normal noise: their median is near 13, its mean distance to them near 1.9.
    assert pd.read_parquet("mine/metrics.parquet")["loss"].iloc[-1] < 2.1
    assert main(["run", "compute=two_kinds", "compute.share=many"]) == 2
    assert "compute.share=many: must be a number" in capsys.readouterr().err


def test_a_schedule_is_refined_by_an_earlier_run(capsys: pytest.CaptureFixture[str]) -> None:
    for number in (0, 1):
        exec(compile(snippet("docs/how-to/local.md", number), "local", "exec"), {"__name__": "docs"})
    assert float(capsys.readouterr().out) > 0.3


@pytest.mark.usefixtures("folder")
def test_own_data_in_every_format(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    section = page(DATA).partition("## Your own data")[2].partition("## Public data")[0]
    for number, command in enumerate(commands(section)):
        assert main([*shlex.split(command), f"out=run{number}"]) == 0
    table, arrays = (json.loads(Path(f"run{number}/manifest.json").read_text()) for number in (0, 1))
    assert table["data_sha256"] == arrays["data_sha256"]
    capsys.readouterr()
    exec(compile(snippet(DATA, 1), "data", "exec"), {})
    assert capsys.readouterr().out.splitlines() == [table["model_sha256"]] * 3
    images = [Image.fromarray(each) for each in np.zeros((20, 28, 28), dtype=np.uint8)]
    part = HuggingFace(list("abcdefghij"), image=images, label=[at % 10 for at in range(20)])
    hub = SimpleNamespace(load_dataset=lambda name: {"train": part, "test": part})
    monkeypatch.setitem(sys.modules, "datasets", hub)  # type: ignore[arg-type]
    made: dict[str, Any] = {}
    exec(compile(snippet(DATA, 2), "data", "exec"), made)
    assert made["data"].label_names == tuple("abcdefghij")


def test_flower_app_in_python_passes_virtual_time(capsys: pytest.CaptureFixture[str]) -> None:
    exec(compile(snippet("docs/how-to/flower-apps.md"), "flower-apps", "exec"), {"__name__": "docs"})
    times = [float(each) for each in capsys.readouterr().out.rpartition("[")[2].strip("]\n").split(",")]
    assert len(times) == 4
    assert times == sorted(set(times))


def stopped_run(path: str) -> None:
    """Leave a run that was stopped in its first instants."""

    def stop(_: object) -> None:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        Assembly(*compose_run(["problem=quadratic", "rounds=3", f"out={path}"], Path.cwd())).run(stop)


def test_table_of_strategies_is_the_generated_one(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", "strategy", "--format", "markdown"]) == 0
    table = capsys.readouterr().out
    assert table in page("docs/reference/strategies.md")
    for path in (ROOT / "conf/strategy").glob("*.yaml"):
        assert f"| `{path.stem}` |" in table


def test_table_reads_a_strategy_of_ones_own_without_running_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("strange.py").write_text(
        '"""Strange (A, B 2031, arXiv\n3101.00001).\n\nTraffic   7 d (x, (y, z)) down, 1 d\n   up; etc."""\n\n1 / 0'
    )
    Path("strange.yaml").write_text("# Strange: it is (A, B 2031)\n_target_: strange.Strange\n")
    Path("lost.yaml").write_text("# Nowhere f(x)\n_target_: nowhere.Lost\n")
    assert main(["list", "strategy", "--format", "markdown"]) == 0
    table = capsys.readouterr().out
    assert "| `strange` | Strange: it is | [A, B 2031](https://arxiv.org/abs/3101.00001) | 7 d down, 1 d up |" in table
    assert "| `lost` | Nowhere f(x) |  |  |" in table


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The address of a running Ray cluster, which contacts no other machine."""
    from ray.cluster_utils import Cluster

    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "0")
    with without_dashboard():
        running = Cluster(initialize_head=True, head_node_args={"num_cpus": 2, "include_dashboard": False})
    yield str(running.address)
    running.shutdown()


DEPLOYMENT = "docs/how-to/deploy.md"


def shortened(command: str, rounds: int) -> list[str]:
    """Return the words of a command, with few rounds, and few steps of large models, unless it stops at a target."""
    words = shlex.split(command)
    if words[0] == "compare":  # a budget on the command line replaces that of the file
        return [*words, "time_limit=2", "seed=0"]
    if words[0] not in ("run", "deploy") or any(word.startswith(("--help", "target=")) for word in words):
        return words
    rounds = min([rounds, *map(int, re.findall(r" rounds=(\d+)", command))])
    # With fewer rounds than lie between two evaluations, a command would evaluate nothing.
    rounds = max([rounds, *map(int, re.findall(r" client_eval_every=(\d+)", command))])
    words = [word for word in words if not word.startswith("rounds=")]
    first_setting = next((at for at, word in enumerate(words) if "=" in word), len(words))
    is_large = {"model=cnn", "model=charlstm"} & set(words) and not re.search(r"local\.(steps|epochs)=", command)
    limits = [f"rounds={rounds}", *(["local.steps=1"] if is_large else [])]
    return [*words[:first_setting], *limits, *words[first_setting:]]


def check_runs(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    """Run a command in this process, because starting another one costs more than most of the runs."""
    assert "--download" not in words
    try:
        status = main(words)
    except SystemExit as ended:  # of --help
        status = ended.code  # type: ignore[assignment]
    output = capsys.readouterr()
    assert status == 0, f"{shlex.join(words)}\n{output.out[-2000:]}\n{output.err[-2000:]}"
    assert output.out.strip(), words


@pytest.mark.slow
@pytest.mark.usefixtures("folder")
def test_every_command_runs(cluster: str, capsys: pytest.CaptureFixture[str]) -> None:
    pages = [path for path in PAGES if path != ROOT / DEPLOYMENT]
    given = commands("\n".join(path.read_text() for path in pages))
    resumed = next(command for command in given if command.startswith("resume"))
    # Pages are independent of each other: first what others read, and a stopped run for `resume` to continue.
    given.sort(key=lambda command: not command.startswith("run -m"))
    for command in given:
        if command == resumed:
            shutil.rmtree(resumed.split()[1])
            stopped_run(resumed.split()[1])
        if not command.startswith("deploy"):
            here = re.sub(r"pool\.address=\S+", f"pool.address={cluster}", command)
            check_runs(shortened(here, rounds=2), capsys)


@pytest.mark.slow
def test_every_deployment_runs(folder: Path, capsys: pytest.CaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    def in_process(launch: dict, run_config: dict, out: Path, resume: bool = False) -> None:
        """Stands for the processes of `--local`, which take 40 s. A notebook starts real ones."""
        grid = grids.TestGrid({"loader": "", **run_config}, grids.Ticks())
        for node in range(launch["nodes"]):
            grid.add(1000 + node, 0.1, partition_id=node, num_partitions=launch["nodes"])
        print(grids.deployed(grid).describe())

    monkeypatch.setattr("fedsim.cli.deploy.run_locally", in_process)
    given = commands(page(DEPLOYMENT))
    assert any("--local" in command for command in given)
    given += [command for path in PAGES for command in commands(path.read_text()) if command.startswith("deploy")]
    for command in dict.fromkeys(given):
        check_runs(shortened(command, rounds=1), capsys)
    assert "wall" in (folder / "runs/both/report.md").read_text()


@pytest.fixture(scope="module")
def generator() -> dict[str, Any]:
    """The names of the script that writes the page on what works with what."""
    return runpy.run_path(str(ROOT / "docs/generate.py"))


def test_page_on_compatibility_lists_the_rules(generator: dict[str, Any]) -> None:
    assert generator["rules"]() in page(COMPATIBILITY), "run python docs/generate.py"


@pytest.mark.slow
def test_page_on_compatibility_is_the_generated_one(generator: dict[str, Any]) -> None:
    assert page(COMPATIBILITY) == generator["page"](), "run python docs/generate.py"


@pytest.mark.parametrize("experiment", ["codecs", "defences", "lm", pytest.param("coding", marks=pytest.mark.slow)])
def test_every_command_of_an_experiment_composes(experiment: str, tmp_path: Path) -> None:
    shown = commands(page(f"experiments/{experiment}/README.md").replace("\\\n", " "))
    sweeps = [command.split()[2:] for command in shown if command.startswith("run -m")]
    assert sweeps
    for sweep in sweeps:
        Assembly(*compose_run(expand(sweep)[-1], tmp_path))


@pytest.mark.slow
def test_the_table_of_defences(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    small = ["clients=9", "cohort=5", "rounds=1", "aggregator=median", f"out={tmp_path / 'runs'}"]
    assert main(["run", "-m", "-j", "1", "experiment=defences", "attack=none,noise,sign_flip,alie", *small]) == 0
    capsys.readouterr()
    runpy.run_path(str(ROOT / "experiments/defences/summary.py"))["main"]([str(tmp_path / "runs")])
    assert re.fullmatch(r"\| median \| fedavg( \| 0\.\d{3} ± nan){4} \|", capsys.readouterr().out.splitlines()[-1])
