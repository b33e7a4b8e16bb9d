"""``fedsim deploy``: runs a configuration on Flower, or prints the commands that do so on several machines.

The *superlink* is Flower's server. For each client, one *supernode* connects to it.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from fedsim.cli.deploy_flags import PORT
from fedsim.cli.deploy_source import (
    ONE_RUN,
    keep_node_data,
    settings_of,
    trusted_run,
    warn_of_changed_code,
    with_classes_of_files,
)
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.command_line import compose_command
from fedsim.configuration.overrides import warn_of_repeated_keys
from fedsim.configuration.yaml_files import SettingsLoader
from fedsim.core.checks import check_int, check_path
from fedsim.core.disk.files import write_files
from fedsim.core.errors import ConfigError, Interrupted, one_line, warn_once
from fedsim.core.messages.repeats import run_warnings
from fedsim.core.messages.shell import quoted
from fedsim.core.messages.terminal import print_wrapped
from fedsim.core.process import interruptible
from fedsim.flower.checks.deployable import check_deployable, check_public_fit, check_settings, is_pool_of_nodes
from fedsim.flower.guard import STATE_VARIABLE
from fedsim.flower.internals import require_supported
from fedsim.flower.launch.app_files import PROJECT, app_files, listing, read_project
from fedsim.flower.launch.certificates import check_host, renew_server
from fedsim.flower.launch.cleanup import watched_folder
from fedsim.flower.launch.commands import SERVER_COMMANDS, instructions, write_deployment, write_run_config
from fedsim.flower.launch.federation_folder import further_instructions, next_run_folder, read_federation
from fedsim.flower.launch.local import HOST, LocalDeployment, free_ports
from fedsim.flower.messages import LISTED, LOADER_KEY, WARNED, DeploymentConfig, DeploymentSettings, largest_reply
from fedsim.flower.programs.expiry import valid_until, warn_of_expiry
from fedsim.runs import Run, load
from fedsim.runs.monitoring.introduction import next_command
from fedsim.runs.monitoring.rejected_run import require_accepted_update
from fedsim.runs.preparation.prepare import starting_model

MAX_LOCAL_NODES = 64
"""The largest number of supernodes with ``--local``. Each needs two processes of about 150 MB, and one with torch, from
which its tasks are forked."""

SETTING_PREFIX = "deployment."
"""Prefix of the overrides for :class:`~fedsim.flower.messages.DeploymentSettings`."""

NODE_PORT = 9094
"""Port of supernode 0; the next supernodes use the next ports."""

FOLDER = Path("deployment")


class _Federation(NamedTuple):
    """The nodes that a command deploys to."""

    folder: Path
    nodes: int | None
    """Their number; None if the setting ``clients`` decides it."""
    exists: bool
    """Whether an earlier command has written the folder, so that this one adds a further run."""


class _Deployment(NamedTuple):
    """A checked run, ready to be written for Flower."""

    clients: int
    reply_bytes: int
    run_config: dict[str, str]
    files: dict[str, bytes]
    out: Path


def main(options: argparse.Namespace, command: Sequence[str]) -> int:
    """Run the deployment on this machine (``--local``), or print its commands; return the exit status.

    ``command`` has the words from which the ``options`` were read.

    Raises:
        ConfigError: if an option or setting is wrong. In this case, nothing was written or started.
        SimulationError: if the run fails.
        Interrupted: after a signal, when all processes have been stopped.
    """
    if options.renew:
        _renew(options)
        return 0
    run, overrides = _run_and_overrides(options)
    if "strategy=flower" in overrides:
        raise ConfigError("strategy=flower: simulates a Flower app; to deploy the app itself, use Flower: flwr run DIR")
    require_supported()
    if run is not None:
        keep_node_data(run, options)
    app_settings = read_project(options.app)["tool"]["flwr"]["app"]["config"]
    _check_flags(options)
    federation = _federation_of(options)

    with _importing_from(options.app):
        if run is not None:
            run, overrides = with_classes_of_files(run, overrides, command)
        # Nodes get these warnings with the settings. Those about data and unsent files must stay on this machine.
        with run_warnings() as of_settings:
            warn_of_repeated_keys([each for each in options.overrides if each.startswith(SETTING_PREFIX)])
            config, choices = _composed(run, overrides, federation)
        _check_clients(config, federation)
        loader = app_settings.get(LOADER_KEY) if options.loader is None else options.loader
        assembly = _checked_assembly(config, choices, bool(loader or deployment_settings(options.overrides).node_data))
        reply_bytes = largest_reply(assembly.strategy.jobs, assembly.problem.layout)

    out = assembly.out or Path("runs") / datetime.now().strftime("%Y-%m-%d_%H-%M-%S")
    launch = _launch_settings(options, federation, reply_bytes)
    deployed = DeploymentConfig.parse(_run_config(assembly, out, options, launch))
    files = app_files(options.app, deployed)
    with run_warnings() as of_stored_run:
        if run is not None:
            _warn_of_differences(run, deployed, options.app)
    launch[LISTED] = sorted(files)
    if of_settings or of_stored_run:
        launch[WARNED] = [*of_settings, *of_stored_run]
    run_config = _run_config(assembly, out, options, launch)

    if options.local is None:
        deployment = _Deployment(assembly.clients, reply_bytes, run_config, files, out)
        _write_and_instruct(options, federation, deployment, run)
    else:
        if files.keys() != {PROJECT}:
            print(f"# The nodes get the files {listing(files)}", flush=True)
        run_locally(launch, run_config, out)
    return 0


def _renew(options: argparse.Namespace) -> None:
    """Renew the certificates of a federation, and print the further steps."""
    flags = [f"--{key}" for key, value in vars(options).items() if value is not None and value is not False]
    if not options.tls:
        flags.append("--no-tls")
    for word in (*options.overrides, *flags):
        if word not in ("--overrides", "--renew", "--folder", "--tls"):
            raise ConfigError(f"{word}: has no effect with --renew, which only renews certificates; leave it out")
    folder = options.folder or FOLDER
    renew_server(folder)
    print(f"The new certificates are valid until {valid_until(folder / 'superlink.pem'):%Y-%m-%d}.")
    print(f"1. Copy {folder / 'authority.pem'} to each node's machine, and restart its supernode.")
    print("2. Then stop any run, restart the superlink, and continue the run with fedsim resume.")


def _federation_of(options: argparse.Namespace) -> _Federation:
    folder = options.folder or FOLDER
    if options.local is None and os.path.isfile(folder / SERVER_COMMANDS):
        warn_of_expiry(folder)
        given = {"host": options.host, "port": options.port, "tls": options.tls}
        return _Federation(folder, read_federation(folder, given, options.trust)["clients"], exists=True)
    return _Federation(folder, options.local, exists=False)


def _composed(run: Run | None, overrides: list[str], federation: _Federation) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the configuration and the choices of a new or a stored run. By default, each node is a client."""
    if federation.nodes is not None and not any(each.startswith("clients=") for each in overrides):
        overrides = [f"clients={federation.nodes}", *overrides]
    if run is None:
        return compose_command(overrides, ONE_RUN, is_deployment=True)
    return settings_of(run, overrides)


