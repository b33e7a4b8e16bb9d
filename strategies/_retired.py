"""Strategies that had a class of their own in the first release. Most of them are presets today.

The configuration of a run names the class in ``stored_as``, so that it equals that of a program with today's names.
"""

from __future__ import annotations

from dataclasses import fields, replace
from typing import Any

from typing_extensions import override

from fedsim import SAM, Adagrad, Adam, ConfigError, LocalSGD, Momentum, PlainStep, Round, Strategy, Topology, Yogi
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedau import FedAU
from fedsim.strategies.fedavg import FedAvg


def _round(
    over_selection: float = 1.0, deadline: float | None = None, selection: str = "fixed", stragglers: str = "cancel"
) -> Round:
    """Return the ``Round`` for the last four arguments of a synchronous strategy."""
    return Round(over_selection, deadline, None if selection == "fixed" else selection, stragglers)


def _with_setting(local: LocalSGD | None, name: str, value: float) -> LocalSGD:
    """Return ``local`` with a setting that the strategy determines.

    Raises:
        ConfigError: if ``local`` has another value than 0 or this one.
    """
    local = local if local is not None else LocalSGD()
    if getattr(local, name) not in (0, value):
        raise ConfigError(f"local.{name}={getattr(local, name)}: the strategy sets it to {value}; give one of the two")
    return local.replace(**{name: value})


def with_ascent(local: LocalSGD | None, rho: float) -> SAM:
    """Return SAM with the settings of ``local``.

    Raises:
        ConfigError: if ``local`` is another rule than SGD, or SAM with another ``rho``.
    """
    local = local if local is not None else LocalSGD()
    if isinstance(local, SAM) and local.rho == rho:
        return local
    if type(local) is not LocalSGD:
        raise ConfigError(f"rho={rho}: this strategy makes the ascent steps itself; take LocalSGD as its local rule")
    return SAM(**{each.name: getattr(local, each.name) for each in fields(local) if each.init}, rho=rho)


class Anarchic(Strategy):
    """Base class of servers whose clients train when they like, and upload ``reply["gradient"]``, as in AFA."""

    clients_choose_steps = True
    start, schedule, on_timer, begin_tasks = AfaCd.start, AfaCd.schedule, AfaCd.on_timer, AfaCd.begin_tasks

    def __init__(
        self, local: LocalSGD | None = None, most_steps: int = 20, pause: float = 0.0, server: PlainStep | None = None
    ) -> None:
        checked = AfaCd(local, max_steps=most_steps, pause=pause)
        super().__init__(checked.jobs["train"], server)
        self.most_steps = self.max_steps = checked.max_steps
        self.pause = checked.pause


class AverageAll(FedAU):
    """``strategy=average_all``."""

    stored_as = FedAU

    def __init__(
        self,
        local: LocalSGD | None = None,
        server_lr: float = 1.0,
        deadline: float | None = None,
        selection: str = "online",
        stragglers: str = "cancel",
        server: PlainStep | None = None,
    ) -> None:
        round = Round(1.0, deadline, None if selection == "online" else selection, stragglers)
        super().__init__(local, 1, server_lr=server_lr, round=round, server=server)


class AverageParticipating(FedAvg):
    """``strategy=average_participating``."""

    stored_as = FedAvg

    def __init__(
        self,
        local: LocalSGD | None = None,
        server_lr: float = 1.0,
        deadline: float | None = None,
        selection: str = "online",
        stragglers: str = "cancel",
        server: PlainStep | None = None,
    ) -> None:
        super().__init__(local, "uniform", server_lr, _round(1.0, deadline, selection, stragglers), server)


class DFedAvgM(DFedAvg):
    """``strategy=dfedavgm``."""

    stored_as = DFedAvg

    def __init__(self, local: LocalSGD | None = None, topology: Topology | None = None, momentum: float = 0.9) -> None:
        super().__init__(_with_setting(local, "momentum", momentum), topology)


