"""``fedsim list``, ``fedsim data`` and ``fedsim run --help``: descriptions of all choices and settings.

Summaries come from comments in yaml files, defaults from constructors, and descriptions of settings from docstrings.

``strategy=fedbuff`` is the *choice* ``fedbuff`` in the *group* ``strategy``. A *preset* is a choice that only changes
another one: ``strategy=fedadam`` is ``strategy=fedavg server=adam``.
"""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Iterable, Mapping
from importlib.util import find_spec
from pathlib import Path

from fedsim.configuration.choices import (
    CONFIG_FOLDER,
    CONFIG_NAME,
    GROUPS,
    Setting,
    choices,
    default_name,
    deployment_settings,
    preset,
    settings,
    summary,
)
from fedsim.configuration.included_studies import description, included_studies
from fedsim.configuration.yaml_files import yaml_source
from fedsim.core.checks import check_choice, suggest
from fedsim.core.errors import ConfigError, one_line
from fedsim.core.messages.terminal import print_wrapped, terminal_width
from fedsim.core.records.method_names import FAMILIES, MAIN_METHODS
from fedsim.data.public import PUBLIC, download, how_to_get

MORE = """\
choices and their settings
  fedsim list           the choices of all groups, with your own
  fedsim list GROUP     the settings of each choice of a group, such as strategy or local
  fedsim list all       every setting, for a search: fedsim list all | grep momentum
"""

USAGE = """\
choose one:     fedsim run strategy=fedbuff data=digits
run a study:    fedsim compare NAME
every setting:  fedsim list all"""

UNITS = "units: times are virtual seconds, bandwidths Mbit/s, sizes bytes; null means not set."

FLAGS = """\
flags
  -m, --multirun        run every combination of comma-separated values: seed=0,1,2 strategy=fedavg,fedbuff
  -j, --jobs N          runs of a sweep at a time; default one per core
  --allow-changes       keep a sweep's runs although code, values in your modules or versions have changed
  --redo                move such runs to .outdated, and train them again
  --dry-run             say which runs a sweep would make, and change nothing
  --estimate            say how much time, memory and disk space a run or a sweep would need, and change nothing
  --cfg job             print the composed configuration and stop, always as with --resolve; --package KEY for a part
  --config-dir DIR      a further folder of choices, laid out like conf
  -sc install=bash      print the tab completion script: eval "$(fedsim -sc install=bash)"
"""

_SOURCE = r" \(([^()]* \d{4})(?:, arXiv [\d.]+|, DOI ([^()\s]+))?\)"
"""The end of a strategy's summary, such as "(Nguyen et al. 2022)" or "(Nguyen et al. 2022, arXiv 2106.06639)"."""


def run_help() -> str:
    """Return the text of ``fedsim run --help``."""
    lines = [
        "usage: fedsim run [-m] [key=value ...]",
        "",
        "Simulates one federated run in virtual time and stores its results. Overrides select a choice in a group",
        "(strategy=fedbuff), or change a setting (strategy.buffer_size=20, local.lr=0.05, compute.sigma=1.5).",
        "",
        "keys of a run (default)",
        *_setting_lines("", CONFIG_FOLDER / f"{CONFIG_NAME}.yaml"),
        "",
        "groups, with their default choices",
        *_indented(map(_default, GROUPS)),
        "",
        MORE,
        UNITS,
        "",
    ]
    return "\n".join([*lines, FLAGS])


def _default(group: str) -> str:
    return f"{group}={default_name(group) or 'null'}"


def all_settings(folder: Path) -> str:
    """Return the text of ``fedsim list all``. It includes the choices in the user's ``folder``."""
    lines = ["keys of a run (default)", *_setting_lines("", CONFIG_FOLDER / f"{CONFIG_NAME}.yaml"), "", "groups"]
    between = " | " if terminal_width() else "|"  # lines break at spaces
    lines += [f"  {group}=" + between.join(sorted(choices(group, folder))) for group in GROUPS]
    for group in GROUPS:
        for name, path in sorted(choices(group, folder).items()):
            is_experiment = group == "experiment"  # settings of a whole run, too many to show
            lines += ["", f"{group}={name}: {summary(path)}", *([] if is_experiment else _setting_lines(group, path))]
    of_deployments = ["keys of `fedsim deploy`, whose times are real seconds", *map(_line, deployment_settings())]
    return "\n".join([*lines, "", *of_deployments, "", UNITS])


def _line(setting: Setting) -> str:
    return f"  {f'{setting.key} ({setting.default})':<34} {setting.meaning}".rstrip()


