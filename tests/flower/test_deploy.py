"""``fedsim deploy`` without Flower's processes: the commands and files it prints, as Flower reads them; bad input."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import stat
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from support import ROOT

from fedsim.cli import main as command_line
from fedsim.cli.main import main
from fedsim.configuration.compose import compose_run
from fedsim.flower.launch import commands as flower_commands
from fedsim.flower.launch.certificates import NodeKey, issue_node_key
from fedsim.flower.launch.commands import APP_PROJECT, write_deployment
from fedsim.flower.messages import DeploymentConfig

QUICK = ["data=digits", "model=logistic", "rounds=2"]
FILES = tuple(f"deployment/{name}" for name in ("authority.pem", "superlink.pem", "superlink.key"))


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def printed(capsys: pytest.CaptureFixture[str], *arguments: str) -> list[list[str]]:
    """The commands that are printed, word by word."""
    assert main(["deploy", *QUICK, *arguments]) == 0
    lines = capsys.readouterr().out.splitlines()
    return [shlex.split(line) for line in lines if line and not line.startswith("#")]


def of(program: str, commands: list[list[str]]) -> list[list[str]]:
    """The arguments of each command of a program, such as ``fedsim superlink``."""
    words = program.split()
    return [command[len(words) :] for command in commands if command[: len(words)] == words]


# ---- what is printed, as Flower understands it ---------------------------------------------------


def test_superlink_serves_everyone_encrypted_and_asks_nodes_who_they_are(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    from flwr.superlink.cli.flower_superlink import _parse_args_run_superlink

    for name, value in flower_commands.ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    (given,) = of("fedsim superlink", printed(capsys, "clients=2", "--host", "server.example.org"))
    assert given[0] == "--largest-reply"
    assert int(given[1]) == 2**20 + 4 * (64 * 10 + 10)  # weights and biases for digits of 8x8
    options = _parse_args_run_superlink().parse_args(given[2:])
    assert (options.host, options.port, options.isolation) == ("0.0.0.0", 8000, "subprocess")
    assert (options.insecure, options.enable_supernode_auth) == (False, True)
    assert not options.runtime_dependency_install
    assert (options.ssl_ca_certfile, options.ssl_certfile, options.ssl_keyfile) == FILES
    assert all(Path(name).is_file() for name in FILES)


def test_superlink_for_this_machine_listens_on_loopback_only(capsys: pytest.CaptureFixture[str]) -> None:
    from flwr.superlink.cli.flower_superlink import _parse_args_run_superlink

    (given,) = of("fedsim superlink", printed(capsys, "clients=2", "--port", "7777", "--no-tls"))
    options = _parse_args_run_superlink().parse_args(given[2:])
    assert (options.host, options.port, options.insecure, options.ssl_keyfile) == ("127.0.0.1", 7777, True, None)
    assert not options.enable_supernode_auth
    assert list(Path("deployment").rglob("*.key")) == []


def test_supernode_joins_with_its_part_of_the_data_and_its_key(capsys: pytest.CaptureFixture[str]) -> None:
    from flwr.common.config import parse_config_args
    from flwr.supernode.cli.flower_supernode import _parse_args_run_supernode

    commands = of("fedsim supernode", printed(capsys, "clients=12", "--host", "10.0.0.1", "--port", "99"))
    assert len(commands) == len(list(Path("deployment/nodes").glob("node-*.key"))) == 12
    for node, given in enumerate(commands):
        options = _parse_args_run_supernode().parse_args(given)
        assert (options.superlink, options.insecure, options.port) == ("10.0.0.1:99", False, 9094 + node)
        assert options.root_certificates == "deployment/authority.pem"
        assert options.auth_supernode_private_key == f"deployment/nodes/node-{node}.key"
        assert parse_config_args([options.node_config]) == {"partition-id": node, "num-partitions": 12}
        assert not options.runtime_dependency_install


def test_every_node_is_registered_by_its_own_public_key(capsys: pytest.CaptureFixture[str]) -> None:
    commands = printed(capsys, "clients=3", "--tls")
    registered = [command[2:] for command in of("flwr", commands) if command[:2] == ["supernode", "register"]]
    names = [f"node-{node}" for node in range(3)]
    assert registered == [[f"deployment/nodes/{name}.pub", "fedsim", "--name", name] for name in names]


def test_run_command_finds_app_configuration_and_superlink(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, folder: Path
) -> None:
    from flwr.cli.app import typer_click_object
    from flwr.cli.build import build_fab_from_disk
    from flwr.cli.config_utils import load_and_validate
    from flwr.cli.flower_config import read_superlink_connection
    from flwr.common.config import get_fused_config_from_dir, parse_config_args

    overrides = ["clients=2", "strategy=fedbuff", "strategy.buffer_size=2"]
    command = next(each for each in of("flwr", printed(capsys, *overrides, "--tls", "--host", "h")) if each[0] == "run")
    given = typer_click_object.commands["run"].make_context("run", command[1:]).params
    assert (given["superlink"], given["stream"]) == ("fedsim", True)
    load_and_validate(Path(given["app"], "pyproject.toml"))  # raises for what is no app
    assert build_fab_from_disk(Path(given["app"]))
    # What the app's own process will make of it.
    fused = get_fused_config_from_dir(Path(given["app"]), parse_config_args(given["run_config_overrides"]))
    read = DeploymentConfig.parse(fused)
    config, choices = compose_run([*QUICK, *overrides], folder)
    out = Path(read.config["out"])
    assert (out.is_absolute(), out.parent.parent) == (True, folder)
    assert (read.config | {"out": None}, read.choices, read.loader) == (config, choices, "")
    monkeypatch.setenv("FLWR_HOME", str(folder / "deployment/home"))
    link = read_superlink_connection("fedsim")
    # The name may lead through a router, and then a command seems to come from another machine.
    assert (link.address, link.insecure) == ("127.0.0.1:8000", False)
    assert Path(str(link.root_certificates)).samefile("deployment/authority.pem")


def test_every_terminal_gets_the_whole_environment(capsys: pytest.CaptureFixture[str]) -> None:
    exports = [command[1:] for command in printed(capsys, "clients=2") if command[0] == "export"]
    assert exports.pop(2)[0].startswith("no_proxy=")  # for Flower's own commands in the second terminal
    homes = ["home", "home", "nodes/node-0", "nodes/node-1"]
    variables = [dict(each.split("=") for each in given) for given in exports]
    assert [each.pop("FLWR_HOME") for each in variables] == [f"$PWD/deployment/{home}" for home in homes]
    assert variables == [flower_commands.ENVIRONMENT] * 4
    assert flower_commands.ENVIRONMENT["FLWR_TELEMETRY_ENABLED"] == "0"


def test_the_folder_is_its_owners_alone_and_never_committed(capsys: pytest.CaptureFixture[str], folder: Path) -> None:
    subprocess.run(["git", "init", "-q"], check=True)
    printed(capsys, "clients=2", "--tls")
    assert stat.S_IMODE(Path("deployment").stat().st_mode) == 0o700
    keys = list(Path("deployment").rglob("*.key"))
    assert len(keys) == 3
    assert {stat.S_IMODE(key.stat().st_mode) for key in keys} == {0o600}
    (folder / "mine").touch()
    subprocess.run(["git", "add", "--all"], check=True)
    staged = subprocess.run(["git", "diff", "--cached", "--name-only"], capture_output=True, text=True, check=True)
    assert staged.stdout.splitlines() == ["mine"]


def test_run_configuration_survives_any_text(folder: Path) -> None:
    text = json.dumps({"config": {"path": 'a "b" \\ \n \x7f \u2028 ü 😀'}})
    given = {"fedsim": text, "loader": "\x7f \t ü 😀 \\"}
    write_deployment(folder / "files", "127.0.0.1", 1, [], 1, given)
    assert tomllib.loads((folder / "files/run.toml").read_text()) == given


def shell(text: str) -> list[list[str]]:
    """The indented commands of a README, word by word."""
    lines = re.sub(r" \\\n\s+", " ", text).splitlines()
    return [shlex.split(line) for line in lines if line.startswith("    ")]


def test_the_commands_of_the_apps_readme(capsys: pytest.CaptureFixture[str], folder: Path) -> None:
    (folder / "experiments").symlink_to(ROOT / "experiments")
    make, here, report, several = shell((ROOT / "experiments/flower_app/README.md").read_text())
    subprocess.run([sys.executable, *make[1:]], check=True)
    assert sorted(path.name for path in Path(make[2]).iterdir()) == ["0.csv", "1.csv", "server.csv"]
    assert (here[:2], here[-2:], report[:2]) == (["fedsim", "deploy"], ["--local", "2"], ["fedsim", "report"])
    assert main(several[1:]) == 0
    printed = [shlex.split(line) for line in capsys.readouterr().out.splitlines() if line[:1] != "#"]
    (run,) = [words for words in printed if words[:2] == ["flwr", "run"]]
    assert Path(run[2], "client_app.py").read_text() == Path("experiments/flower_app/client_app.py").read_text()


# ---- apps -----------------------------------------------------------------------------------------


def test_the_app_to_copy_is_an_app_and_is_taken_as_it_is(capsys: pytest.CaptureFixture[str], folder: Path) -> None:
    from flwr.cli.build import build_fab_from_disk
    from flwr.cli.config_utils import load_and_validate
    from flwr.common.config import get_fused_config_from_dir, parse_config_args

    app = ROOT / "experiments/flower_app"
    assert load_and_validate(app / "pyproject.toml")[1] == []
    assert build_fab_from_disk(app)
    commands = printed(capsys, "clients=2", "--app", str(app))
    copy = Path(next(each for each in of("flwr", commands) if each[0] == "run")[1])
    assert load_and_validate(copy / "pyproject.toml") == load_and_validate(app / "pyproject.toml")
    assert {each.name for each in copy.iterdir()} == {"pyproject.toml", "client_app.py", "server_app.py"}
    overrides = parse_config_args([str(folder / "deployment/run.toml")])
    assert DeploymentConfig.parse(get_fused_config_from_dir(app, overrides)).loader == ""
    printed(capsys, "clients=2", "--app", str(app), "--loader", "mine:load", "--folder", "other")
    overrides = parse_config_args([str(folder / "other/run.toml")])
    assert DeploymentConfig.parse(get_fused_config_from_dir(app, overrides)).loader == "mine:load"


def test_an_app_needs_both_halves_and_our_keys(capsys: pytest.CaptureFixture[str], folder: Path) -> None:
    (folder / "app").mkdir()
    for wrong, line in {
        APP_PROJECT.replace("serverapp", "elsewhere"): "must name both serverapp and clientapp",
        APP_PROJECT.replace('fedsim = ""', ""): 'must have fedsim = ""',
        APP_PROJECT.replace('loader = ""', "loader = 3"): 'must have loader = ""',
        "[": "cannot be read",
        "[tool]\nflwr = 3": "must name both serverapp and clientapp",
    }.items():
        (folder / "app/pyproject.toml").write_text(wrong)
        assert main(["deploy", *QUICK, "clients=2", "--app", "app"]) == 2
        assert line in capsys.readouterr().err


# ---- what is refused ------------------------------------------------------------------------------

WRONG = {
    "--local 0": "--local=0: must be a whole number from 1 to 64",
    "--local two": "--local: invalid int value: 'two'",
    "--local 2 clients=3": "clients=3: each supernode is a client; leave clients out with --local",
    "--local 2 --host h": "--host=h: is for deployments on several machines, not --local",
    "--local 2 --folder f": "--folder=f: is for deployments on several machines, not --local",
    "--host a_b": "--host=a_b: must be a host name or an IP address",
    "--port 0": "--port=0: must be a whole number from 1 to 65535",
    "--folder there": "there: exists already, give a new one",
    "--app nowhere": "--app=nowhere: cannot be read: pyproject.toml: No such file",
    "--loader mine": "--loader=mine: must be package.module:function",
    "deployment.wait_second=3": "deployment.wait_second=3: unknown setting of a deployment, did you mean",
    "deployment.poll_seconds=0": "deployment.poll_seconds=0: must be a number > 0",
    "deployment.ttl_seconds=[": "deployment.ttl_seconds=[: cannot be read as key=value",
    "--local 2 deployment.most_samples=0": "deployment.most_samples=0: must be a whole number >= 1",
    "--loader a:b deployment.node_data=x.csv": "deployment.node_data=x.csv: has no effect with --loader",
    "deployment.node_data=3": "deployment.node_data=3: must be a path",
    "--tsl": "unrecognized arguments: --tsl",
    "seed=0,1": "seed=0,1: several values are a sweep, and a deployment is one run",
    "strategy=fedavgg": "did you mean 'fedavg'?",
    "out=there": "exists already, give another directory or overwrite=true",
    "strategy=sa_srrw": "strategy=sa_srrw: sends single messages",
    "strategy=flower app=there": "strategy=flower: simulates a Flower app; to deploy the app itself, use Flower",
    "pool=ray": "pool=ray: a deployment trains at its nodes; leave out pool",
    "--local 2 pool.kernel=torch": "pool=inline: a deployment trains at its nodes; leave out pool",
    "--host 0.0.0.0": "--host=0.0.0.0: must be a host name or an IP address that nodes can reach",
    "problem=none": "trains nothing; deploy one that does",
    "--local 2 strategy=dfedavg compression=topk": "compressed gossip needs a simulation",
    "strategy=spiderboost": "its noise follows from the run's seed, which all nodes know",
}


@pytest.mark.parametrize("given", ["", "0", "-1", "1e6", "many"])
def test_a_superlink_refuses_a_largest_reply_that_is_none(given: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["superlink", f"--largest-reply={given}", "--insecure"]) == 2
    assert capsys.readouterr().err == f"fedsim: --largest-reply={given}: must be a whole number >= 1\n"


@pytest.mark.parametrize("words", WRONG)
def test_bad_input_is_one_line_and_nothing_is_written(
    words: str, capsys: pytest.CaptureFixture[str], folder: Path
) -> None:
    (folder / "there").mkdir()
    (folder / "there/file").touch()
    quick = [] if "problem=" in words else QUICK  # whose data and model another problem has no use for
    assert main(["deploy", *quick, *(["clients=2"] if "--local" not in words else []), *words.split()]) == 2
    shown = capsys.readouterr()
    assert WRONG[words] in shown.err
    assert (shown.err.count("\n"), shown.out) == (1, "")
    assert [path.name for path in folder.iterdir()] == ["there"]


@pytest.mark.parametrize("command", ["deploy", "superlink", "supernode"])
def test_without_flower_one_line_says_what_to_install(
    command: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(command_line, "find_spec", lambda name: None)
    assert main([command]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"fedsim: {command}: needs Flower, which is not installed: pip install 'flwr>=1.47,")


def test_settings_of_the_deployment_are_passed_on(capsys: pytest.CaptureFixture[str]) -> None:
    printed(capsys, "clients=2", "deployment.wait_seconds=7", "deployment.most_samples=5")
    read = DeploymentConfig.parse(tomllib.loads(Path("deployment/run.toml").read_text()))
    assert (read.settings.wait_seconds, read.settings.most_samples, read.settings.poll_seconds) == (7.0, 5, 0.2)


def test_numbers_of_the_deployment_are_read_as_all_others(capsys: pytest.CaptureFixture[str]) -> None:
    printed(capsys, "clients=2", "deployment.ttl_seconds=1e3", "deployment.wait_seconds=2e-1")
    read = DeploymentConfig.parse(tomllib.loads(Path("deployment/run.toml").read_text()))
    assert (read.settings.ttl_seconds, read.settings.wait_seconds) == (1000.0, 0.2)


@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_signal_leaves_no_half_of_the_files(
    number: signal.Signals,
    status: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    folder: Path,
) -> None:
    def interrupted(keys: Path, name: str) -> NodeKey:
        if name == "node-1":
            os.kill(os.getpid(), number)
        return issue_node_key(keys, name)

    monkeypatch.setattr(flower_commands, "issue_node_key", interrupted)
    before = signal.signal(number, signal.default_int_handler)  # not the end of the tests, should nobody listen
    try:
        assert main(["deploy", *QUICK, "clients=2", "--tls"]) == status
    finally:
        signal.signal(number, before)
    shown = capsys.readouterr()
    assert shown.err.endswith(": nothing has been written\n")
    assert (shown.out, list(folder.iterdir())) == ("", [])


def test_it_is_told_where_the_records_will_be(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["deploy", *QUICK, "clients=2", "out=there"]) == 0
    assert "# Its records are written to there.\n" in capsys.readouterr().out
    assert main(["deploy", *QUICK, "clients=2", "--folder", "other"]) == 0
    told = re.search("# Its records are written to (runs/.+)\\.\n", capsys.readouterr().out)
    assert told is not None
    assert told[1] in Path("other/run.toml").read_text()


def test_flags_may_stand_between_overrides(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["deploy", "data=digits", "--folder", "here", "model=logistic", "--tls", "clients=1"]) == 0
    assert Path("here/nodes/node-0.key").is_file()
    assert "fedsim deploy" not in capsys.readouterr().err
