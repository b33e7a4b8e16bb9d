"""``fedsim deploy`` of a stored run or a study, the files of its app, and further runs of a federation."""

from __future__ import annotations

import io
import json
import re
import sys
import tomllib
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from flwr.cli.build import build_fab_from_disk
from support.grids import TestGrid, Ticks, deployed

import fedsim
from fedsim.cli.main import main
from fedsim.flower.launch.app_files import NAMED_CODE, use_named_code
from fedsim.flower.launch.commands import APP_PROJECT
from fedsim.flower.messages import DeploymentConfig

DATA = ["data=table", "data.path=rows.csv", "partition=iid", "clients=2", "cohort=2"]
CODE = {
    "sent_net.py": "from torch import nn\nimport sent_width\ndef net():\n    return nn.Linear(sent_width.WIDTH, 2)\n",
    "sent_width.py": "WIDTH = 1\n",
}


def write(files: dict[str, str], folder: str = ".") -> None:
    for name, text in files.items():
        Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
        Path(folder, name).write_text(text)


def forget_code() -> None:
    for name in CODE:
        sys.modules.pop(name.removesuffix(".py"), None)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    rows = "u,label\n" + "".join(f"{i * 7 % 11},{'ab'[i % 2]}\n" for i in range(80))
    write({"rows.csv": rows, "conf/model/net.yaml": "_target_: sent_net.net\n"})
    yield
    forget_code()


def configured(folder: str = "deployment") -> DeploymentConfig:
    return DeploymentConfig.parse(tomllib.loads(Path(folder, "run.toml").read_text()))


def sent(capsys: pytest.CaptureFixture[str], *words: str) -> set[str]:
    """The files that Flower packs for the printed command."""
    assert main(["deploy", *words]) == 0
    app = re.search(r"^flwr run (\S+)", capsys.readouterr().out, re.M)[1]
    names = zipfile.ZipFile(io.BytesIO(build_fab_from_disk(Path(app)))).namelist()
    return set(names) - {".info/CONTENT", "pyproject.toml"}


@pytest.mark.parametrize("app", [".", "my_app"])
def test_an_app_has_the_code_and_no_runs_data_keys_or_copies(app: str, capsys: pytest.CaptureFixture[str]) -> None:
    others = "runs/a/.fedsim-run runs/a/config.yaml study/.fedsim-outputs study/report.md sites/0/train.json rows.jsonl"
    others += " tools/pyvenv.cfg tools/x.py .hidden/token.json private.py node.key"
    write(CODE | dict.fromkeys(others.split(), "") | {".gitignore": "private.py", "pyproject.toml": APP_PROJECT}, app)
    write({"credentials.json": "{}"})
    words = [*DATA, "model=net", f"deployment.node_data={app}/sites/{{client}}", "--app", app, "--folder", f"{app}/f"]
    assert sent(capsys, *words, "--tls") == sent(capsys, *words) == set(CODE)


def test_other_files_travel_only_if_declared(capsys: pytest.CaptureFixture[str]) -> None:
    patterns = '[tool.flwr.app]\nfab-include = ["*.py", "words.json"]\nfab-exclude = ["b.py"]'
    write({"pyproject.toml": APP_PROJECT.replace("[tool.flwr.app]", patterns), "apart/names.json": ""})
    write(dict.fromkeys(["a.py", "b.py", "words.json"], ""))
    assert sent(capsys, *DATA, "--app", ".") == {"a.py", "words.json"}
    assert sent(capsys, *DATA, "--app", "apart") == set()


def test_the_current_folder_sends_only_named_modules_and_their_imports(capsys, caplog) -> None:
    named = {
        "sites/__init__.py": "",
        "sites/loading.py": "def load(config):\n    from . import formats",
        "sites/formats.py": "",
    }
    write(CODE | named | dict.fromkeys(["export.py", "sites/export.py", "plugin.py", "mods.py"], ""))
    words = *DATA, "model=net", "--app", "."
    assert sent(capsys, *words) == set(CODE)
    assert sent(capsys, *words, "--loader", "sites.loading:load") == {*CODE, *named}
    write({"pyproject.toml": '[tool.flwr.app]\nfab-include = ["plugin.py", "plugn/*.py"]'})
    assert sent(capsys, *words) == {*CODE, "plugin.py"}
    assert [each.split(",")[0] for each in caplog.messages if "fab-include" in each] == [
        "--app: fab-include has plugn/*.py"
    ]
    project = APP_PROJECT.replace("fedsim.flower.client_app", "mods")
    write({"pyproject.toml": project.replace('loader = ""', 'loader = "sites.loading:load"')})
    assert sent(capsys, *words) == {*CODE, *named, "mods.py"}


