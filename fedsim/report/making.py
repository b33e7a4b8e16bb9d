"""Makes the report of runs, or of the cases of a study."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from fedsim.core.checks import check_int
from fedsim.core.messages.warning_kinds import WithTopics, with_case_names, with_plain_texts
from fedsim.report.computed.baselines import find_baselines
from fedsim.report.computed.claims import ClaimResult, claim_results
from fedsim.report.computed.comparison import compare
from fedsim.report.computed.late import TIME, budget_of, check_late_share
from fedsim.report.computed.measures import COSTS, WORDS
from fedsim.report.computed.targets import Target, check_level, choose_target
from fedsim.report.result import Report
from fedsim.report.scenarios import ScenarioReport
from fedsim.report.wording.caveats import divergence_warnings, late_round_notes, run_warnings, spacing_warnings
from fedsim.report.wording.claim_texts import with_concurrency, with_disagreements
from fedsim.report.wording.conditions import concurrency_warnings, unequal_conditions
from fedsim.report.wording.late_texts import end_of_budget, end_of_run
from fedsim.report.wording.tables import TextTable
from fedsim.report.writing.warning_lines import printed_at_the_end
from fedsim.runs.grouping.cases import LATE_BY_TIME, LATE_SHARE, Case
from fedsim.runs.grouping.group_list import ListedRun, labels_of, notice_of
from fedsim.runs.grouping.groups import (
    Groups,
    Labels,
    Runs,
    as_groups,
    prefer_evaluated,
    prefer_finished,
    relabelled,
    without_references,
)
from fedsim.runs.grouping.labels import group_name
from fedsim.runs.grouping.listed_cases import cases_of_runs, listed_cases, relabelled_cases
from fedsim.runs.grouping.origins import origin_warnings
from fedsim.runs.grouping.stored_study import Notice, StoredStudy
from fedsim.runs.loading import Warn, print_warning
from fedsim.runs.meanings import label_or_key

_TRIED = "Number of hyperparameter settings tried"

_CRITERIA = {
    "final": "final {}",
    "late": "mean {} {period}",
    LATE_BY_TIME: "mean {} over the last fifth of each run's time",
    "best": "best {}",
    "mean": "mean {} over the whole run",
    "time": "time to the target {}",
    "speed": "speed to the target {}",
}
"""The criteria of tuning in words, with places for the column and for the period of ``late``."""


def make_report(
    runs: Runs,
    *,
    target: float | Sequence[float] | None = None,
    metric: str | None = None,
    baseline: str | None = None,
    better: str | None = None,
    labels: Labels | None = None,
    warn: Warn = print_warning,
    warnings: Sequence[str] = (),
    notes: Sequence[str] = (),
    extra_tables: Sequence[TextTable] = (),
    in_a_row: int | None = None,
    failed: Sequence[str] = (),
    allow_changes: bool = False,
    late_share: float | str | None = None,
) -> Report:
    """Compare groups of runs. No files are written.

    For the folder of a study, the defaults are those of the study. With ``scenarios`` or ``vary``, the result is a
    :class:`ScenarioReport`, which is used in the same way.

    Args:
        runs: runs, their directories, or a mapping from the label of each group to these.
        target: level of the metric that groups should reach, or several levels; default: see :func:`choose_target`.
        metric: column to compare; default: see :func:`choose_target`.
        baseline: label of a group, or name of a strategy, from which differences are computed; default: none.
        better: ``larger`` or ``smaller``, the better values of the metric; default: see :func:`choose_target`.
        labels: new labels, by the label of a group or the name of a strategy.
        warn: receives each warning; default: the worst of each kind is printed, with their count.
        warnings: earlier warnings for the report, which ``warn`` does not receive.
        notes: see :class:`Report`.
        extra_tables: see :class:`Report`.
        in_a_row: a target is reached at the first of so many evaluations in a row that are at least as good;
            default: 1.
        failed: see :class:`Report`.
        allow_changes: average runs although they differ in your code, in its values, or in fedsim's release.
        late_share: the last part of the budget over which ``late`` averages, such as 0.1 or ``"50/300"``; default: 0.2.

    Raises:
        ConfigError: if an argument is wrong, or there are no runs.
    """
    given: dict[str, Any] = {"target": target, "metric": metric, "better": better, "in_a_row": in_a_row}
    given["extra_tables"] = extra_tables
    if late_share is not None:
        given["late_share"] = check_late_share(late_share)
    runs = runs if isinstance(runs, str | Mapping) or not isinstance(runs, Iterable) else list(runs)
    only = runs[0] if isinstance(runs, list) and len(runs) == 1 else runs
    with printed_at_the_end("report.warnings") as printed:
        if warn is print_warning:
            warn = WithTopics(printed.append)
        warn = with_plain_texts(warn)
        lines, note = _collector(warnings, warn)
        listed = cases_of_runs(runs, note) if isinstance(runs, list) else []
        if not listed and isinstance(only, str | os.PathLike):
            listed = listed_cases([Path(only)], warn=note)
        if not listed:
            given |= {"baseline": baseline, "labels": labels, "failed": failed, "allow_changes": allow_changes}
            return _report_of_groups(runs, warn=warn, warnings=lines, notes=notes, **given)
        first = next(run for each in listed[0].groups.values() for run in each if isinstance(run, ListedRun))
        record = StoredStudy(first.study).record
        for line in record.warnings:
            note(line)
        cases, baseline = relabelled_cases(listed, labels, baseline)
        given |= {"baseline": baseline, "failed": failed or None}
        return cast("Report", report_of_cases(cases, warn, lines, notes or record.notes, record.caveats, **given))


def _collector(earlier: Sequence[str], warn: Warn) -> tuple[list[str], Warn]:
    """Return a list of warnings, and a function that adds a new one and passes it to ``warn``."""
    lines = list(earlier)

    def note(line: str) -> None:
        if line not in lines and not isinstance(line, Notice):
            lines.append(line)
            warn(line)

    return lines, WithTopics(note)


def _report_of_groups(
    runs: Runs,
    *,
    baseline: str | None,
    in_a_row: int | None,
    failed: Sequence[str],
    warn: Warn,
    target: float | Sequence[float] | None = None,
    metric: str | None = None,
    better: str | None = None,
    labels: Labels | None = None,
    warnings: Sequence[str] = (),
    notes: Sequence[str] = (),
    extra_tables: Sequence[TextTable] = (),
    rank_by: str = "",
    allow_changes: bool = False,
    late_share: float = LATE_SHARE,
) -> Report:
    """Return the report of one comparison; arguments as for :func:`make_report`."""
    lines, note = _collector(warnings, warn)
    in_a_row = 1 if in_a_row is None else in_a_row
    found = as_groups(runs, note, allow_changes=allow_changes)
    groups = relabelled(found, labels)
    if baseline not in groups:  # the label from before the renaming
        baseline = dict(zip(found, groups, strict=True)).get(baseline or "", baseline)
    complete = prefer_finished(groups)
    levels = _levels(target)
    first = choose_target(complete, metric=metric, level=levels[0] if levels else None, better=better, warn=note)
    first = replace(first, in_a_row=check_int("in_a_row", in_a_row, minimum=1), labels=labels_of(groups.values()))
    first = replace(first, late_share=late_share)
    if late_share != LATE_SHARE and first.metric == "round":
        note(f"late_share={late_share:g}: has no effect, because the runs have no metric; run them with eval_every=1")
    for line in _streak_warnings(groups, first, in_a_row):
        note(line)
    targets = [first, *(replace(first, level=check_level(complete, first.metric, level)) for level in levels[1:])]
    # Groups that a study or the user has set were not compared by `as_groups`.
    caveats = concurrency_warnings(complete, are_methods=isinstance(runs, Mapping))
    for line in (*caveats, *origin_warnings(found), *unequal_conditions(complete), *run_warnings(groups)):
        note(line)
    if not isinstance(runs, Mapping):
        for line in _ungrouped_seeds(complete):
            note(line)
    comparison = compare(groups, targets, {} if baseline is None else find_baselines(complete, baseline, note))
    remarks = late_round_notes({"": comparison})
    report = Report(comparison, (), notes, extra_tables, failed, rank_by=rank_by, caveats=caveats, remarks=remarks)
    for line in (*divergence_warnings(comparison), *spacing_warnings(comparison, report.measure)):
        note(line)
    prefer_evaluated(groups, note, first.metric)  # names the groups that the figure lacks
    return replace(report, warnings=lines)


def _levels(target: float | Sequence[float] | None) -> Sequence[float]:
    if target is None:
        return []
    return target if isinstance(target, Sequence) else [target]


def _streak_warnings(groups: Groups, target: Target, in_a_row: int) -> list[str]:
    if in_a_row <= 1:
        return []
    if target.level is None:
        return [_no_streak(in_a_row)]
    if any(run.summary.get("stopped") == "target" for runs in groups.values() for run in runs):
        return [f"in_a_row={in_a_row}: some runs have stopped at their own target, and may miss it; run them without"]
    return []


def _ungrouped_seeds(groups: Groups) -> list[str]:
    """Return a warning if unnamed groups of one run have different seeds, and so may be meant as one group."""
    single = [each[0] for each in without_references(groups).values() if len(each) == 1]
    if any(map(group_name, single)) or len({str(run.seed) for run in single}) < 2:
        return []
    return [f"{len(single)} groups have one run each; to average runs as seeds, start them with the same group=NAME"]


def report_of_cases(
    cases: Sequence[Case],
    warn: Warn = print_warning,
    warnings: Sequence[str] = (),
    notes: Sequence[str] = (),
    caveats: Sequence[str] = (),
    **options: Any,
) -> Report | ScenarioReport:
    """Compare the methods within each case; arguments as for :func:`~fedsim.report.make_report`.

    A study without scenarios and without a varied setting gets a plain report. The verdict repeats the ``caveats``.
    """
    given = {key: each for key, each in options.items() if each is not None}
    of_study = _stated_by_study(cases, given)
    if not cases[0].label:
        only = _report_of_case(cases[0], given, caveats, warn=warn, warnings=warnings, notes=notes)
        only = replace(only, claims=_claims(cases, {"": only}, given), **of_study)
        remarks = [*_trials(cases), *_tuning_remarks(cases[0], only), *only.remarks]
        return replace(only, remarks=remarks) if remarks else only
    reports = {
        case.label: _without_automatic_target(_report_of_case(case, given, caveats, warn=_ignore)) for case in cases
    }
    reports = _with_streak_warnings(reports)
    of_cases = with_case_names({label: each._warned for label, each in reports.items()})
    lines = [line for line in of_cases if line not in warnings]
    for line in lines:
        warn(line)
    remarks = _trials(cases) + [line for case in cases for line in _tuning_remarks(case, reports[case.label])]
    remarks += late_round_notes({case.shown_label: reports[case.label].comparison for case in cases})
    of_study["claims"] = _claims(cases, reports, given)
    return ScenarioReport(cases, reports, [*warnings, *lines], notes, list(dict.fromkeys(remarks)), **of_study)


def _stated_by_study(cases: Sequence[Case], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes of a report that the study's file states."""
    first = cases[0]
    # The limits and the scale of the y axis belong to the study's metric.
    figure = {key: each for key, each in first.figure.items() if not ("metric" in given and key.startswith("y"))}
    limitations = list(map(str, with_case_names({case.label: case.limitations for case in cases})))
    return {"title": first.title, "name": first.name, "limitations": limitations, "figure_options": figure}


