"""The look of each group in a figure: its colour, marker, dashes and label."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any, TypeVar

from matplotlib.axes import Axes
from matplotlib.colors import to_hex
from matplotlib.lines import Line2D

from fedsim.plots.choices import by_method, in_order, own_labels
from fedsim.plots.names import method_name, method_of, shown_label
from fedsim.plots.options import StyleOptions, check_style
from fedsim.plots.style import COLOURS, DASHES, figure_of, ink
from fedsim.plots.text import for_legend, literal
from fedsim.plots.theme import own_cycle, setting
from fedsim.runs import Run
from fedsim.runs.grouping.group_list import ListedRun
from fedsim.runs.grouping.groups import Groups
from fedsim.runs.grouping.labels import strategy_name
from fedsim.runs.parts import METHOD_PARTS
from fedsim.runs.reference import REFERENCES, reference_of

T = TypeVar("T")

_HOURGLASS = ((-1, -1), (1, -1), (-1, 1), (1, 1), (-1, -1))
_SPARK = (4, 1, 0)

PALETTE: tuple[tuple[str, Any], ...] = (
    *zip(COLOURS[:6], "os^DvP", strict=True),
    ("#332288", "X"), ("#B5CF6B", "<"), ("#004D40", "*"), ("#7A2E0E", _HOURGLASS),
    ("#8E5BE8", "p"), ("#DC0050", ">"), ("#17BEBB", "d"), ("#999933", _SPARK),
)  # fmt: skip
"""Colours and markers. With any colour blindness, the first ten colours differ as much as the first six do."""

DISTINCT = 10
"""The number of these colours."""

METHOD_STYLES = {
    method: PALETTE[index]
    for method, index in {
        "fedavg": 0, "fedbuff": 1, "fedau": 2, "scaffold_m": 3, "fedcompass": 4, "afa_cd": 5, "fedadmm": 6,
        "dfedsam_mgs": 9, "fedasync": 8, "scaffold": 2, "fedprox": 3, "fedadam": 4, "dfedavg": 2, "afa_cs": 7,
        "anarchic": 5,
    }.items()
}  # fmt: skip
"""The colour and the marker of common methods, unless an earlier one in this table has them in the same figure."""

_OWN_STYLES = tuple(PALETTE[index] for index in (11, 10, 12, 13, 8, 7, 1))
"""The entries for the user's own methods: all that no main method has, the most conspicuous first.