def deploy_at_sites(*words: str) -> None:
    assert main(["deploy", *DATA, "model=logistic", "rounds=1", "out=real", *words]) == 0
    grid = TestGrid({"loader": "", **tomllib.loads(Path("deployment/run.toml").read_text())}, Ticks())
    for client in range(2):
        grid.add(client, partition_id=client)
    deployed(grid)


def test_a_stored_deployment_keeps_the_path_of_its_sites_data(capsys: pytest.CaptureFixture[str]) -> None:
    deploy_at_sites("deployment.node_data=rows.csv")
    for number, (words, expected) in enumerate(
        [((), ("rows.csv", "")), (["deployment.node_data=new"], ("new", "")), (["--loader=a:b"], ("", "a:b"))], 2
    ):
        assert main(["deploy", "real", *words]) == 0
        further = configured(f"deployment/run-{number}")
        assert (further.settings.node_data, further.loader) == expected
    manifest = json.loads(Path("real/manifest.json").read_text())
    del manifest["node_data"]
    write({"real/manifest.json": json.dumps(manifest)})
    assert main(["deploy", "real"]) == 2
    assert "add deployment.node_data or --loader" in capsys.readouterr().err


def test_a_stored_deployment_keeps_its_loader_if_it_is_trusted(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    write({"kept_loader.py": "import fedsim.data.files as f\ndef load(_):\n    return f.TableFile('rows.csv').load()"})
    deploy_at_sites("--app", ".", "--loader", "kept_loader:load")
    assert sent(capsys, "real") == {"kept_loader.py"}
    assert configured("deployment/run-2").loader == "kept_loader:load"
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "other"))
    assert main(["deploy", "real", "--folder", "new"]) == 2
    assert "has the loader kept_loader:load" in capsys.readouterr().err
    assert main(["deploy", "real", "--folder", "new", "--trust"]) == 0