def _report_of_case(case: Case, given: dict[str, Any], caveats: Sequence[str], **more: Any) -> Report:
    """Return the report of one case. The ``given`` options replace those of the study."""
    baseline = case.baseline if case.baseline in case.groups and len(case.groups) > 1 else None
    own: dict[str, Any] = {"target": case.targets, "metric": case.metric, "better": case.better}
    if "metric" in given and given["metric"] != (case.metric or choose_target(case.groups, warn=_ignore).metric):
        own = {}  # the study's target is a level of its own metric
    own |= {"baseline": baseline, "in_a_row": case.in_a_row, "failed": case.failed, "late_share": case.late_share}
    made = _report_of_groups(case.groups, rank_by=case.rank_by, **own | given, **more)
    return replace(made, is_study=True, caveats=[*made.caveats, *caveats])


def _claims(cases: Sequence[Case], reports: Mapping[str, Report], given: Mapping[str, Any]) -> list[ClaimResult]:
    """Return the results of the study's claims, with the reason wherever a report's ranking disagrees."""
    if notice_of(each.groups for each in cases):
        return []
    is_as_stated = not given.keys() & {"target", "metric", "better", "in_a_row", "late_share"}
    deciding = {
        label: (each.measure if is_as_stated else "", each.rankings[each.measure])
        for label, each in reports.items()
        if cases[0].claims and each.measure
    }
    by_label = {each.label: each for each in cases}
    return [with_disagreements(with_concurrency(each, by_label), deciding) for each in claim_results(cases)]