def _setting_lines(group: str, path: Path) -> list[str]:
    """Return a line of text for each setting of a choice, given its yaml file.

    For a preset, the first line says of which choices it consists, such as "is strategy=fedavg server=adam".
    """
    lines = [_line(each) for each in settings(group, path)]
    changes = preset(path)
    if changes is None:
        if path.parent != CONFIG_FOLDER / "strategy" or path.stem == "flower":  # a user's class is not imported here
            return lines
        from fedsim.configuration.own_defaults import describe_defaults  # imports torch, which takes seconds

        return [*(f"  {line}" for line in describe_defaults(path.stem)), *lines]
    choices_of_preset = {"strategy": changes.strategy, **changes.choices}
    overrides = " ".join(f"{each}={choice}" for each, choice in choices_of_preset.items())
    return [f"  is {overrides}{' with' if lines else ''}", *lines]


def show(group: str | None = None, format: str = "plain") -> int:
    """Print the choices of all groups, the settings of one group, or the runs in a folder; return the exit status.

    Args:
        group: the name of a group, ``all`` for every setting, ``studies``, or the path of a folder; default: all groups
            and the included studies.
        format: ``plain``, or ``markdown`` for a table of the strategies.

    Raises:
        ConfigError: if there is no such group or folder, or no table of it.
    """
    folder = Path.cwd()
    if group in ("all", "studies") and not (folder / group).is_dir():
        check_choice("format", format, ["plain"])
        print_wrapped(all_settings(folder) if group == "all" else _studies())
        return 0
    if group is not None and group not in GROUPS:
        if not (folder / group).is_dir():
            if not group.isidentifier():
                raise ConfigError(f"{group}: no such directory; give a group, or the folder of a study that has begun")
            raise ConfigError(f"{group}: unknown group or folder, {suggest(group, GROUPS)}")
        check_choice("format", format, ["plain"])
        from fedsim.cli.listing import show_folder  # `fedsim run --help` does not need its imports

        return show_folder(group)
    if check_choice("format", format, ("plain", "markdown")) == "markdown":
        if group != "strategy":
            raise ConfigError(f"format=markdown: only `fedsim list strategy` has a table, not {group or 'all groups'}")
        print(strategy_table(folder), end="")
        return 0
    if group is not None:
        for choice, path in sorted(choices(group, folder).items()):
            print_wrapped("\n".join([f"{group}={choice}: {summary(path)}", *_setting_lines(group, path), ""]))
        return 0
    print_wrapped(_overview(folder))
    return 0


def _overview(folder: Path) -> str:
    """Return the names of all choices and included studies, each group below the command for its details."""
    found = {group: choices(group, folder) for group in GROUPS} | {"studies": included_studies()}
    lines = [*_strategy_lines(found.pop("strategy")), ""]
    for group, names in found.items():
        lines += [f"{group} (details: fedsim list {group})", *_indented(sorted(names))]
    return "\n".join([*lines, "", USAGE])


def _strategy_lines(files: Mapping[str, Path]) -> list[str]:
    """Return a line for each main method, and the names of the others by family, given the file of each choice."""
    lines, width = ["strategy (details: fedsim list strategy)"], max(map(len, MAIN_METHODS))
    for name in MAIN_METHODS:
        lines.append(one_line(f"  {name:<{width}}  {re.sub(f'{_SOURCE}$', '', summary(files[name]))}"))
    lines += ["", "other strategies, by family"]
    own = sorted(name for name, path in files.items() if path.parent != CONFIG_FOLDER / "strategy")
    others = {"Your own": own}
    for family, members in FAMILIES.items():
        others[family] = [name for name in members if name not in (*MAIN_METHODS, *own)]
    width = max(map(len, others))
    for family, names in others.items():
        if 2 * width < _width():
            lines += _indented(names, f"  {family:<{width}}  ")
        elif names:
            lines.append(f"  {family}: {' '.join(names)}")
    return lines


def _width() -> int:
    return min(terminal_width() or 118, 118)


def _indented(words: Iterable[str], start: str = "  ") -> list[str]:
    indent = " " * len(start)
    return textwrap.wrap(
        " ".join(words), _width(), initial_indent=start, subsequent_indent=indent, break_on_hyphens=False
    )


def _studies() -> str:
    """Return the names and descriptions of the included studies."""
    found, lines = included_studies(), ["studies (fedsim compare NAME)"]
    width = max(map(len, found))
    for name, path in found.items():
        start = f"  {name:<{width}}  "
        lines += textwrap.wrap(description(path), _width(), initial_indent=start, subsequent_indent=" " * len(start))
    return "\n".join(lines)