def _check_clients(config: Mapping[str, Any], federation: _Federation) -> None:
    if federation.nodes not in (None, config.get("clients")):
        remedy = "leave clients out with --local"
        if federation.exists:
            remedy = f"{federation.folder} has {federation.nodes}, give a new --folder"
        raise ConfigError(f"clients={config['clients']}: each supernode is a client; {remedy}")


def _launch_settings(options: argparse.Namespace, federation: _Federation, reply_bytes: int) -> dict[str, Any]:
    """Return how the processes of a deployment are started, which a resume repeats."""
    launch: dict[str, Any] = {"app": options.app and str(options.app), "reply_bytes": reply_bytes, "tls": options.tls}
    if options.local is None:
        return launch | {"folder": str(federation.folder.absolute())}
    return launch | {"nodes": federation.nodes}


def _check_flags(options: argparse.Namespace) -> None:
    if options.loader and not re.fullmatch(r"[\w.]+:\w+", options.loader):
        raise ConfigError(f"--loader={options.loader}: must be package.module:function")
    if options.local is not None:
        check_int("--local", options.local, minimum=1, maximum=MAX_LOCAL_NODES)
        for name in ("host", "port", "folder"):
            if getattr(options, name) is not None:
                raise ConfigError(
                    f"--{name}={getattr(options, name)}: is for deployments on several machines, not --local"
                )


