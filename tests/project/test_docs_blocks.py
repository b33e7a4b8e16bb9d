"""Every code block of the README and of docs/ works when copied: page by page, in order, with small budgets."""

from __future__ import annotations

import re
import runpy
import shlex
import shutil
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from PIL import Image
from support import ROOT, grids, manual, pretrained, text_tasks
from support.manual import Block
from support.own_data import HuggingFace, leaf
from support.quiet import check_quiet

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.pool.connection import without_dashboard
from fedsim.studies.definition.file import Study, read_study

NOT_RUN = {
    r"pip install .*": "needs a registry; test_wheel.py installs a wheel and a git URL without one",
    r"source \.venv/bin/activate": "changes the reader's shell",
    r"ray job submit .*": "needs a job server; test_ray_jobs.py submits such commands to one",
    r"sbatch .*": "needs Slurm; test_slurm.py runs this line on a cluster of one node",
    r"flwr (ls|log|supernode ls) .*": "needs a running superlink",
    r"(systemd-analyze|systemctl|journalctl) .*": "needs systemd; test_operation.py verifies the unit",
    r"make board\b.*": "takes hours",
    r"fedsim data \w+ --download": "needs the internet",
    r"fedsim compare cifar10.*": "needs CIFAR-10 and hours; test_cifar10_study.py runs it briefly on a stand-in",
}
"""The commands that no test runs, with the reason."""

STAND_INS = {
    "sentence-transformers/all-MiniLM-L6-v2": "bert",
    "google-bert/bert-base-cased": "bert",
    "distilbert/distilgpt2": "gpt2",
    "HuggingFaceTB/SmolLM2-135M-Instruct": "llama",
    "microsoft/resnet-50": "resnet",
}
"""Tiny models for those of the hub. transformers takes a folder of that name first."""


def is_run_here(command: str) -> bool:
    return command.startswith(("fedsim ", "python ")) and not any(re.fullmatch(each, command) for each in NOT_RUN)


def left_out(blocks: list[Block]) -> list[str]:
    """Return what neither ``test_a_page_runs`` nor CI runs, and what ``NOT_RUN`` has no reason for."""
    (targets,) = re.findall(r'^stages="(.*)"$', (ROOT / ".ci/run").read_text(), re.M)
    elsewhere = "|".join([*NOT_RUN, *(f"make {target}" for target in targets.split())])
    found = []
    for block in blocks:
        where = f"{block.page}:{block.line}"
        if block.file:
            used = rf"\b{Path(block.file).stem}\b"
            if not any(re.search(used, each.text) for each in blocks if each != block and each.language != "text"):
                found.append(f"{where}: nothing uses {block.file}")
        elif block.language == "text":  # what a program prints
            found += [f"{where}: {each}" for each in block.text.splitlines() if is_run_here(each)]
        elif block.language not in ("sh", "python"):
            found.append(f"{where}: is neither sh, python, text, nor a file with a name")
        found += [
            f"{where}: {each}" for each in block.commands if not (is_run_here(each) or re.fullmatch(elsewhere, each))
        ]
    return found


def test_no_block_is_left_out() -> None:
    assert left_out(manual.blocks()) == []


@pytest.mark.parametrize(
    "text",
    [
        "    result = fedsim.simulate()",
        "- In a list:\n\n      make coffee",
        "```sh\nfedsim run \\\n  rounds=2\nls runs\n```",
        "```\nfedsim run\n```",
        "```text\nfedsim run\n```",
        "Such as:\n\n```yaml\nrounds: 2\n```",
        "Save `unused.toml`:\n\n```toml\nrounds = 2\n```",
    ],
)
def test_a_block_that_nothing_runs_is_found(text: str) -> None:
    assert len(left_out(manual.parse(text, "page"))) == 1


