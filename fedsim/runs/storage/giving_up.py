"""Writes out the model of a stopped run that cannot go on soundly, so that a new run can start from it."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from fedsim.core import FORMAT
from fedsim.core.disk.files import open_plain, shown, write, yaml_text
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.core.messages.shell import override
from fedsim.core.records.log import PART_NAME, parquet_bytes
from fedsim.core.records.release_keys import FALSE_EPSILON
from fedsim.core.settings.config_hash import config_sha256
from fedsim.problems.torch_modules.frozen import FROZEN_HASH
from fedsim.runs.limits import load_continuable
from fedsim.runs.loading import GIVEN_UP, IDENTITY_FILE
from fedsim.runs.results import Run
from fedsim.runs.settings import is_command
from fedsim.runs.storage.directory import RunDirectory
from fedsim.runs.storage.restoring import checkpoint_folder, restore
from fedsim.runs.storage.saved_models import SavedModels
from fedsim.runs.storage.summary import client_table, summarise
from fedsim.runs.trained.saved_encoding import ENCODING_FILE
from fedsim.simulation.engine import Simulation


def give_up(sim: Simulation, path: Path, config: Mapping[str, Any], reason: str, flags: Sequence[str] = ()) -> NoReturn:
    """Write the model of the last checkpoint to a folder beside a run, whose own files stay as they are.

    Args:
        sim: the run as it would go on, before its start.
        path: the run directory.
        config: the settings with which it would go on.
        reason: why it cannot go on.
        flags: further words of the command that starts a new deployment.

    Raises:
        ConfigError: always, with the reason and the command that starts a new run from the model.
    """
    refusal = f"{shown(path)}: cannot go on, because {reason}"
    with contextlib.closing(RunDirectory.reopen(path)) as directory:
        checkpoints = checkpoint_folder(path, sim)
        if (saved := checkpoints.newest()) is None:
            raise ConfigError(f"{refusal}; it has no checkpoint, so start it again with another out")
        if saved["state"]["current"].shape != sim.current.shape:
            raise ConfigError(f"{refusal}; its model does not fit the present data, so resume it with its own")
        restore(sim, saved, directory, checkpoints, has_changed=True)
    write_out(sim, directory.path, config, refusal, flags)


def write_out(sim: Simulation, path: Path, config: Mapping[str, Any], refusal: str, flags: Sequence[str]) -> NoReturn:
    """As :func:`give_up`, for the present model of ``sim``. The error begins with ``refusal``."""
    stopped, folder = load_continuable(path), _free_folder(path, "model")
    try:
        _write_folder(folder, sim, stopped, config)
    except (OSError, FedsimError) as error:
        raise ConfigError(f"{refusal}; its model cannot be written to {shown(folder)} ({error})") from None
    command = " ".join([_command(folder, _free_folder(path, "continued"), config, stopped), *flags])
    raise ConfigError(f"{refusal}; its model is in {shown(folder)}, and a new run starts from it with: {command}")


def _free_folder(run: Path, ending: str) -> Path:
    """Return a new folder beside a run, or the one that has got the model of this run before."""
    names = (f"{run.name}_{ending}{number if number > 1 else ''}" for number in itertools.count(1))
    for folder in map(run.with_name, names):
        if not os.path.lexists(folder) or _has_model_of(folder, run):
            break
    return folder


def _has_model_of(folder: Path, run: Path) -> bool:
    try:
        with open_plain(folder / GIVEN_UP) as file:
            return not folder.is_symlink() and file.read() == _origin(run)
    except OSError:
        return False


def _origin(run: Path) -> bytes:
    """Return the name of a run and the hash with which each of its checkpoints begins."""
    hashes = []
    for path in sorted(run.glob("checkpoint/checkpoint-*")):
        with open_plain(path) as file:
            hashes.append(file.read(32).hex())
    return os.fsencode(" ".join([run.name, *hashes]) + "\n")


def _write_folder(folder: Path, sim: Simulation, stopped: Run, config: Mapping[str, Any]) -> None:
    """Write the files that ``initial=`` and predictions read. No search for runs finds the folder."""
    assert stopped.path is not None
    (folder / IDENTITY_FILE).parent.mkdir(parents=True, exist_ok=True)
    write(folder / GIVEN_UP, [_origin(stopped.path)])
    summary = summarise(sim)
    # The stored summary may be later than the checkpoint. A deployment has counted even later releases by itself.
    if stopped.clock != "wall" or FALSE_EPSILON in stopped.summary:
        summary |= {key: stopped.summary[key] for key in ("privacy", "releases") if key in stopped.summary}
    if "holders_sha256" in summary.get("privacy", ()):  # the examples may now have other clients
        summary["privacy"] = {**summary["privacy"], "holders_sha256": None}
    identity = {**stopped.manifest, "format": FORMAT, "config_sha256": config_sha256(config)}
    texts = {
        "config.yaml": yaml_text({**config, "out": shown(folder)}),
        "summary.json": json.dumps(summary, indent=2),
        IDENTITY_FILE: json.dumps(identity, indent=2),
    }
    for name, text in texts.items():
        write(folder / name, [text.encode()])
    if (stopped.path / ENCODING_FILE).exists():
        write(folder / ENCODING_FILE, open_plain(stopped.path / ENCODING_FILE))
    for name, table in {"clients": client_table(sim), "metrics": sim.evaluation.log.table()}.items():
        (folder / f"{name}.parquet").mkdir(exist_ok=True)
        write(folder / f"{name}.parquet" / PART_NAME.format(0), [parquet_bytes(table)])
    SavedModels(sim, folder, stopped.manifest.get(FROZEN_HASH), own_models=False).write_current()


def _command(folder: Path, out: Path, config: Mapping[str, Any], stopped: Run) -> str:
    model = shown(folder / "model.safetensors")
    if not (is_command(config) and stopped.manifest["choices"]):
        return (
            f"fedsim.simulate(..., initial={model!r}, out={shown(out)!r}) and the same other arguments, without resume"
        )
    words = f"{override('initial', model)} {override('out', shown(out))}"
    if stopped.clock == "wall":
        return f"fedsim deploy {shlex.quote(shown(folder))} {words}"
    return f"fedsim run {override('experiment', shown(folder / 'config.yaml'))} {words}"