def _run_and_overrides(options: argparse.Namespace) -> tuple[Run | None, list[str]]:
    """Return the stored run that the command names, if any, and the overrides without ``deployment.*``."""
    words = [each for each in options.overrides if not each.startswith(SETTING_PREFIX)]
    # The folders of a sweep have "=" in their names.
    paths = [each for each in words if os.path.exists(each) and ("=" not in each or os.sep in each)]
    paths = paths or [each for each in words[:1] if "=" not in each and not each.startswith("~")]
    if len(paths) > 1:
        raise ConfigError(f"{paths[0]} {paths[1]}: a deployment is one run; give one folder")
    if not paths and options.method is not None:
        raise ConfigError(f"--method={options.method}: needs the folder of a study: fedsim deploy STUDY --method ...")
    run = trusted_run(Path(paths[0]), options.method, options.trust) if paths else None
    names_model = any(each.startswith("initial=") for each in words)
    if run is not None and deployment_settings(options.overrides).evaluate_only and not names_model:
        words.append(f"initial={quoted(f'{run.path}/model.safetensors')}")
    return run, [each for each in words if each not in paths]


@contextlib.contextmanager
def _importing_from(app: Path | None) -> Iterator[None]:
    """Within the block, imports search the app's folder first, as they will in Flower's processes."""
    folders = [] if app is None else [str(app.resolve())]
    sys.path[:0] = folders
    try:
        yield
    finally:
        for each in folders:
            sys.path.remove(each)


def _checked_assembly(config: Mapping[str, Any], choices: Mapping[str, str], nodes_have_data: bool) -> Assembly:
    """Build the parts of a run and load its data, to find errors before any process starts."""
    assembly = Assembly(config, choices, has_nodes=True)
    assembly.check_out()
    if not is_pool_of_nodes(config["pool"]):
        raise ConfigError(f"pool={choices.get('pool')}: a deployment trains at its nodes; leave out pool")
    assembly.prepare(nodes_have_data)
    starting_model(assembly.initial, assembly.problem)  # raises an error if `initial` is wrong
    check_deployable(assembly)
    if not nodes_have_data:
        check_public_fit(assembly)
    return assembly


def _warn_of_differences(run: Run, deployed: DeploymentConfig, app: Path | None) -> None:
    """Warn of what a deployment does not take over from its stored run."""
    warn_of_changed_code(run, app)
    if (clients := deployed.config["clients"]) != run.config.get("clients"):
        warn_once(f"clients={clients}: the settings of {run.path} were made for {run.config.get('clients')} clients")


def deployment_settings(words: Sequence[str], before: DeploymentSettings | None = None) -> DeploymentSettings:
    """Return the defaults, or the settings ``before``, changed by the overrides ``deployment.*`` among some words."""
    given = [each.removeprefix(SETTING_PREFIX) for each in words if each.startswith(SETTING_PREFIX)]
    try:
        pairs = (each.partition("=") for each in given)
        values = {key: yaml.load(value, SettingsLoader) for key, _, value in pairs}
        return DeploymentSettings.parse((vars(before) if before else {}) | values)
    except yaml.YAMLError:
        raise ConfigError(f"{' '.join(SETTING_PREFIX + each for each in given)}: cannot be read as key=value") from None
    except ConfigError as error:
        raise ConfigError(f"{SETTING_PREFIX}{error}") from None


def _run_config(assembly: Assembly, out: Path, options: argparse.Namespace, launch: dict[str, Any]) -> dict[str, str]:
    """Return the run configuration of the Flower app. Its paths are absolute, because the app runs in other folders."""
    initial = None if assembly.initial is None else str(check_path("initial", assembly.initial).absolute())
    config: dict[str, Any] = {**assembly.config, "out": str(out.absolute()), "initial": initial}
    settings = deployment_settings(options.overrides)
    check_settings(assembly, settings)
    if settings.node_data and options.loader:
        raise ConfigError(f"{SETTING_PREFIX}node_data={settings.node_data}: has no effect with --loader; leave out one")
    run_config = DeploymentConfig(config, assembly.choices, settings, options.loader or "", launch).run_config()
    if options.loader is None and not settings.node_data:
        del run_config[LOADER_KEY]  # so that the default in the app takes effect
    return run_config