def _with_streak_warnings(reports: dict[str, Report]) -> dict[str, Report]:
    """Return the reports of all cases, with a warning if ``in_a_row`` is set and no case has a target."""
    if any(each.comparison.target.level is not None for each in reports.values()):
        return reports
    warned = dict(reports)
    for label, each in reports.items():
        if (count := each.comparison.target.in_a_row) > 1:
            warned[label] = replace(each, warnings=list(dict.fromkeys([*each.warnings, _no_streak(count)])))
    return warned


def _trials(cases: Sequence[Case]) -> list[str]:
    """Return each method's number of trials: one line for all cases, or one for each if they differ."""
    if cases[0].trials and all(each.trials == cases[0].trials for each in cases):
        return [f"{_TRIED}: {cases[0].trials}."]
    return [f"{_TRIED} in {each.label}: {each.trials}." for each in cases if each.trials]


def _tuning_remarks(case: Case, report: Report) -> list[str]:
    """Return a line if the hyperparameters of a case were chosen by another measure than the one that ranks it."""
    by, _, column = case.tuned_by.partition(" ")
    target, measure = report.comparison.target, report.measure
    if by not in _CRITERIA or measure is None or not report._ranking_verdict:
        return []
    suitable = "speed" if measure in COSTS else measure
    has_metric = target.metric in (column, column.replace("val_", "", 1))
    if has_metric and measure == "late" and by in ("late", LATE_BY_TIME):
        return _other_period_remarks(case, report, by)
    if has_metric and by in (measure, suitable):
        return []
    metric, column = (label_or_key(each, target.labels) for each in (target.metric, column))
    ranked = _CRITERIA["late"].format(metric, period=end_of_run(target.late_share))
    if measure in COSTS:
        ranked = f"{WORDS[measure].word} to the target"
    tuned = _CRITERIA[by].format(column, period=end_of_run(case.late_share))
    line = f"Note: hyperparameters were tuned for the {tuned}, but methods are ranked by the {ranked}."
    remedy = f"'tuning: {{by: {suitable}}}'"
    if measure == "rounds" and not case.rank_by:
        remedy += " and 'rank_by: rounds'"
    return [f"{line} To tune for that, write {remedy} in the study."]