def show_data(name: str | None = None, folder: str | None = None) -> int:
    """Print how to get one public data set, or all of them.

    Args:
        name: the data set; None for all.
        folder: the folder for the download; None for no download.
    """
    if name is None:
        if folder is not None:
            raise ConfigError(f"--download={folder}: needs the name of a data set: fedsim data NAME --download")
        for each, public in sorted(PUBLIC.items()):
            size = sum(size for size, _ in public.files.values())
            print_wrapped(f"{each:<18} {how_to_get(each)}{f' ({size / 1e6:.0f} MB)' if size else ''}")
        print_wrapped("\n`fedsim data NAME` shows the licence, the files, and a command that uses them.")
        return 0
    public = PUBLIC[check_choice("data", name, PUBLIC)]
    overrides = [f"data={name}"]
    if folder is not None:
        print(f"{download(name, Path(folder))}: complete")
        if folder != "data":  # where runs search by default
            overrides.append(f"data.path={folder}")
    if public.options:
        overrides.append(public.options)
    print_wrapped(f"{name}: {summary(CONFIG_FOLDER / 'data' / f'{name}.yaml')}")
    print_wrapped(f"licence: {public.licence}")
    for file, (size, sha256) in public.files.items():
        print_wrapped(f"file: {public.server}{file}\n      {size:,} bytes, SHA-256 {sha256}")
    print_wrapped(f"get it: {how_to_get(name)}")
    print("use it: fedsim run", *overrides)
    return 0


def strategy_table(folder: Path) -> str:
    """Return a Markdown table of all strategies: name, summary, paper, and traffic in vectors of the model's size.

    Paper and traffic come from docstrings. They are read without importing the strategies, because these may be a
    user's.
    """
    lines = ["| `strategy=` | what it is | paper | vectors sent |", "|---|---|---|---|"]
    for name, path in sorted(choices("strategy", folder).items()):
        text, changes = summary(path), preset(path)
        what, authors, doi = re.fullmatch(rf"(.*?)(?:{_SOURCE})?", text).groups()  # type: ignore[union-attr]
        docstring = _docstring(path if changes is None else choices("strategy", folder)[changes.strategy], folder)
        # A preset with authors of its own is described by another paper than the docstring.
        described = text if changes is not None and authors else text + docstring.partition("\n\n")[0]
        arxiv = re.search(r"arXiv:?\s+(\d{4}\.\d{4,5})", described)
        paper = f"[{authors or arxiv[1]}](https://arxiv.org/abs/{arxiv[1]})" if arxiv else authors or ""
        paper = f"[{authors}](https://doi.org/{doi})" if doi else paper
        lines.append(f"| `{name}` | {what} | {paper} | {_traffic(docstring)} |")
    return "\n".join(lines) + "\n"


def _docstring(path: Path, folder: Path) -> str:
    """Return the docstrings of a strategy's module and class, without importing them; empty if there is no source.

    The first paragraph of the module comes first, then the class, and then the rest of the module. So a ``Traffic`` of
    the class is found before that of the module, which may describe another class.

    Args:
        path: the yaml file of the strategy. Its ``_target_`` is the class.
        folder: the user's folder, which has the source if the class is not part of fedsim.
    """
    found = re.search(r"^_target_: *([\w.]+)\.(\w+)", yaml_source(path), re.M)
    if not found:
        return ""
    try:
        # find_spec() would import the package of a user's module.
        spec = find_spec(found[1]) if found[1].startswith("fedsim.") else None
        source = Path(str(spec.origin)) if spec else folder / f"{found[1].replace('.', '/')}.py"
        module = ast.parse(source.read_text())
        title, _, rest = (ast.get_docstring(module) or "").partition("\n\n")
        classes = [node for node in module.body if isinstance(node, ast.ClassDef) and node.name == found[2]]
        return "\n\n".join([title, *(ast.get_docstring(node) or "" for node in classes), rest])
    except (ImportError, OSError, SyntaxError, ValueError, RecursionError, MemoryError):
        return ""


def _traffic(docstring: str) -> str:
    """Return the first statement after the word ``Traffic`` in a docstring, without parentheses; empty if missing."""
    found = re.search(r"^Traffic +(.*(?:\n +.*)*)", docstring, re.M)
    if not found:
        return ""
    paragraph = " ".join(found[1].split())
    without_parentheses = re.sub(r" \([^()]*(?:\([^()]*\)[^()]*)*\)", "", paragraph)
    return re.split(r"[;.](?: |$)", without_parentheses)[0].strip()