class DFedSAM(DFedAvg):
    """``strategy=dfedsam``."""

    stored_as = DFedAvg

    def __init__(self, local: LocalSGD | None = None, topology: Topology | None = None, rho: float = 0.01) -> None:
        super().__init__(with_ascent(local, rho), topology)


class DFedSAMMGS(DFedAvg):
    """``strategy=dfedsam_mgs``."""

    stored_as = DFedAvg

    def __init__(
        self, local: LocalSGD | None = None, topology: Topology | None = None, rho: float = 0.01, gossip: int = 4
    ) -> None:
        super().__init__(with_ascent(local, rho), topology, gossip)


class _Adaptive(FedAvg):
    """FedAvg whose argument ``server_lr`` is the rate of its server optimizer."""

    @override
    def unused_settings(self) -> dict[str, str]:
        return {key: why for key, why in super().unused_settings().items() if key != "strategy.server_lr"}


class FedAdagrad(_Adaptive):
    """``strategy=fedadagrad``."""

    stored_as = FedAvg

    def __init__(
        self,
        local: LocalSGD | None = None,
        weighting: str = "samples",
        server_lr: float = 0.03,
        beta1: float = 0.0,
        tau: float = 1e-3,
        *round: Any,
        **more: Any,
    ) -> None:
        super().__init__(local, weighting, 1.0, _round(*round, **more), Adagrad(server_lr, beta1, tau))


class FedAdam(_Adaptive):
    """``strategy=fedadam``."""

    stored_as = FedAvg

    def __init__(
        self,
        local: LocalSGD | None = None,
        weighting: str = "samples",
        server_lr: float = 0.01,
        beta1: float = 0.9,
        beta2: float = 0.99,
        tau: float = 1e-3,
        *round: Any,
        **more: Any,
    ) -> None:
        super().__init__(local, weighting, 1.0, _round(*round, **more), Adam(server_lr, beta1, beta2, tau))


class FedYogi(_Adaptive):
    """``strategy=fedyogi``."""

    stored_as = FedAvg

    def __init__(
        self,
        local: LocalSGD | None = None,
        weighting: str = "samples",
        server_lr: float = 0.01,
        beta1: float = 0.9,
        beta2: float = 0.99,
        tau: float = 1e-3,
        *round: Any,
        **more: Any,
    ) -> None:
        super().__init__(local, weighting, 1.0, _round(*round, **more), Yogi(server_lr, beta1, beta2, tau))


class FedAvgM(FedAvg):
    """``strategy=fedavgm``."""

    stored_as = FedAvg

    def __init__(
        self,
        local: LocalSGD | None = None,
        weighting: str = "samples",
        server_lr: float = 1.0,
        momentum: float = 0.9,
        *round: Any,
        **more: Any,
    ) -> None:
        super().__init__(local, weighting, server_lr, _round(*round, **more), Momentum(momentum))


class FedProx(FedAvg):
    """``strategy=fedprox``."""

    stored_as = FedAvg

    def __init__(
        self,
        local: LocalSGD | None = None,
        mu: float = 0.01,
        partial: float = 0.0,
        weighting: str = "samples",
        server_lr: float = 1.0,
        *round: Any,
        **more: Any,
    ) -> None:
        server = round[4] if len(round) > 4 else more.pop("server", None)
        rounds = replace(_round(*round[:4], **more), partial_work=partial)
        super().__init__(_with_setting(local, "prox", mu), weighting, server_lr, rounds, server)


class FedADMMReleased(FedADMM):
    """``strategy=fedadmm_released``."""

    stored_as = FedADMM

    def __init__(
        self,
        local: LocalSGD | None = None,
        rho: float = 0.01,
        server_lr: float = 1.0,
        later_server_lr: float = 0.5,
        later: int = 60,
        random_epochs: int | None = None,
        *round: Any,
        **more: Any,
    ) -> None:
        settings: dict[str, Any] = {"released": True, "later_server_lr": later_server_lr, "switch_round": later}
        super().__init__(local, rho, server_lr, False, random_epochs, round=_round(*round, **more), **settings)