def _other_period_remarks(case: Case, report: Report, by: str) -> list[str]:
    """Return a line if the tuning and the ranking have the late mean of one metric over different periods."""
    share = report.comparison.target.late_share
    runs = [run for runs in without_references(case.groups).values() for run in runs]
    if share != case.late_share:
        remedy = f"write 'late_share: {share:.12g}' in the study"
    elif by == LATE_BY_TIME and any(budget_of(run) != TIME for run in runs):
        remedy = "run the study again"
    else:
        return []
    tuned, ranked = (
        _CRITERIA[by].format("value", period=end_of_run(case.late_share)),
        end_of_budget([report.comparison]),
    )
    line = f"Note: hyperparameters were tuned for the {tuned}, but methods are ranked by that {ranked}."
    return [f"{line} To tune for that, {remedy}."]


def _no_streak(in_a_row: int) -> str:
    return f"in_a_row={in_a_row}: has no effect without a target; give one, such as 0.7"


def _ignore(line: str) -> None:
    """Drop a warning, which the report keeps."""


def _without_automatic_target(report: Report) -> Report:
    """Return a report without a target that was chosen from its results. Each case would have another one."""
    comparison, target = report.comparison, report.comparison.target
    if not target.is_automatic or target.metric == "round":
        return report
    targets = [replace(target, level=None, is_automatic=False)]
    return replace(report, comparison=compare(comparison.groups, targets, comparison.baselines))
