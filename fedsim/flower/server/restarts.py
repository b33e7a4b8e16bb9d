"""Writes what a deployment needs to continue after its server was killed, and reads it again.

A simulation that is resumed repeats its work since the checkpoint unseen. A deployment has sent messages meanwhile, so
two things must be on the disk *before* a message leaves the server:

- the privacy that it spends, in ``checkpoint/releases.json``;
- a checkpoint, if clients keep a state. The message lets its node replace that state, which cannot be undone.
"""

from __future__ import annotations

import contextlib
import hmac
import json
import logging
import os
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor
from typing_extensions import override

from fedsim.communication.example_privacy import ExampleAccountant
from fedsim.communication.privacy import Accountant, PrivateMean
from fedsim.core.disk.files import read_json, shown, sync, write
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.flower.messages import CONFIG_KEY, DeploymentConfig, DeploymentSettings
from fedsim.flower.server.deployment import Deployment
from fedsim.flower.server.remote_tasks import keep_to_epsilon
from fedsim.formats.deployments import upgrade_run_config
from fedsim.runs.loading import DEPLOYMENT_FILE
from fedsim.runs.storage.checkpoint import CheckpointSchedule
from fedsim.runs.storage.directory import RunDirectory
from fedsim.runs.storage.giving_up import give_up, write_out
from fedsim.runs.storage.recorder import Recorder
from fedsim.runs.trust import foreign_code, sign
from fedsim.simulation.accounts.privacy_accounts import exceeds_budget
from fedsim.simulation.engine import Simulation

logger = logging.getLogger("fedsim")

RELEASES_FILE = "checkpoint/releases.json"
"""The counts of the privacy accountant, including the releases since the last checkpoint."""

NOISE_FILE = "checkpoint/secret_noise"
"""With ``privacy.correlation``: the number of models at the checkpoint and the last noise, which the next one cancels.
Only its owner can read the file, and it is deleted with the checkpoints."""

_COUNTS = ("steps", "tasks", "rates", "noises")
"""What the file of releases has of the accountant of ``privacy=examples``."""


class DeploymentRecorder(Recorder):
    """A recorder that also saves the model with each checkpoint, the releases, and how the deployment was started.

    Args:
        started_with: the configuration that the server has got from Flower. The others are those of the base class.
    """

    directory: RunDirectory

    def __init__(
        self, directory: RunDirectory | None, config: Mapping[str, Any], identity: Mapping[str, Any],
        schedule: CheckpointSchedule, started_with: DeploymentConfig,
    ) -> None:  # fmt: skip
        super().__init__(directory, config, identity, schedule)
        self._started_with = started_with
        self._saved_version = 0
        self._written_releases = ""

    @override
    def start(self, sim: Simulation) -> None:
        assert isinstance(sim, Deployment)
        super().start(sim)
        self._attach(sim)
        text = json.dumps({"folder": os.getcwd(), "run_config": self._started_with.run_config()})
        with self._disk_errors(sim):
            self._write(DEPLOYMENT_FILE, json.dumps({"start": text, "signature": sign(text)}))

    @override
    def resume(self, sim: Simulation) -> None:
        assert isinstance(sim, Deployment)
        super().resume(sim)
        self._saved_version = sim.version
        accountant = sim.channel.accountant
        if accountant is not None:
            _count_recorded_releases(accountant, self.directory.path / RELEASES_FILE)
            if exceeds_budget(sim):
                sim.stop("privacy budget")
            if sim.stopped is not None:
                sim.queue.now += 1  # so that the last evaluation is a new one, with the epsilon of all releases
            if accountant.privacy.correlation and isinstance(mean := sim.strategy.aggregator, PrivateMean):
                mean._carried = mean.calls, _saved_noise(self.directory.path / NOISE_FILE, mean.calls, sim.layout.size)
        if (examples := sim.channel.example_accountant) is not None:
            _count_recorded_steps(examples, self.directory.path / RELEASES_FILE)
            if sim.stopped is not None:
                sim.queue.now += 1
        self._attach(sim)

    def _attach(self, sim: Deployment) -> None:
        def before_sending() -> None:
            self._write_releases(sim)
            if sim.pool.has_states and self._can_resume:
                self.save(sim)

        def give_up_now(reason: str) -> None:
            path = self.directory.path
            self._write_records(self.directory, sim)
            _count_recorded(sim, path)
            refusal = f"{shown(path)}: cannot go on, because {reason}"
            write_out(sim, path, self.config, refusal, _deploy_flags(self._started_with))

        sim.give_up = give_up_now
        sim.before_sending, sim.after_publishing = before_sending, lambda: self._write_releases(sim)
        self._write_releases(sim)

    def _write_releases(self, sim: Deployment) -> None:
        """Write the counts of the accountant. If clients add the noise, each task at a node counts as its update."""
        accountant, examples = sim.channel.accountant, sim.channel.example_accountant
        if examples is not None:
            text = json.dumps({name: np.nan_to_num(getattr(examples, name)).tolist() for name in _COUNTS})
        elif accountant is not None:
            at_nodes = list(sim.tasks.uncounted.values()) if sim.channel.clients_add_noise else []
            costs = accountant.costs + np.bincount(np.array(at_nodes, dtype=np.int64), minlength=sim.clients)
            text = json.dumps({"releases": accountant.releases + len(at_nodes), "costs": costs.tolist()})
        else:
            return
        if text != self._written_releases:
            with self._disk_errors(sim):
                self._write(RELEASES_FILE, text)
            self._written_releases = text

    def _write(self, name: str, text: str) -> None:
        path = self.directory.path / name
        write(path, [text.encode()], wait=True)
        sync(path.parent)

    @override
    def on_instant(self, sim: Simulation) -> None:
        super().on_instant(sim)
        if sim.version and not self._saved_version:  # the first step may have taken hours
            self.save(sim)

    @override
    def save(self, sim: Simulation) -> bool:
        can_resume = super().save(sim)
        self._saved_version = sim.version
        with self._disk_errors(sim):
            self._models.write_current()
            if isinstance(mean := sim.strategy.aggregator, PrivateMean) and mean.privacy.correlation and can_resume:
                _save_noise(self.directory.path / NOISE_FILE, mean.calls, mean.last_noise(sim.layout.size))
        return can_resume

    @override
    def fail(self, sim: Simulation, error: BaseException) -> None:
        self._can_resume = False  # so that the model is written; the checkpoints stay
        super().fail(sim, error)


