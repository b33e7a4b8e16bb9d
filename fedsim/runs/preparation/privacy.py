"""Sets up differential privacy for a run: checks that a guarantee holds, adds the noise, and states the guarantee."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.communication.example_privacy import ExampleNoise
from fedsim.communication.privacy import Accountant, GaussianNoise, Inherited, PrivateMean, composed_epsilon
from fedsim.core.errors import ConfigError
from fedsim.core.user_code.shortcuts import ending_override
from fedsim.data.tables.settings import RANGES
from fedsim.devices.availability import Always
from fedsim.problems import LabelledProblem
from fedsim.problems.base import details_of
from fedsim.runs.guarantee import NEIGHBOURS, Guarantee
from fedsim.runs.preparation import example_privacy as examples
from fedsim.runs.preparation.noise_level import choose_noise, warn_of_spare_noise
from fedsim.runs.preparation.private_plan import warn_of_uncertain_plan
from fedsim.runs.preparation.problem import is_private
from fedsim.runs.provenance.identity import vector_sha256
from fedsim.runs.provenance.initial_privacy import (
    CHOICE,
    INITIAL_MODEL,
    OTHER_NEIGHBOURS,
    RELEASES,
    UNREADABLE,
    inherited_by,
    stored_with,
)
from fedsim.simulation.checks.combination import Combination
from fedsim.simulation.checks.compatibility import check
from fedsim.simulation.engine import Simulation
from fedsim.simulation.state.run_state import logger
from fedsim.simulation.watching.bypasses import FURTHER_UPLOADS, GAPS, bypasses_of, require_reason
from fedsim.strategy import Synchronous

REMEDIES = {
    **examples.REMEDIES,
    **GAPS,
    "the losses that select clients": "they are sent without noise; set selection=random",
    "the server's examples": "the server uses them without noise; give it public data as problem.server_examples",
    "colluding attackers": "they see honest updates without noise; set privacy.noise_by=client",
    "early stopping": "it reads validation examples without noise; leave out patience and target",
    "the teacher's model": "it orders every client's examples; train it on public data, or set local.teacher=global",
    INITIAL_MODEL: (
        "it is not known to come from private runs with these data and clients, so epsilon holds only if neither it "
        "nor its encoding.json depends on them; to count such a run, give the model.safetensors in its directory"
    ),
    OTHER_NEIGHBOURS: "its epsilon is counted, but holds for other pairs of runs; sample and add noise in the same way",
    CHOICE: "the best model was chosen by validation examples of clients; start from model.safetensors",
}
"""What an epsilon may not cover, with the reason and the remedy."""


def prepare_privacy(sim: Simulation) -> None:
    """Set up the accountant, choose the noise, and with ``privacy.noise_by=server`` add it to the strategy's mean.

    Raises:
        ConfigError: if the strategy does not use a plain mean of updates with equal weights, if the privacy budget is
            too small for a single update, or if no noise can be chosen for ``privacy.epsilon``.
    """
    privacy, accountant, problem = sim.channel.privacy, sim.channel.accountant, sim.problem
    if is_private(sim.strategy, privacy) and isinstance(problem, LabelledProblem) and problem.encoding:
        # The encoding is saved and sent to nodes, and each end of a range is the value of one person.
        inputs = {key: each for key, each in problem.encoding.inputs.items() if key != RANGES}
        problem.encoding = replace(problem.encoding, inputs=inputs)
    if isinstance(privacy, ExampleNoise):
        examples.prepare_examples(sim, privacy)
    elif any(rule._private is not None for rule in sim.strategy.jobs.values()):
        raise ConfigError("local: this object has trained with privacy=examples in another run; create a new one")
    if not isinstance(privacy, GaussianNoise) or accountant is None:
        return
    check(Combination.of(sim), "privacy guarantees")
    if _may_use_further_uploads(sim):
        require_reason(sim.strategy, FURTHER_UPLOADS)
    accountant.neighbours = privacy.neighbours_if(sim.strategy.absence_leaves_gap)
    if privacy.noise_by == "server" and not privacy.correlation:
        accountant.sampling_rate = _sampling_rate(sim)
    choose_noise(accountant, sim.strategy, sim.limits, sim)
    if privacy.noise_by == "server":
        planned = sim.strategy.updates_at_once(sim) or sim.clients  # nodes with their own data have not connected yet
        chosen = None if privacy.epsilon is None else accountant.privacy.noise_multiplier
        sim.strategy.aggregator = PrivateMean(privacy, planned, sim.channel.noise_source, chosen)
    if sim.limits.rounds != 0 and accountant.is_spent():
        least = accountant.noise_for(1 / (1 - privacy.correlation**2), privacy.budget or 0)
        raise ConfigError(
            f"privacy.budget={privacy.budget}: the first update would exceed it; it needs privacy.noise_multiplier="
            f"{least:g}, and k updates of one client need about sqrt(k) times as much"
        )


def inherit_privacy(sim: Simulation, initial: str | Path | None, resumed: Any = None) -> None:
    """Let the epsilon of a run count the runs behind its ``initial`` model, and give it other noise than theirs.

    ``resumed`` is its directory.
    """
    channel, accountant = sim.channel, _accountant(sim)
    if initial is None or (accountant is None and channel.example_accountant is None):
        return
    try:
        file = Path(initial).expanduser().resolve()
        if channel.example_accountant is not None:
            found = examples.inherit_examples(sim, channel.example_accountant, file)
        else:
            assert accountant is not None
            found = inherited_by(sim, accountant.neighbours, file)
    except UNREADABLE:
        found = Inherited(not_covered=(INITIAL_MODEL,))
    # The run of `initial` may have changed or been deleted since a resumed run began. Checkpoints have the divergences.
    channel.inherited = stored_with(resumed) or found._replace(noise_key=int(vector_sha256(sim.current)[:12], 16))
    channel.noise_source = channel.noise_source.branch(channel.inherited.noise_key)
    if channel.example_accountant is not None:
        channel.example_accountant.private.noise_key = channel.inherited.noise_key
    elif isinstance(sim.strategy.aggregator, PrivateMean):
        sim.strategy.aggregator.randomness = channel.noise_source


def privacy_summary(sim: Simulation) -> dict[str, Any]:
    """Return the entries of ``summary.json`` about privacy; none for a run without it."""
    accountant, guarantee = _accountant(sim), guarantee_so_far(sim)
    if guarantee is not None and (of_examples := sim.channel.example_accountant) is not None:
        return examples.example_summary(sim, of_examples, guarantee)
    if accountant is None or guarantee is None:
        return {}
    entry = guarantee.as_json()
    if earlier := sim.channel.inherited.releases:
        own = accountant.epsilon()
        entry |= {
            "initial_epsilon": composed_epsilon(earlier, guarantee.delta),
            "own_epsilon": own if np.isfinite(own) else None,
            "budget_includes_initial": False,
        }
    return {"privacy": entry, RELEASES: accountant.so_far()._asdict()}


def _sampling_rate(sim: Simulation) -> float | None:
    """Return the probability with which a client takes part in a round; None if chance is not all that decides it."""
    is_random = isinstance(sim.strategy, Synchronous) and sim.strategy.draws_independently
    if is_random and type(sim.system.availability) is Always and not sim.system.faults.dropout:
        return min(1.0, sim.cohort / int(np.count_nonzero(sim.samples)))
    return None


def _accountant(sim: Simulation) -> Accountant | None:
    """Return the accountant of a run, or of a strategy that adds noise itself; None if there is none."""
    if not sim.strategy.adds_noise:
        return sim.channel.accountant
    accountant, privacy = (getattr(sim.strategy, name, None) for name in ("accountant", "privacy"))
    if accountant is None and isinstance(privacy, GaussianNoise):  # the strategy has not started yet
        return Accountant(privacy, sim.clients, privacy.neighbours_if(sim.strategy.absence_leaves_gap))
    return accountant if isinstance(accountant, Accountant) else None


def guarantee_so_far(sim: Simulation) -> Guarantee | None:
    """Return the guarantee of a run up to now; None without privacy."""
    accountant, channel = _accountant(sim), sim.channel
    if accountant is None and channel.example_accountant is None:
        return None
    has_own_data = getattr(sim.pool, "local_data", False)  # such nodes do not train on the data of the problem
    leaks = {
        **dict.fromkeys(_pooled_gaps(sim), not has_own_data),
        **dict.fromkeys(sim.strategy.not_private, True),
        "the losses that select clients": sim.selection.reads_losses,
        **dict.fromkeys(bypasses_of(sim).not_covered, True),
        FURTHER_UPLOADS: _may_use_further_uploads(sim),
        "the metrics on the training set": details_of(sim.problem).evaluates_train(),
        "the server's examples": sim.examples_at_server is not None,
        "colluding attackers": accountant
        and channel.attackers
        and channel.attack.colludes
        and not channel.clients_add_noise,
        "early stopping": sim.limits.patience is not None and _validates_on_clients(sim),
        "the teacher's model": any(
            getattr(rule, "teacher_model", None) is not None for rule in sim.strategy.jobs.values()
        ),
        # Only before a checkpoint of fedsim 0.1.
        "rounds without noise": sim.strategy.publishes_noise_alone and sim.version < sim.round,
    }
    if sim.evaluation.is_at_sites or sim.evaluation.client_every:
        leaks[examples.CLIENT_METRICS] = True
    leaks |= dict.fromkeys(channel.inherited.not_covered, True)
    if channel.example_accountant is not None:
        found = examples.example_guarantee(sim, channel.example_accountant, leaks)
    else:
        assert accountant is not None
        privacy, not_covered = accountant.privacy, tuple(name for name, leaks_data in leaks.items() if leaks_data)
        total, earlier = accountant.epsilon(channel.inherited.releases), len(channel.inherited.releases)
        found = Guarantee(total, privacy.delta, accountant.neighbours, privacy.noise_multiplier, not_covered, earlier)
    if sim.limits.rounds == 0:  # it uses no noise, so the one that it has planned would mislead
        return replace(found, noise_multiplier=0.0)
    return found


def _pooled_gaps(sim: Simulation) -> list[str]:
    """Return the names for ``not_covered`` of what the problem has fitted on the examples of all clients."""
    return [f"pooled {name}" for name in sim.problem.pooled_statistics]


def _may_use_further_uploads(sim: Simulation) -> bool:
    """Return whether the server adds the noise, and a user's code gets replies with more than one tensor."""
    strategy = sim.strategy
    if sim.channel.accountant is None or sim.channel.clients_add_noise:
        return False
    has_several = any(len(spec) > 1 for spec in sim.tasks.preparation.specs.values())
    return has_several and ending_override(strategy, strategy.methods_with_replies) is not None


