"""Finds differences between groups of runs that make their comparison unfair."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from fedsim.core.errors import FedsimError
from fedsim.core.messages.warning_kinds import Warned
from fedsim.core.records.concurrency import Allowance
from fedsim.core.records.costs import BACKHAUL
from fedsim.report.computed.concurrency import allowance_of
from fedsim.report.wording.sentences import named_few
from fedsim.runs import Run
from fedsim.runs.grouping.compared_settings import comparable_settings
from fedsim.runs.grouping.groups import Groups, without_references
from fedsim.runs.grouping.labels import strategy_name
from fedsim.runs.grouping.run_values import ComparedSettings
from fedsim.runs.provenance.python_models import WEIGHTS
from fedsim.runs.reference import is_reference
from fedsim.runs.results import setting_or_choice

SIMILAR_WORK = 1.1
"""If groups differ by more than this factor in examples per update, there is a warning about unequal local work."""

PAID_WORK = ("time_limit", "joules")
"""The budgets from which every local step is paid, so that more work per update gives a group no advantage."""

_BATCH_KEYS = ("local.batch_size", "strategy.batch_size")


def unequal_conditions(groups: Groups) -> list[str]:
    """Return warnings if groups differ in their problem, weighting, batch size or local work.

    Such a difference may be the true reason for a result that is attributed to the method. Local work only counts if
    it is free, as with a budget of rounds or bytes.
    """
    groups = without_references(groups)
    firsts = [runs[0] for runs in groups.values()]  # the runs of a group have the same settings
    return [
        *_unequal_problems(firsts),
        *_unequal_weighting(groups, firsts),
        *_unequal_edges(firsts),
        *_unequal_batches(groups, firsts),
        *next(filter(None, map(_unequal_work, _columns(groups, firsts))), []),
    ]


def _unequal_problems(runs: Sequence[Run]) -> Iterator[str]:
    problems = sorted({str(run.setting("problem._target_")).rpartition(".")[2] for run in runs} - {"None"})
    if len(problems) > 1:
        yield f"groups learn different problems ({', '.join(problems)}), so their metrics cannot be compared"


def _unequal_weighting(groups: Groups, firsts: Sequence[Run]) -> Iterator[str]:
    weightings = {str(run.setting("strategy.weighting")) for run in firsts} - {"None"}
    if len(weightings) > 1 and not _is_swept(groups, "strategy.weighting") and not all(map(_has_equal_clients, firsts)):
        yield (
            "some methods weight clients by their data, others equally; for a fair comparison, add "
            "strategy.weighting=uniform"
        )


def _unequal_edges(runs: Sequence[Run]) -> Iterator[str]:
    unasked = {
        BACKHAUL in run.totals
        for run in runs
        if run.setting("edges.by") in ("random", "label") and not run.setting("edges.count")
    }
    if len(unasked) > 1:
        yield "only the methods that need edge servers have any; set edges.count, so that all use the backhaul"


def _unequal_batches(groups: Groups, firsts: Sequence[Run]) -> Iterator[str]:
    rules = [run.setting("local") or {} for run in firsts]
    sizes = {str(rule["batch_size"] or "all examples") for rule in rules if "batch_size" in rule}
    if len(sizes) > 1 and not _is_swept(groups, "local.batch_size"):
        line = f"groups differ in batch size ({', '.join(sorted(sizes))}); give all the same local.batch_size"
        yield Warned(line, "unequal batch sizes")


def _columns(groups: Groups, firsts: Sequence[Run]) -> list[Groups]:
    """Return the groups in each column of a table. Methods are compared only within a column."""
    keys = ["data._target_", *(key for key in ("local.steps", "local.epochs") if _is_swept(groups, key))]
    keys = keys if len(set(map(strategy_name, firsts))) > 1 else keys[:1]  # one method is ranked by these settings
    columns: dict[str, dict[str, Sequence[Run]]] = defaultdict(dict)
    for label, runs in groups.items():
        columns[str([setting_or_choice(runs[0], key) for key in keys])][label] = runs
    return list(columns.values())


def _unequal_work(groups: Groups) -> list[str]:
    """Return a warning if groups differ in local work that their budget does not charge for."""
    stops = {run.summary.get("stopped") for runs in groups.values() for run in runs}
    is_paid = bool(stops & set(PAID_WORK)) and stops <= {*PAID_WORK, "target", "patience"}
    unit, examples = "update", _ratios(groups, "samples", "updates")
    if is_paid or not _differ(examples):
        return []
    if stops == {"rounds"} and _differ(_ratios(groups, "updates", "round")):
        unit, examples = "round", _ratios(groups, "samples", "round")  # more clients may make up for fewer steps
        if not _differ(examples):
            return []
    if len(examples) > 10:
        examples = dict(choose(examples.items(), key=lambda each: each[1]) for choose in (min, max))
    texts = "; ".join(f"{label}: {each:.0f}" for label, each in examples.items())
    line = f"groups differ in local work (examples per {unit}: {texts}); for a fair comparison, set time_limit"
    return [Warned(line, f"unequal examples per {unit}", texts, -min(examples.values()) / max(examples.values()))]


def _ratios(groups: Groups, numerator: str, denominator: str) -> dict[str, float]:
    """Return the ratio of two totals of each group's runs; 0 if it is unknown."""
    ratios = {}
    for label, runs in groups.items():
        above, below = (sum(run.totals.get(name, 0) for run in runs) for name in (numerator, denominator))
        ratios[label] = above / below if below else 0.0
    return ratios


