"""Runs the authors' programs and fedsim from the same initial model, and prints how far apart they end.

python -m experiments.authors CLONES [--only NAME ...] [--record]

CLONES is a folder with clones of the repositories. Their code is run.
"""

from __future__ import annotations

import argparse
import multiprocessing
import subprocess
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import numpy as np

from experiments.authors.comparison import EQUAL, Comparison, Program, comparisons, outputs

TABLE = Path(__file__).parent / "table.md"
HEADER = ["| method | program, commit | distance | fedsim's setting | what differs |", "|---|---|--:|---|---|"]


def fault(program: Program, clones: Path) -> str | None:
    """Return what is wrong with the clone of a program, and the remedy."""
    clone = clones / program.folder
    if not (clone / ".git").exists():
        return f"{clone} is no clone: clone {program.repository} from GitHub there, or choose programs with --only"
    head = subprocess.run(["git", "-C", str(clone), "rev-parse", "HEAD"], capture_output=True, text=True, check=False)
    if not head.stdout.startswith(program.commit):
        return f"{clone} is at commit {head.stdout[:7]}: check out {program.commit}"
    return None


def line(row: Comparison, distance: float) -> str:
    """Return a row of the table."""
    cause = row.difference or ("**unexplained**" if not distance <= EQUAL else "")
    return (
        f"| {row.method} | {row.program.repository} {row.program.commit} | {distance:.1e} | {row.setting} | {cause} |"
    )


def main() -> None:
    rows = comparisons()
    programs = {row.program.folder: row.program for row in rows}
    parser = argparse.ArgumentParser(prog="python -m experiments.authors", description=__doc__.splitlines()[0])
    parser.add_argument("clones", type=Path, help="a folder with clones of the repositories, whose code is run")
    parser.add_argument("--only", nargs="+", choices=programs, help="compare with these programs, not with all")
    parser.add_argument("--record", action="store_true", help="store the programs' outputs, which the tests use")
    arguments = parser.parse_args()
    chosen = [programs[name] for name in arguments.only or programs]
    for program in chosen:
        if message := fault(program, arguments.clones):
            parser.exit(2, f"{message}\n")
    lines = list(HEADER)
    for program in chosen:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            results = process.submit(outputs, program, (arguments.clones / program.folder).resolve()).result()
        for row in (row for row in rows if row.program == program):
            start, end = results[row.key]
            if arguments.record:
                np.savez_compressed(row.file, start=start, end=end)
            lines.append(line(row, row.distance(start, end)))
    print(*lines, sep="\n")
    if not arguments.only:
        TABLE.write_text("\n".join(lines) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