def give_up_deployment(
    sim: Deployment, path: Path, config: Mapping[str, Any], reason: str, run: DeploymentConfig
) -> NoReturn:
    """As :func:`~fedsim.runs.storage.giving_up.give_up`, with the privacy that was spent after the checkpoint."""
    sim.after_restoring = lambda: _count_recorded(sim, path)
    give_up(sim, path, config, reason, _deploy_flags(run))


def _deploy_flags(run: DeploymentConfig) -> list[str]:
    """Return the words for a shell with which ``fedsim deploy`` starts another run on the nodes of this one."""
    changed = vars(run.settings).items() - vars(DeploymentSettings()).items()
    words = [f"deployment.{key}={json.dumps(value, ensure_ascii=False)}" for key, value in sorted(changed)]
    given = {**run.launch, "loader": run.loader}
    words += [f"--{key}={given[key]}" for key in ("folder", "app", "loader") if given.get(key)]
    if run.launch.get("tls") is False:
        words.append("--no-tls")
    if foreign_code(run.config):  # the user has just run it
        words.append("--trust")
    return list(map(shlex.quote, words))


def _count_recorded(sim: Deployment, path: Path) -> None:
    if sim.channel.accountant is not None:
        _count_recorded_releases(sim.channel.accountant, path / RELEASES_FILE)
    if sim.channel.example_accountant is not None:
        _count_recorded_steps(sim.channel.example_accountant, path / RELEASES_FILE)


def _count_recorded_releases(accountant: Accountant, path: Path) -> None:
    """Raise the counts of a restored accountant to those in the file of releases.

    Raises:
        FedsimError: if the file cannot be read.
    """
    try:
        recorded = read_json(path)
        releases, costs = int(recorded["releases"]), np.array(recorded["costs"], dtype=np.float64)
        if costs.shape != accountant.costs.shape or not np.isfinite(costs).all():
            raise ValueError
    except (OSError, ValueError, LookupError, TypeError):
        raise FedsimError(f"{path}: is missing or damaged, so the privacy that was spent is unknown") from None
    if releases <= accountant.releases:
        return
    added, accountant.costs = releases - accountant.releases, np.maximum(accountant.costs, costs)
    if accountant.privacy.correlation:  # the lost models and the new ones both go on from the checkpoint's noise
        accountant.costs += accountant.cost_of_branch()
        accountant.traced_at += added
    accountant.releases = releases
    logger.warning("privacy: %d releases after the checkpoint count, too; epsilon is %.4g", added, accountant.epsilon())
    keep_to_epsilon(accountant)


