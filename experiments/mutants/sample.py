"""Draws mutants from those of mutmut, equally many of each area. A larger sample begins with the smaller one."""

from __future__ import annotations

import ast
import contextlib
import itertools
import random
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mutmut.configuration import config
from mutmut.mutation.file_mutation import create_mutations

MESSAGE_CALLS = {"warn", "_warn", "warn_once", "warning", "print_warning", "announce", "info", "debug"}

HIDDEN = "# decorator: "
"""mutmut skips decorated functions, such as properties. It gets their decorators as comments."""


def draw(areas: dict[str, list[str]], seed: int, size: int) -> list[dict[str, Any]]:
    with contextlib.chdir(Path(__file__).parent):
        config()  # reads setup.cfg
    by_area = []
    for area, files in areas.items():
        mutations = [(area, file, *each) for file in files for each in _mutations(file)]
        random.Random(seed).shuffle(mutations)
        by_area.append(mutations)
    in_turn = itertools.chain.from_iterable(zip(*by_area, strict=False))
    return [_mutant(*each) for each in itertools.islice(in_turn, size)]


def _mutations(file: str) -> Iterator[tuple[int, Any, Any]]:
    text = Path(file).read_text()
    messages = [node for node in ast.walk(ast.parse(text)) if _is_message(node)]
    module, mutations, *_ = create_mutations(file, re.sub(r"(?m)^( *)(?=@\w.*[\w)]$)", rf"\1{HIDDEN}", text))
    for number, mutation in enumerate(mutations):
        span = mutation.source_span
        is_in_function = hasattr(mutation.contained_by_top_level_function, "params")
        if is_in_function and not any(_contains(each, span.start_line, span.start_column) for each in messages):
            yield number, module, mutation


def _is_message(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        return ast.unparse(node.func).rpartition(".")[2] in MESSAGE_CALLS
    return isinstance(node, ast.Raise | ast.JoinedStr)


def _contains(node: Any, line: int, column: int) -> bool:
    return (node.lineno, node.col_offset) <= (line, column) < (node.end_lineno, node.end_col_offset)


def _mutant(area: str, file: str, number: int, module: Any, mutation: Any) -> dict[str, Any]:
    function = mutation.contained_by_top_level_function.name.value
    return {
        "name": f"{file.removesuffix('.py').replace('/', '.')}.{function}.{number}",
        "area": area,
        "file": file,
        "line": _statement_line(file, mutation.source_span.start_line),
        "text": module.deep_replace(mutation.original_node, mutation.mutated_node).code.replace(HIDDEN, ""),
    }


def _statement_line(file: str, line: int) -> int:
    """Return the first line of the statement that runs the code in ``line``."""
    statements = [node for node in ast.walk(ast.parse(Path(file).read_text())) if isinstance(node, ast.stmt)]
    around = [each for each in statements if each.lineno <= line <= each.end_lineno]
    innermost = max(around, key=lambda each: each.lineno)
    if isinstance(innermost, ast.FunctionDef):  # the default of an argument
        return innermost.body[0].lineno
    return innermost.lineno
