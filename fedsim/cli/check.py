"""``fedsim check``: reads the data of a configuration, and lists what would make a result misleading."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.command_line import compose_command
from fedsim.core.errors import ConfigError, one_line
from fedsim.core.messages.repeats import shown_by
from fedsim.core.messages.terminal import print_wrapped
from fedsim.data.findings import Findings
from fedsim.data.summary import WARNING, counted
from fedsim.data.tables.converting.conversion import ColumnsError
from fedsim.data.tables.converting.lacking import LackingError
from fedsim.data.tables.settings import as_list
from fedsim.problems import LabelledProblem


def main(overrides: Sequence[str]) -> int:
    """Print what was read and all findings, and return the exit status: 2 if the data are rejected, else 0."""
    config, choices = compose_command(list(overrides), "and fedsim check takes one configuration")
    has_clients = any(each.startswith("clients=") for each in overrides)
    data = config["data"]
    fill = data.get("fill")
    errors: dict[type, ConfigError] = {}
    unusable: list[str] = []
    with shown_by(lambda _: None):  # the warnings are printed together below
        while True:
            try:
                problem = _prepared(Assembly(config, choices), has_clients)
                break
            except ConfigError as error:  # the other findings are those of the mended data
                if type(error) in errors or not isinstance(error, (ColumnsError, LackingError)):
                    raise next(iter(errors.values()), error) from None
                errors[type(error)] = error
                unusable += _mend(data, error)
    found = problem.findings or Findings()
    warned = [line.removeprefix(WARNING) for each in problem.remarks if (line := each.lstrip()).startswith(WARNING)]
    lines = [str(each).removeprefix(f"data.path={data.get('path')}: ") for each in errors.values()]
    lines += [each for each in warned if each != found.advice]
    remedy = replace(found, unwanted=(*unusable, *found.unwanted), has_gaps=data.get("fill") != fill).remedy
    for line in problem.data_summary or ["these data come with fedsim or with your code, and are not checked"]:
        print_wrapped(one_line(line))
    print_wrapped(f"{counted(len(lines), 'finding')}:" if lines else "no findings")
    for line in lines:
        print_wrapped(f"- {one_line(line)}")
    if remedy and lines:
        print_wrapped(one_line(Findings.ADVICE + remedy))
    return 2 if errors else 0


def _mend(data: Any, error: ConfigError) -> list[str]:
    """Change the settings of the data so that an error about columns ends, and return the columns that are left out."""
    if not isinstance(error, ColumnsError):
        data["fill"] = "median"
        return []
    if error.with_gaps:
        data["fill"] = "median"
    unusable = [each for each in error.columns if each not in error.with_gaps]
    data["exclude"] = [*as_list(data.get("exclude")), *unusable]
    return unusable


def _prepared(assembly: Assembly, has_clients: bool) -> LabelledProblem:
    """Load and check the data. Unless the command gives ``clients``, there may be fewer than by default."""
    problem = assembly.problem
    if not isinstance(problem, LabelledProblem):
        raise ConfigError(f"problem={assembly.choices.get('problem')}: has no data to check; give data=table, say")
    problem.check_data(True)
    try:
        assembly.prepare()
    except ConfigError:
        sites, is_read = problem.sites, problem.encoding is not None
        count = 1 if sites is None else len(sites.names) - len(sites.held_out)
        if has_clients or not is_read or count >= assembly.clients:
            raise
        note = f"  checked with clients={count}; the data are too few for clients={assembly.clients}"
        assembly.clients = count
        assembly.prepare()
        problem.data_summary += (note,)
    return problem
