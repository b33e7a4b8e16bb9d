"""The sentences with which a report by site begins: the mean gain, who gains or loses, and what limits the answer."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import numpy as np

from fedsim.core.messages.name_lists import joined
from fedsim.data.summary import counted
from fedsim.report.computed.site_results import MOST_ROWS, NOTHING, Site, SiteResults
from fedsim.report.wording.opening import Aside
from fedsim.report.wording.sentences import MOST_NAMES, named, named_few
from fedsim.runs.grouping.folds import seed_count
from fedsim.runs.site_records import IF_NOT_TRAINED

DATA_WARNINGS = "Read the warnings about the data first."

_DETECTABLE = "; the smallest detectable gain is "


def site_verdict(results: SiteResults) -> list[str]:
    """Return the answer for each of the first methods, and then the caveats."""
    sentences, methods = _measured_at_sites(results), results.methods[:MOST_NAMES]
    for label in methods:
        has_gain = bool(results.mean_gain(label).answer)
        sentences += [_mean_gain(results, label), _decided(results, label)] if has_gain else []
        sentences += [_undecided(results, label)] if has_gain and label == methods[0] else []
        sentences.append(_worst(results, label, with_clients=not has_gain))
    if results.alone is None and results.clients and results.methods and not results.deployed:
        sentences.append("To see whether each site gains, add a method with strategy=local")
    sentences += [*_like_a_constant(results, [*filter(None, [results.alone]), *methods]), *_unequal_seeds(results)]
    if results.has_gains and results.findings:
        sentences.append("The data check has findings that may change this answer; see the warnings")
    return [f"{each}." for each in sentences if each]


def brief_site_verdict(results: SiteResults) -> list[str]:
    """Return the answer for the best method, and what limits it, for a terminal."""
    if not (results.methods and results.mean_gain(label := results.methods[0]).answer):
        sentences, first = site_verdict(results), len(_measured_at_sites(results))
        return [*sentences[:first], *map(Aside, sentences[first:])]
    answer = _mean_gain(results, label).partition(_DETECTABLE)[0]  # the table has this number
    verdict = [f"{answer}.", Aside(f"{_decided(results, label)}.")]
    verdict += [f"{each}." for each in _like_a_constant(results, [*filter(None, [results.alone]), label])]
    if results.findings:
        verdict.append(DATA_WARNINGS)
    return [*verdict, *(Aside(f"{each}.") for each in _unequal_seeds(results))]


def _measured_at_sites(results: SiteResults) -> list[str]:
    """Return the means that the nodes of deployments have measured, and then the server's numbers with their limit."""
    labels = sorted(results.deployed, key=lambda label: -results.sign * results.mean(label))[:MOST_NAMES]
    means, of_server = [], []
    for label in labels:
        name = f" for {named(label)}" if len(results.groups) > 1 else ""
        count = sum(label in site.scores for site in results.clients)
        means.append(
            f"{results.text(results.mean(label))}{name} ({count} of {len(results.groups[label][0].clients)} sites)"
        )
        finals = [run.column(results.metric)[-1] for run in results.groups[label] if run.has_metric(results.metric)]
        of_server.append(results.text(float(np.mean(finals or math.nan))))
    return (
        [
            f"On the sites' own {results.part} rows, the mean final {results.metric} is {joined(means)}",
            f"On the server's test set it is {joined(of_server)}, which is {IF_NOT_TRAINED}",
        ]
        if labels
        else []
    )


def _mean_gain(results: SiteResults, label: str) -> str:
    gain, text = results.mean_gain(label), results.text
    kept = [site for site in results.clients if site.name not in results.left_out]
    sites = counted(sum(bool(results.gain(site, label).answer) for site in kept), "site")
    sites += f"; too small to count: {named_few(results.left_out)}" if results.left_out else ""
    interval = (
        "no interval"
        if math.isnan(gain.low)
        else f"95 % confidence interval {text(gain.low, '+')} to {text(gain.high, '+')}"
    )
    method = f"with {named(label)} instead of training alone"
    if gain.answer != "unclear":
        amount = f"{text(abs(gain.value))} in {results.metric}"
        return f"On average, a site {gain.answer} {amount} {method} ({interval}, {sites})"
    could = "" if math.isnan(gain.detectable) else f"{_DETECTABLE}{results.could_show(gain)}"
    could = "; the data are too few to detect any gain" if results.could_show(gain) == NOTHING else could
    mean = f"{text(gain.value, '+')} in {results.metric}"
    status = "could not be tested" if math.isnan(gain.low) else "is not significant"
    return f"The mean gain {method} {status}: {mean} ({interval}, {sites}){could}"