def _differ(ratios: Mapping[str, float]) -> bool:
    known = [each for each in ratios.values() if each > 0]
    return bool(known) and max(known) > SIMILAR_WORK * min(known)


def _is_swept(groups: Groups, key: str) -> bool:
    """Return whether the labels name a setting, and all strategies have the same values of it, as in an ablation."""
    tried = defaultdict(set)
    for run, *_ in groups.values():
        tried[strategy_name(run)].add(str(setting_or_choice(run, key)))
    is_named = all(f"{key.removeprefix('strategy.')}=" in label for label in groups)
    return is_named and len(set(map(frozenset, tried.values()))) == 1


def _has_equal_clients(run: Run) -> bool:
    """Return whether all clients have equally many examples, so that both weightings are the same."""
    try:
        return bool(run.clients["samples"].nunique() == 1)
    except (FedsimError, LookupError):
        return False


def concurrency_warnings(groups: Groups, are_methods: bool = True) -> list[str]:
    """Return a line for each size of federation in which groups may train different numbers of clients at once.

    Unless the groups ``are_methods``, as in a study, a sweep that tries the same numbers for each strategy is fair.
    """
    by_size: dict[str, dict[str, Allowance]] = {}
    for label, runs in without_references(groups).items():
        if found := [each for run in runs if (each := allowance_of(run))]:
            by_size.setdefault(str(runs[0].setting("clients")), {})[label] = max(found)
    lines = []
    for allowed in by_size.values():
        tried: dict[str, set[int]] = {}
        for label, each in allowed.items():
            tried.setdefault(strategy_name(groups[label][0]), set()).add(each.clients)
        if are_methods or len(set(map(frozenset, tried.values()))) > 1:
            lines += unequal_concurrency(allowed)
    return lines


def unequal_concurrency(allowed: Mapping[str, Allowance]) -> list[str]:
    """Return a line if methods, given by label, may train different numbers of clients."""
    numbers: dict[int, list[str]] = {}
    remedies: dict[str, list[str]] = {}
    most = max((each.clients for each in allowed.values()), default=0)
    for label, each in allowed.items():
        numbers.setdefault(each.clients, []).append(label)
        if each.setting and each.clients < most:
            remedies.setdefault(f"{each.setting}={each.value_for(most)}", []).append(label)
    if not remedies:
        return []
    counts = "; ".join(f"{named_few(numbers[count])}: {count}" for count in sorted(numbers, reverse=True))
    remedy = ", and ".join(f"{override} for {named_few(labels)}" for override, labels in remedies.items())
    topic = "methods are allowed to train different numbers of clients at once"
    line = f"{topic} ({counts}); for equal concurrency, set {remedy}"
    return [Warned(line, topic, f"{counts}; set {remedy}", -min(numbers) / most)]


def unpriced_work(groups: Sequence[Sequence[Run]]) -> list[str]:
    """Return a warning if groups of runs have the same seconds per step, but different batches or models."""
    timed = [runs[0] for runs in groups if runs and _has_fixed_steps(runs[0])]
    if len(timed) < 2:
        return []
    seen: dict[tuple[str, str], set[str]] = defaultdict(set)
    for run, settings in zip(timed, comparable_settings(timed, [run for runs in groups for run in runs]), strict=True):
        # Groups with other compute settings may have got them to make up for the difference.
        compute = _compute_of_clients(settings)
        for kind, value in _work_of_step(run, settings).items():
            seen[kind, compute].add(value)
    unlike = " or ".join(sorted({kind for (kind, _), values in seen.items() if len(values) > 1}))
    line = f"a step takes the same time with every {unlike}, so times favour the larger one; set compute=devices"
    return [line] if unlike else []


def _has_fixed_steps(run: Run) -> bool:
    return run.clock == "virtual" and "flops" not in run.manifest and not is_reference(run)


def _compute_of_clients(settings: ComparedSettings) -> str:
    keys = [key for key in settings.values if key.startswith("compute.") and not key.startswith("compute.server_")]
    return _as_text(settings, keys)


def _work_of_step(run: Run, settings: ComparedSettings) -> dict[str, str]:
    """Return the model and the batch size as texts, if the run has used them."""
    unused, keys, work = run.manifest.get("unused"), settings.values, {}
    if not isinstance(unused, list):
        unused = []
    model = [key for key in keys if key.startswith("model.") and key != WEIGHTS and "dropout" not in key]
    if model and "model" not in unused:
        work["model"] = _as_text(settings, model)
    batches = [key for key in _BATCH_KEYS if key in keys and key not in unused and key.split(".")[0] not in unused]
    if batches:
        work["batch size"] = settings.as_json(batches[-1])
    return work


def _as_text(settings: ComparedSettings, keys: Sequence[str]) -> str:
    return repr([(key, settings.as_json(key)) for key in sorted(keys)])