With any colour blindness, the first two differ from the main methods as much as the first six of ``PALETTE`` do.
"""

_FILLS = ("full", "none", "left", "bottom", "right", "top")
"""Groups with the same colour and marker differ in its filling, because some figures have no lines."""

REFERENCE_STYLES: dict[str, tuple[str, tuple[float, ...]]] = dict(
    zip(REFERENCES, [("#000000", (5.0, 2.0)), ("#666666", (1.2, 1.5))], strict=True)
)
"""Colours and dashes of the lines of ``centralized`` and ``local``, by class."""


def method_style(method: str) -> tuple[str, Any]:
    """Return the colour and the marker that a method has if they are free, given its choice of ``strategy``."""
    return METHOD_STYLES.get(method, PALETTE[DISTINCT - 1])


class Looks:
    """The looks of the groups of a figure or a report. A group has the same look in every panel that shows it.

    Args:
        groups: all groups, also those that some panels leave out.
        style: the user's choices; other options are ignored.
        ax: the user's axes. Their property cycle applies, and the methods that their figure has keep their looks.
        remarks: texts that follow the labels of some groups in legends.

    Raises:
        ConfigError: if a choice is wrong.
    """

    def __init__(
        self,
        groups: Groups,
        style: StyleOptions | None = None,
        ax: Axes | None = None,
        remarks: Mapping[str, str] | None = None,
    ) -> None:
        style = style or {}
        check_style(style)
        self.groups, self.legend, self.is_ordered = groups, style.get("legend"), style.get("order") is not None
        self.setting = ""
        """The label of a study's varied setting, as a text for matplotlib."""
        self.values: dict[str, str] = {}
        """The same for each of its values."""
        self._remarks = remarks or {}
        names = _names(groups)
        self._order = in_order(style.get("order"), names)
        own = own_labels(style.get("labels"), self._names_for(style.get("labels"), names))
        self.texts = _texts(groups, ax) | _distinct(own)
        """The label of each group, as a text for matplotlib."""
        names = {label: [*each, own.get(label, label)] for label, each in names.items()}
        compared = [label for label in self._order if not reference_of(groups[label][0])]
        chosen = dict(zip(compared, own_cycle(ax, len(compared)), strict=True))
        for option, key in (("colors", "color"), ("linestyles", "linestyle"), ("markers", "marker")):
            given = style.get(option)
            for label, value in by_method(option, given, self._names_for(given, names), compared).items():
                chosen.setdefault(label, {})[key] = value
        self._lines = self._properties(compared, chosen, ax)

    def _names_for(self, given: Any, names: Mapping[str, Sequence[str]]) -> Mapping[str, Sequence[str]]:
        """Return the groups that an option refers to: a mapping may name any, a list follows the order."""
        return names if isinstance(given, Mapping) else self.select(names)

    def select(self, by_label: Mapping[str, T]) -> dict[str, T]:
        """Return the entries of the groups that are drawn, in their order."""
        return {label: by_label[label] for label in self._order if label in by_label}

    @property
    def options(self) -> StyleOptions:
        """The options that give these looks to another figure, which may have fewer groups."""
        return {
            "colors": {label: each["color"] for label, each in self._lines.items()},
            "linestyles": {label: each["linestyle"] for label, each in self._lines.items()},
            "markers": {label: each["marker"] for label, each in self._lines.items()},
            "labels": self.texts,
            "legend": self.legend,
        }

    def line(self, label: str) -> Line2D:
        """Return a new line without points, in the look of a group."""
        return Line2D([], [], label=self._label(label), dash_capstyle="butt", **self._lines[label])

    def _label(self, label: str) -> str:
        return for_legend(self.texts[label] + self._remarks.get(label, ""))

    def _properties(
        self, compared: Sequence[str], chosen: Mapping[str, Mapping[str, Any]], ax: Axes | None
    ) -> dict[str, dict[str, Any]]:
        """Return the arguments of each group's line: those that are ``chosen``, and defaults for the others."""
        given = {label: to_hex(each["color"]) for label, each in chosen.items() if "color" in each}
        drawn = {} if ax is None else _drawn_colours(ax, [self._label(label) for label in compared])
        kept = {label: drawn[self._label(label)] for label in compared if self._label(label) in drawn}
        methods = {label: _method(self.groups[label][0]) for label in self.groups if label in compared}
        methods |= dict.fromkeys(_with_own_parts(methods, self.groups), "")
        # "FedBuff" keeps its colour also if a variant, such as "Ours", precedes it.
        named = [label for label in methods if _in_study(label, self.groups[label][0]) == method_name(methods[label])]
        defaults = _defaults(methods, kept, {*given.values(), *drawn.values()}, named)
        has_markers = 1 < len(compared) + len(drawn.keys() - map(self._label, compared)) <= 2 * len(PALETTE)
        width, uses, lines = setting("lines.linewidth", 1.1), Counter[str](), {}
        for label in self._order:
            own = dict(chosen.get(label, {}))
            if kind := reference_of(self.groups[label][0]):
                colour, dashes = REFERENCE_STYLES[kind]
                colour, marker = own.get("color", ink(colour)), "none"
                dashes, repetition = (*dashes, *(1, 1.5) * uses[kind]), uses[kind]
                uses[kind] += 1
            else:
                colour, marker = own.get("color", defaults[label][0]), defaults[label][1] if has_markers else "none"
                dashes, repetition = DASHES[uses[to_hex(colour)] % len(DASHES)], uses[to_hex(colour)]
                uses[to_hex(colour)] += 1
            lines[label] = {
                "color": colour, "linestyle": own.get("linestyle", (0, dashes) if dashes else "-"),
                "linewidth": 0.82 * width if kind else width, "zorder": 3,
                **_marker_look(own.get("marker", marker), colour, 0 if "color" in own else repetition),
            }  # fmt: skip
            if methods.get(label) == "" and any(methods.values()) and "color" not in own:
                lines[label] |= {"linewidth": 1.5 * width, "zorder": 3.1}
        return lines


def _in_study(label: str, run: Run) -> str:
    """Return the label that a study has given to a group's method, without the case; otherwise the group's label."""
    return run.method if isinstance(run, ListedRun) and label in (run.label, f"{run.label}, {run.study}") else label


def _texts(groups: Groups, ax: Axes | None) -> dict[str, str]:
    """Return the default label of each group. The case of a study is left out if the panel shows no other."""
    methods = {label: _in_study(label, runs[0]) for label, runs in groups.items()}
    texts = {label: literal(shown_label(methods[label], runs)) for label, runs in groups.items()}
    drawn = set() if ax is None else {line.get_label() for line in ax.lines}
    if len({label.removeprefix(each) for label, each in methods.items()}) == 1 and drawn.isdisjoint(texts.values()):
        return texts
    return {label: literal(shown_label(label, runs)) for label, runs in groups.items()}