def _decided(results: SiteResults, label: str) -> str:
    gains = [results.gain(site, label) for site in results.clients]
    if len(gains) > MOST_ROWS and all(math.isnan(each.low) for each in gains):
        ahead, behind = sum(each.value > 0 for each in gains), sum(each.value < 0 for each in gains)
        median = results.text(float(np.nanmedian([each.value for each in gains])), "+")
        return f"{ahead} sites are ahead of training alone and {behind} behind; the median gain is {median}"
    winners, losers = (
        [site for site, gain in zip(results.clients, gains, strict=True) if gain.answer == answer]
        for answer in ("gains", "loses")
    )
    if not winners and not losers:
        return "No single site gains or loses significantly"
    parts = []
    for sites, verb in ((winners, "gain"), (losers, "lose")):
        if not sites:
            parts.append(f"no site {verb}s significantly")
        elif len(sites) == 1:
            parts.append(f"{_sites(sites)} {verb}s significantly")
        else:
            parts.append(f"{_sites(sites)} {verb} significantly")
    return "; ".join(parts if winners else parts[::-1])


def _undecided(results: SiteResults, label: str) -> str:
    gains = [(site, results.gain(site, label)) for site in results.clients]
    tested = [(site, gain.detectable) for site, gain in gains if results.could_show(gain) not in ("", NOTHING)]
    others = [site for site, gain in gains if math.isnan(gain.low) or results.could_show(gain) == NOTHING]
    parts = []
    if len(tested) > MOST_NAMES:
        least, most = (results.text(choose(size for _, size in tested)) for choose in (min, max))
        parts.append(
            f"At {len(tested)} sites without a significant result, the smallest detectable gain is {least} to {most}"
        )
    elif tested:
        sizes = joined([f"{results.text(size)} at {named(site.name)}" for site, size in tested])
        parts.append(f"Where the result is not significant, the smallest detectable gain is {sizes}")
    if others and len(others) < len(gains):
        parts.append(f"{'t' if parts else 'T'}he data of {_sites(others)} are too few to detect any gain")
    return "; ".join(parts)


def _worst(results: SiteResults, label: str, with_clients: bool) -> str:
    """Return the site with the worst metric. Beside gains it would mislead: a hard site often gains most."""
    kinds = [(results.held_out, "held-out site")]
    if with_clients:
        kinds.insert(0, (results.clients, "site"))
    parts = []
    for sites, kind in kinds:
        if known := [site for site in sites if label in site.scores]:
            worst = min(known, key=lambda site: results.sign * site.value(label))
            which = f"worst {kind}" if len(known) > 1 else kind
            parts.append(f"the {which} is {named(worst.name)} ({results.metric} {results.text(worst.value(label))})")
    return f"By site, {named(label)}: {'; '.join(parts)}" if parts else ""


def _like_a_constant(results: SiteResults, labels: Sequence[str]) -> Iterator[str]:
    everywhere, places = [], []
    for label in labels:
        mean, sites = results.over_constant(label)
        # Real sites send no jackknife, so their interval is too wide to say anything.
        if mean.value <= 0 or (mean.low <= 0 and label not in results.deployed):
            everywhere.append(label)
        if sites and mean.value > 0:
            places.append(f"{named(label)} at {_sites(sites)}")
    constant = "a constant prediction" + (", such as the majority class" if results.metric.endswith("accuracy") else "")
    if everywhere:
        verb = "are" if everywhere[1:] else "is"
        yield f"On average, {named_few(everywhere)} {verb} not significantly better than {constant}"
    if places:
        yield f"No better than {constant}: {'; '.join(places)}"


def _unequal_seeds(results: SiteResults) -> Iterator[str]:
    totals = {label: seed_count(runs) for label, runs in results.groups.items()}
    for label, total in totals.items():
        tested = [site for site in results.clients if label in site.scores]
        if short := [site for site in tested if len(site.scores[label]) < total]:
            seeds = [len(site.scores[label]) for site in short]
            count = f"{max(seeds)} of {total} seeds"
            if min(seeds) < max(seeds):
                count = f"{min(seeds)} to {count}"
            where = "by site" if len(short) == len(tested) else f"at {_sites(short)}"
            yield f"The results of {named(label)} {where} are from only {count}"
    if len(set(totals.values())) > 1:
        counts = ", ".join(f"{named(label)} {total}" for label, total in totals.items())
        line = f"The numbers of seeds are unequal ({counts})"
        if results.has_gains:
            line += "; a gain is paired by seed"
        yield line


def _sites(sites: Sequence[Site]) -> str:
    """Return the names of sites. A site looks for its own name, so only a very long list is shortened."""
    names = [site.name for site in sites]
    return named_few(names, MOST_NAMES if len(names) > MOST_ROWS else None)