def _validates_on_clients(sim: Simulation) -> bool:
    """Return whether the validation metric is measured on examples of clients, and not on those of the server."""
    problem = sim.problem
    has_private_layers = problem.sharing is not None and len(problem.sharing.private_positions) > 0
    is_personal = has_private_layers or getattr(problem, "monitor", None) == "personal"
    return "validation" in problem.client_parts and (is_personal or not len(getattr(problem, "val_y", ())))


def announce_privacy(sim: Simulation) -> None:
    """Log the definition of a run's epsilon, and warn of its limits. Call this after a checkpoint is restored."""
    accountant = _accountant(sim)
    guarantee = guarantee_so_far(sim)
    if guarantee is None or guarantee.neighbours is None:
        return
    of_examples = sim.channel.example_accountant
    logger.info(
        "privacy: the noise multiplier is %s; epsilon holds with delta %g if %s",
        examples.noise_text(of_examples) if of_examples else f"{guarantee.noise_multiplier:g}",
        guarantee.delta, NEIGHBOURS[guarantee.neighbours],
    )  # fmt: skip
    if not guarantee.noise_multiplier:  # epsilon is infinite and promises nothing, or the run only evaluates
        return
    warn_of_spare_noise(sim)
    if of_examples is not None:
        warn_of_uncertain_plan(sim, of_examples.private)
    if accountant is not None and sim.channel.inherited.releases:
        before = composed_epsilon(sim.channel.inherited.releases, guarantee.delta)
        _announce_chain(accountant.privacy, before)
    if of_examples is not None and of_examples.earlier is not None:
        _announce_chain(of_examples.privacy, examples.initial_epsilon(of_examples))
    for name in guarantee.not_covered:
        logger.warning("privacy: epsilon does not cover %s%s", name, f": {REMEDIES[name]}" if name in REMEDIES else "")
    if of_examples is not None:
        advice = "of a deployment, publish only model.safetensors and encoding.json"
        if set(_pooled_gaps(sim)) & set(guarantee.not_covered):
            advice = "encoding.json and the model depend on training rows without noise, so publish none of these files"
        logger.warning(
            "privacy: epsilon covers the training examples in models and updates. Test and validation examples, the "
            "choice of the best model, and the run's log and tables get no noise; %s", advice,
        )  # fmt: skip
    elif sim.evaluation.every and _validates_on_clients(sim):
        logger.warning(
            "privacy: epsilon does not cover the choice of the best model, which reads validation examples of clients "
            "without noise; publish model.safetensors, not best_model.safetensors"
        )
    if sim.channel.noise_source.seed == sim.randomness.seed:
        logger.warning(
            "privacy: the noise of a simulation follows from its seed and can be subtracted, so do not publish its "
            "models as private; `fedsim deploy` with privacy=%s draws secret noise",
            "examples" if of_examples else "gaussian",
        )


def _announce_chain(privacy: GaussianNoise | ExampleNoise, before: float) -> None:
    """Log that epsilon counts the runs behind the initial model, and warn of limits that ignore them."""
    logger.info("privacy: epsilon includes the training of the initial model, which alone has epsilon %.4g", before)
    for name, limit in (("budget", privacy.budget), ("epsilon", privacy.epsilon)):
        if limit is not None:
            logger.warning(
                "privacy.%s=%g: limits this run alone, and does not include the epsilon %.4g of the initial model; the "
                "reported epsilon includes both, and may be larger", name, limit, before,
            )  # fmt: skip