def _names(groups: Groups) -> dict[str, list[str]]:
    """Return the names of each group: its label in tables, figures and its study, and then those of its strategy.

    A label names only its own group, so "FedAvg" does not also mean "FedAvg, deadline".
    """
    names = {label: [label, shown_label(label, runs), _in_study(label, runs[0])] for label, runs in groups.items()}
    labels = {name for own in names.values() for name in own}
    for label, (run, *_) in groups.items():
        method = _method(run)
        names[label] += [
            each for each in (strategy_name(run), method, method_name(method)) if each not in {*labels, ""}
        ]
    return names


def _distinct(texts: Mapping[str, str]) -> dict[str, str]:
    """Add their settings to the groups that have the same text, as the variants of a renamed strategy do."""
    counts = Counter(texts.values())
    return {
        label: text if counts[text] == 1 else f"{text}, {literal(label.partition(', ')[2] or label)}"
        for label, text in texts.items()
    }


def _method(run: Run) -> str:
    """Return the choice of a run's strategy; an empty text for a user's class, which may have the name of ours."""
    return method_of(run) if str(run.setting("strategy._target_") or "fedsim.").startswith("fedsim.") else ""


def _with_own_parts(methods: Mapping[str, str], groups: Groups) -> list[str]:
    """Return the groups whose method has a class of the user, such as a local rule, unless all rivals have it, too."""
    classes = {}
    for label in methods:
        targets = (groups[label][0].setting(f"{part}._target_") for part in (*METHOD_PARTS, "compression"))
        classes[label] = {str(each) for each in targets if each and not str(each).startswith("fedsim.")}
    shared = set.intersection(*classes.values()) if len(set(methods.values())) > 1 else set()
    return [label for label in methods if classes[label] - shared]


def _drawn_colours(ax: Axes, labels: Collection[str]) -> dict[str, str]:
    """Return the default colours that labelled lines have in the figure; only in ``ax``, if too few would be left."""

    def colours(panels: Sequence[Axes]) -> dict[str, str]:
        lines = [line for panel in panels for line in panel.lines if not str(line.get_label()).startswith("_")]
        found = {str(line.get_label()): to_hex(line.get_color()) for line in lines}
        return {text: colour for text, colour in found.items() if colour.upper() in dict(PALETTE)}

    here, everywhere = colours([ax]), colours(figure_of(ax).axes)
    drawn = everywhere if len({*everywhere, *labels}) <= DISTINCT else here
    # A second line with the same label in one panel is another group.
    return {(f"{text}\0" if text in here else text): colour for text, colour in drawn.items()}


def _defaults(
    methods: Mapping[str, str], kept: Mapping[str, str], taken: Collection[str], named: Collection[str] = ()
) -> dict[str, tuple[str, Any]]:
    """Return an entry of ``PALETTE`` for each group, given its method. They differ as long as there are enough.

    Args:
        methods: by label, see :func:`_method`.
        kept: the colours that some groups already have.
        taken: colours that other lines have.
        named: the groups that have the first choice among those of one method.
    """
    entries = {each[0].lower(): each for each in PALETTE}
    styles = {label: entries[colour] for label, colour in kept.items()}
    free = [each for colour, each in entries.items() if colour not in taken]
    ranks = {method: rank for rank, method in enumerate(METHOD_STYLES)}
    for label in sorted(methods, key=lambda label: (ranks.get(methods[label], len(ranks)), label not in named)):
        if methods[label] and label not in styles and (wish := method_style(methods[label])) in free:
            styles[label] = wish
            free.remove(wish)
    own = [label for label in methods if not methods[label] and label not in styles]
    unused = [each for each in _OWN_STYLES if each in free]
    styles.update(zip(own, [*unused, *_OWN_STYLES * len(own)], strict=False))
    free = sorted((each for each in free if each not in styles.values()), key=lambda each: each == _OWN_STYLES[0])
    others = [label for label in methods if label not in styles]
    return styles | dict(zip(others, [*free, *PALETTE * len(others)], strict=False))


def _marker_look(marker: Any, colour: Any, repetition: int) -> dict[str, Any]:
    """Return the arguments of a line for a marker that looks as large as the others."""
    marker = "none" if isinstance(marker, str) and marker.strip() in ("", "None") else marker
    size = 7.5 if marker == _SPARK else 6.5 if marker == "*" else 5 if marker in list("PX<>^vp") else 4
    fill, paper = _FILLS[repetition % len(_FILLS)], setting("axes.facecolor", "white")
    has_rim = fill == "full" and Line2D([], [], marker=marker).get_fillstyle() == "full"  # a cross has only its edge
    return {
        "marker": marker, "markersize": size * setting("lines.markersize", 4.5) / 4.5, "fillstyle": fill,
        "markerfacecoloralt": paper, "markeredgecolor": paper if has_rim else colour,
        "markeredgewidth": 0.3 if has_rim else 0.7,
    }  # fmt: skip