def test_named_code_travels_without_an_app_and_yields_to_a_nodes_own(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    write(CODE | {"unused.py": "", "node/sent_width.py": "WIDTH = 7"})
    of_node = [str(tmp_path / "deployment/app"), *sys.path]
    assert sent(capsys, *DATA, "model=net") == {f"{NAMED_CODE}/{name}" for name in CODE}
    forget_code()
    monkeypatch.chdir("node")
    sys.path[:] = of_node
    use_named_code()
    assert __import__("sent_net").net().in_features == 7


@pytest.mark.parametrize("strategy", ["fedadam", "async_diloco"])
def test_a_stored_run_is_deployed_as_its_command_would_be(strategy: str) -> None:
    words = [*DATA, f"strategy={strategy}", "local.lr=0.03", "schedule=cosine", "rounds=1"]
    changes = ["rounds=7", "cohort=1", "local.steps=2", "compression=topk", "out=real"]
    assert main(["run", *words, "checkpoint.keep_final=true", "out=runs/lr=0.03"]) == 0
    assert main(["deploy", "runs/lr=0.03", *changes]) == 0
    assert main(["deploy", *words, *changes, "--folder", "typed"]) == 0
    assert (configured().config, configured().choices) == (configured("typed").config, configured("typed").choices)
    assert configured().config["schedule"]["rounds"] == 7


def test_a_method_of_a_study_has_its_chosen_values(capsys: pytest.CaptureFixture[str]) -> None:
    methods = {"A": {"strategy": "fedavg"}, "B": {"strategy": "scaffold", "grid": {"local.lr": [0.0, 0.01]}}}
    settings = {"problem": "least_squares", "clients": 2, "cohort": 2}
    write({"s.yaml": json.dumps({"settings": settings, "budget": {"updates": 4}, "seeds": [0], "methods": methods})})
    assert main(["compare", "s.yaml", "out=study"]) == 0
    assert main(["deploy", "study"]) == 2
    assert "add --method with one of 'A', 'B'" in capsys.readouterr().err
    assert main(["deploy", "study", "--method", "B"]) == 0
    assert (configured().choices["strategy"], configured().config["local"]["lr"]) == ("scaffold", 0.01)


def test_only_the_code_of_a_trusted_run_is_imported(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write(CODE)
    assert main(["run", *DATA, "model=net", "rounds=1", "out=tuned"]) == 0
    write({"sent_width.py": "WIDTH = 2 - 1"})
    assert main(["deploy", "tuned", "--folder", "own"]) == 0
    assert "sent_width.py: has changed since tuned was made" in caplog.text
    forget_code()
    with monkeypatch.context() as other_user:
        other_user.setenv("XDG_STATE_HOME", str(tmp_path / "other"))
        assert main(["deploy", "tuned", "--app", "."]) == main(["deploy", *DATA, "--folder", "own"]) == 2
    write({"tuned/config.yaml": Path("tuned/config.yaml").read_text().replace("seed: 0", "seed: 1")})
    assert main(["deploy", "tuned"]) == 2
    assert "sent_net" not in sys.modules
    assert main(["deploy", "tuned", "--trust"]) == 0


def test_bad_input_with_a_run_is_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", *DATA, "rounds=1", "out=tuned"]) == 0
    for words, line in {
        "tunde": "tunde: must be key=value, or the folder of one run",
        "tuned conf": "give one folder",
        "tuned --method A": "is for a study",
        "--method A": "needs the folder of a study",
        "tuned strategy=fedbuff": "would replace the method",
        "tuned local.lrr=1": "local.lrr=1: unknown key",
        "tuned locl.lr=1": "did you mean 'local'",
        "tuned roundss=1": "roundss=1: unknown key",
        "tuned rounds=many": "rounds=many: must be",
        "tuned seed=0,1": "a deployment is one run",
    }.items():
        capsys.readouterr()
        assert main(["deploy", *words.split()]) == 2
        (shown,) = capsys.readouterr().err.splitlines()
        assert line in shown
    assert not Path("deployment").exists()


def test_a_federation_without_tls_gets_a_further_run_only_with_the_flag(capsys: pytest.CaptureFixture[str]) -> None:
    words = ["deploy", "problem=least_squares", "clients=2"]
    assert main([*words, "--no-tls"]) == 0
    assert main(words) == main([*words, "--tls"]) == main(["deploy", "--renew", "--no-tls"]) == 2
    errors = capsys.readouterr().err
    assert (errors.count("or add --no-tls"), errors.count("--no-tls: has no effect with --renew")) == (2, 1)
    assert not Path("deployment/run-2").exists()
    assert main([*words, "--no-tls"]) == 0
    assert Path("deployment/run-2/run.toml").exists()


def test_a_further_run_leaves_the_federation_as_it_is(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["deploy", "problem=least_squares", "clients=2"]) == 0
    before = {path: path.read_bytes() for path in Path("deployment").rglob("*") if path.is_file()}
    for wrong in ("--no-tls", "--port=1", "--host=localhost", "clients=3"):
        assert main(["deploy", "problem=least_squares", wrong]) == 2
        assert f"fedsim: {wrong}: " in capsys.readouterr().err
    assert main(["deploy", "problem=least_squares", "rounds=9"]) == 0
    (command,) = re.findall(r"^(?:flwr|fedsim) .*", capsys.readouterr().out, re.M)
    assert command == "flwr run deployment/run-2/app fedsim --run-config deployment/run-2/run.toml --stream"
    assert [configured("deployment/run-2").config[key] for key in ("clients", "rounds")] == [2, 9]
    assert {path: path.read_bytes() for path in before} == before


OURS = """
import fedsim

class Ours(fedsim.Asynchronous):
    def __init__(self, local=None, rate: float = 0.1):
        super().__init__(local)
        self.rate = rate

    def on_reply(self, fed, reply):
        fed.publish(fed.model + self.rate * reply["delta"], used=[reply])
"""


def test_the_classes_of_a_notebook_come_from_files_and_keep_their_tuned_values(capsys) -> None:
    layers = "nn.Sequential(nn.Linear(1, width), nn.Linear(width, 2))"
    net = f"from torch import nn\ndef net(width: int = 2):\n    return {layers}"
    exec(f"{OURS}\n{net}", cell := {"__name__": "__main__"})
    settings = {"data": "table", "data.path": "rows.csv", "partition": "iid", "clients": 2, "cohort": 2}
    method = {"strategy": cell["Ours"], "model": cell["net"], "model.width": 3, "grid": {"strategy.rate": [0.3, 0.5]}}
    Path("conf/model/net.yaml").unlink()
    study = {"settings": settings, "budget": {"rounds": 1}, "seeds": [0], "methods": {"Our method": method}}
    (tuned,) = fedsim.compare(study, out="study", jobs=1).chosen["Our method"].values()
    capsys.readouterr()

    assert main(["deploy", "study", "--method", "Our method"]) == 2
    assert "`fedsim deploy study --method 'Our method' strategy=ours`" in capsys.readouterr().err
    write({"ours.py": f"{OURS}\n{net}", "conf/strategy/ours.yaml": "_target_: ours.Ours\nrate: 9"})
    write({"conf/model/net.yaml": "_target_: ours.net"})
    assert main(["deploy", "study", "--method", "Our method", "strategy=ours"]) == 2
    assert "'Our method' strategy=ours model=net`" in capsys.readouterr().err
    assert any(each.endswith("ours.py") for each in sent(capsys, "study", "strategy=ours", "model=net"))
    config = configured().config
    assert (config["strategy"], config["model"]) == (
        {"_target_": "ours.Ours", "rate": tuned},
        {"_target_": "ours.net", "width": 3},
    )
    sent(capsys, "study", "strategy=ours", "strategy.rate=0.7", "model=logistic", "--folder", "other")
    assert configured("other").config["strategy"]["rate"] == 0.7
    assert "width" not in configured("other").config["model"]
    sys.modules.pop("ours")