def _write_and_instruct(
    options: argparse.Namespace, federation: _Federation, deployment: _Deployment, stored: Run | None
) -> None:
    """Write a new federation or a further run, and print the commands that start it on several machines."""
    place = next_run_folder(federation.folder) if federation.exists else federation.folder
    with _whole_or_not_at_all(place):
        if federation.exists:
            place.mkdir()
            write_run_config(place / "run.toml", deployment.run_config)
            text = further_instructions(federation.folder, place, deployment.out)
        else:
            text = _write_federation(options, federation.folder, deployment)
        write_files(place / "app", deployment.files)
    if stored is not None:
        print(one_line(f"# The settings come from {stored.path}."))
    print(one_line(f"# The nodes get the files in {place / 'app'}: ") + listing(deployment.files), text, sep="\n")


def _write_federation(options: argparse.Namespace, folder: Path, deployment: _Deployment) -> str:
    """Write the folder of a new federation, and return the commands that start it and its first run."""
    host = check_host("--host", HOST if options.host is None else options.host)
    port = check_int("--port", PORT if options.port is None else options.port, minimum=1, maximum=65535)
    ports = range(NODE_PORT, NODE_PORT + deployment.clients)
    commands = write_deployment(
        folder, host, port, ports, deployment.reply_bytes, deployment.run_config, encrypted=options.tls, durable=True
    )
    return instructions(commands, folder, deployment.out)


@contextlib.contextmanager
def _whole_or_not_at_all(folder: Path) -> Iterator[None]:
    """Context in which a new folder is written. After an error or a signal, it is removed."""
    try:
        if os.path.lexists(folder):  # so that no other error can remove it
            raise FileExistsError
        with interruptible():
            yield
    except FileExistsError:
        raise ConfigError(f"--folder={folder}: exists already, give a new one") from None
    except BaseException as error:
        shutil.rmtree(folder, ignore_errors=True)
        if isinstance(error, OSError):
            raise ConfigError(f"--folder={folder}: cannot be written: {error.strerror}") from None
        if isinstance(error, Interrupted):
            raise Interrupted(f"{error}: nothing has been written", error.signal) from None
        raise


def run_locally(launch: Mapping[str, Any], run_config: dict[str, str], out: Path, resume: bool = False) -> None:
    """Run a deployment with all its processes on this machine, and print a summary of the run.

    Args:
        launch: the number of ``nodes``, ``tls``, the folder ``app`` or None, and the largest ``reply_bytes``.
        run_config: the run configuration of the Flower app.
        out: the run directory.
        resume: whether the run configuration continues the run in ``out``.
    """
    files = app_files(launch["app"] and Path(launch["app"]), DeploymentConfig.parse(run_config))
    states = out.absolute() / "checkpoint"  # the nodes' own folders are temporary
    try:
        with interruptible(), watched_folder() as temporary:
            folder, (port, *ports) = temporary / "deployment", free_ports(1 + launch["nodes"])
            commands = write_deployment(
                folder, HOST, port, ports, launch["reply_bytes"], run_config, encrypted=launch["tls"]
            )
            write_files(folder / "app", files)
            with LocalDeployment(temporary, {STATE_VARIABLE: str(states)}) as deployment:
                deployment.start(commands)
                deployment.run(commands.run, out, resume)
    except Interrupted as interruption:
        raise Interrupted(f"{interruption}: superlink and supernodes have been stopped", interruption.signal) from None
    with contextlib.suppress(OSError):  # a node may have finished a task after the end of the run
        for file in states.glob("*node-*.safetensors*"):
            file.unlink()
        states.rmdir()
    finished = load(out)
    print_wrapped(finished.describe())
    print(next_command(finished), file=sys.stderr)
    require_accepted_update(finished)