def write_inputs(page: str) -> None:
    """Write the data and models that a page expects its reader to have."""
    rng = np.random.default_rng(0)
    for at in range(40):
        picture = Path(f"pets/{('cat', 'dog')[at % 2]}/{at}.png")
        picture.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(rng.integers(0, 256, (20, 18, 3), dtype=np.uint8)).save(picture)
    leaf(Path("leaf/data/synthetic/data"), {f"f_{user}": ([[user, 0.5], [1, 2]], [0, 1]) for user in range(3)})
    Path("heart").mkdir()
    for hospital in ("cleveland", "hungarian", "switzerland", "va"):
        rows = np.column_stack([rng.integers(0, 99, (20, 13)), np.arange(20) % 5]).astype(str)
        rows[3, 11] = "?"
        np.savetxt(f"heart/processed.{hospital}.data", rows, "%s", ",")
    reviews = pretrained.reviews(400)
    reviews.assign(film=[f"film {at // 4}" for at in range(400)]).to_csv("reviews.csv", index=False)
    reviews[["text"]].head().to_csv("new.csv", index=False)
    if any(name in page for name in STAND_INS):
        saved = pretrained.save_inputs(Path("tiny"))
        for each in (text_tasks.tiny_model("llama"), text_tasks.tokenizer("llama")):
            each.save_pretrained(saved / "llama")
        for name in ("tickets.jsonl", "chats.jsonl", "sentences.jsonl"):
            text_tasks.rows().to_json(name, orient="records", lines=True)
        for name, kind in STAND_INS.items():
            shutil.copytree(saved / kind, name)
    for name in re.findall(r"model\.name=([\w-]+/[\w.-]+)", page):
        assert name in STAND_INS or name.startswith("runs/")


def load_dataset(name: str) -> dict[str, HuggingFace]:
    images = [Image.fromarray(each) for each in np.zeros((20, 28, 28), dtype=np.uint8)]
    return dict.fromkeys(("train", "test"), HuggingFace(list("0123456789"), image=images, label=[*range(10)] * 2))


def deploy_in_process(launch: dict, run_config: dict, out: Path, resume: bool = False) -> None:
    """Stands for the processes of `--local`, which take 40 s. A notebook starts real ones."""
    grid = grids.TestGrid({"loader": "", **run_config}, grids.Ticks())
    for node in range(launch["nodes"]):
        grid.add(1000 + node, 0.1, partition_id=node, num_partitions=launch["nodes"])
    print(grids.deployed(grid).describe())


def short_study(content: Any, changes: Mapping[str, Any]) -> Study:
    """Return a study with a small budget, one seed, and two values of each setting that is tuned.

    A cross-validation gets two folds, and tunes only its first method.
    """
    study = read_study(content, changes)
    counts = [1 if at and "data.folds" in study.settings else 2 for at in range(len(study.methods))]
    methods = [
        replace(each, grid={key: values[:count] for key, values in each.grid.items()}, epochs=each.epochs and 1)
        for each, count in zip(study.methods, counts, strict=True)
    ]
    seeds = {"seeds": study.seeds[:1], "tuning_seeds": study.tuning_seeds[:1]}
    settings = {key: 2 if key == "data.folds" else value for key, value in study.settings.items()}
    return replace(study, settings=settings, methods=methods, budget={"time_limit": 2}, **seeds)


def shortened(command: str) -> list[str]:
    """Return the words of a command, with few rounds, and few steps of large models, unless it stops at a target."""
    words = shlex.split(command.replace("seed=range(3)", "seed=range(2)"))[1:]
    if words[0] not in ("run", "deploy") or any(word.startswith(("--help", "--renew", "target=")) for word in words):
        return words
    rounds = min([2, *map(int, re.findall(r" rounds=(\d+)", command))])
    words = [re.sub(r"(?<=eval_every=)[1-9]\d*", str(rounds), word) for word in words if not word.startswith("rounds=")]
    first_setting = next((at for at, word in enumerate(words) if "=" in word), len(words))
    is_large = re.search(r"model=(cnn|charlstm|huggingface)", command) and not re.search(r"\.(steps|epochs)=", command)
    limits = [f"rounds={rounds}", *(["local.steps=1"] if is_large else [])]
    if "model=charlstm" in words:  # whose evaluations take 25 s
        limits.append("eval_every=0")
    return [*words[:first_setting], *limits, *words[first_setting:]]


def stop_a_run(path: str) -> None:
    """Leave a run that was stopped in its first instants."""

    def stop(_: object) -> None:
        raise ZeroDivisionError

    shutil.rmtree(path, ignore_errors=True)
    with pytest.raises(ZeroDivisionError):
        Assembly(*compose_run(["problem=quadratic", "rounds=3", f"out={path}"], Path.cwd())).run(stop)