def _count_recorded_steps(accountant: ExampleAccountant, path: Path) -> None:
    """Raise the counts of a restored accountant of ``privacy=examples``; errors as for the function above."""
    try:
        recorded = read_json(path)
        steps, tasks, rates, noises = counts = np.array([recorded[name] for name in _COUNTS], dtype=np.float64)
        is_valid = steps.shape == accountant.steps.shape and np.isfinite(counts).all() and (counts >= 0).all()
        if not is_valid or (rates > 1).any() or not rates[steps > 0].all():
            raise ValueError
    except (OSError, ValueError, LookupError, TypeError):
        raise FedsimError(f"{path}: is missing or damaged, so the privacy that was spent is unknown") from None
    later = steps > accountant.steps
    added = int((steps - accountant.steps)[later].sum())
    for name, values in zip(_COUNTS, (steps, tasks, rates, noises), strict=True):
        getattr(accountant, name)[later] = values[later]
    accountant.reserved = {}  # they may have been sent
    accountant.recompute()
    accountant.review()
    if added:
        largest = accountant.epsilons.max()
        logger.warning("privacy: %d steps after the checkpoint count, too; epsilon is %.4g", added, largest)


def _save_noise(path: Path, models: int, noise: Tensor) -> None:
    path.unlink(missing_ok=True)
    with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(np.append(noise.numpy(), models).tobytes())


def _saved_noise(path: Path, models: int, size: int) -> Tensor:
    """Return the noise of the checkpoint's last model. Zeros if the file lacks it, which only cancels less noise."""
    with contextlib.suppress(OSError, ValueError):
        numbers = np.fromfile(path, dtype=np.float64)
        if len(numbers) == size + 1 and numbers[-1] == models and np.isfinite(numbers).all():
            return torch.from_numpy(numbers[:-1])
    return torch.zeros(size, dtype=torch.float64)


def record_launch(path: Path, launch: Mapping[str, Any]) -> None:
    """Replace ``launch`` in a record that :func:`read_start` has read. The current folder must be the server's.

    Raises:
        ConfigError: if the record cannot be written.
    """
    record = read_json(path / DEPLOYMENT_FILE)
    start = json.loads(record["start"])
    start["run_config"][CONFIG_KEY] = json.dumps(json.loads(start["run_config"][CONFIG_KEY]) | {"launch": launch})
    text = json.dumps(start)
    signature = sign(text) if record["signature"] == sign(record["start"]) else ""  # --trust holds for one command
    try:
        write(path / DEPLOYMENT_FILE, [json.dumps({"start": text, "signature": signature}).encode()], wait=True)
    except OSError as error:
        raise ConfigError(f"{path / DEPLOYMENT_FILE}: cannot be written: {error.strerror}") from None


def read_start(path: Path, trust: bool) -> tuple[DeploymentConfig, Path]:
    """Return the configuration with which the deployment in a run directory was started, and the server's folder.

    Args:
        path: the run directory.
        trust: accept a deployment that this user has not started. Its configuration names code and programs to run.

    Raises:
        ConfigError: if the record is damaged, not trusted or too old, or if the folder is gone.
    """
    damaged = ConfigError(f"{path / DEPLOYMENT_FILE}: is damaged; start a new deployment with initial=FILE")
    try:
        record = read_json(path / DEPLOYMENT_FILE)
        start, signature = json.loads(record["start"]), str(record["signature"])
        folder = Path(start["folder"])
    except (OSError, ValueError, LookupError, TypeError):
        raise damaged from None
    try:
        with contextlib.chdir(folder):  # signatures are made for a folder
            is_own = bool(signature) and hmac.compare_digest(sign(record["start"]).encode(), signature.encode())
    except (OSError, ValueError):
        raise ConfigError(f"{path}: was started in {folder}, which this machine does not have") from None
    if not (is_own or trust):
        raise ConfigError(f"{path}: was deployed by another user; read {DEPLOYMENT_FILE} there, then add --trust")
    try:
        return DeploymentConfig.parse(upgrade_run_config(start["run_config"], path)), folder
    except ConfigError:
        raise
    except (ValueError, LookupError, TypeError, AttributeError):
        raise damaged from None