def run_in_a_server_app(block: Block) -> None:
    """Run lines that belong into the reader's ``ServerApp``, with clients that halve the model."""
    from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp
    from flwr.serverapp import ServerApp

    from fedsim.flower.simulated import App, FlowerApp

    server, client, names = ServerApp(), ClientApp(), {}
    server.main()(lambda grid, context: names.update(block.run(grid=grid, arrays=ArrayRecord([np.ones(3)]))))

    @client.train()
    @client.evaluate()
    def halve(message: Message, context: Any) -> Message:
        (x,) = message.content["arrays"].to_numpy_ndarrays()
        content = {"arrays": ArrayRecord([x / 2]), "metrics": MetricRecord({"num-examples": 10, "loss": x.mean()})}
        return Message(RecordDict(content), reply_to=message)

    fedsim.simulate(FlowerApp(App(server, client)), clients=10)
    assert abs(names["result"].arrays.to_numpy_ndarrays()[0]).max() < 0.5


@pytest.fixture
def running_cluster() -> Iterator[str]:
    """The address of a Ray cluster, which contacts no other machine."""
    from ray.cluster_utils import Cluster

    with without_dashboard():
        running = Cluster(initialize_head=True, head_node_args={"num_cpus": 2, "include_dashboard": False})
    yield str(running.address)
    running.shutdown()


class Reader:
    """Follows a page in this process, because starting another one costs more than most of the runs."""

    def __init__(self, request: pytest.FixtureRequest) -> None:
        self.fixture = request.getfixturevalue
        self.stderr = ""

    def follow(self, block: Block) -> None:
        if block.file:
            manual.save(block)
        if block.language == "python" and not block.file:
            self.make_runs_of_other_pages(block.text)
            if "grid=grid" in block.text and "ServerApp()" not in block.text:
                run_in_a_server_app(block._replace(text=re.sub(r"num_rounds=\d+", "num_rounds=3", block.text)))
            else:
                block.run()
        for command in filter(is_run_here, block.commands):
            self.make_runs_of_other_pages(command)
            self.type(command)

    def make_runs_of_other_pages(self, text: str) -> None:
        for folder in re.findall(r"(?<!out[= ])(?<!out=\")\bruns/[\w-]+", text):
            if not Path(folder).exists():
                self.type(manual.command_with(f" out={folder}"))

    def type(self, command: str) -> None:
        if command.startswith("python "):
            (script,) = shlex.split(command)[1:]
            runpy.run_path(script, run_name="__main__")
            return
        address = r"(pool\.address=|--address[= ])\S+"
        words = shortened(re.sub(address, lambda found: found[1] + self.fixture("running_cluster"), command))
        if words[0] == "resume" and len(words) == 2:
            stop_a_run(words[1])
        self.stderr += self.fixture("capsys").readouterr().err
        try:
            status = main(words)
        except SystemExit as ended:  # of --help
            status = ended.code  # type: ignore[assignment]
        output = self.fixture("capsys").readouterr()
        self.stderr += output.err
        assert status == 0, f"fedsim {shlex.join(words)}\n{output.out[-2000:]}\n{output.err[-2000:]}"
        assert output.out.strip(), command


@pytest.mark.parametrize("page", [page for page in manual.PAGES if manual.blocks(page)])
def test_a_page_runs(
    page: str, tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedsim.cli.deploy.run_locally", deploy_in_process)
    monkeypatch.setattr("fedsim.studies.command.read_study", short_study)
    with manual.readers_folder(tmp_path):
        text = "".join(block.text for block in manual.blocks(page))
        write_inputs(text)
        if "load_dataset" in text:
            monkeypatch.setitem(sys.modules, "datasets", SimpleNamespace(load_dataset=load_dataset))
        reader = Reader(request)
        for block in manual.blocks(page):
            reader.follow(block)
    if page in ("README.md", "docs/tutorial.md"):
        check_quiet(
            page, reader.stderr + reader.fixture("capsys").readouterr().err, reader.fixture("caplog"), short=True
        )
