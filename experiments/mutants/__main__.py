"""Plants small faults, one at a time, and prints how many of them the tests of `make test` catch."""

from __future__ import annotations

import argparse
import collections
import difflib
import hashlib
import json
import marshal
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from experiments.mutants import reach
from experiments.mutants.areas import files_by_area

VERDICTS = ("caught", "survived", "undecided")

TRY_ALL = "import sys; from experiments.mutants.trial import try_all; try_all(*sys.argv[1:])"
"""Not a module's main: fedsim would take that for the user's script."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("paths", nargs="*", help="source files or folders; default: those in areas.py")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--size", type=int, default=210, help="number of mutants")
    parser.add_argument("--limit", type=float, default=60, help="seconds of tests, after which a mutant is undecided")
    parser.add_argument("--jobs", type=int, default=2)
    options = parser.parse_args()
    areas = files_by_area(options.paths)
    files = [file for of_area in areas.values() for file in of_area]
    folder = Path("build/mutants", _hash_of_tree(files)).resolve()
    (folder / "results").mkdir(parents=True, exist_ok=True)
    sample = folder / f"sample-{options.seed}-{options.size}.json"
    if not sample.exists():
        from experiments.mutants.sample import draw

        sample.write_text(json.dumps(draw(areas, options.seed, options.size)))
    _use_startup(folder)
    try:
        _record_reach(folder / "reach", files, options.jobs)
        _try_mutants(folder, sample, options.jobs, options.limit)
    except KeyboardInterrupt:
        print("\nStopped. The same command continues.")
    _report(folder, json.loads(sample.read_text()))
    if folder.name != _hash_of_tree(files):
        sys.exit(f"The code or the tests were edited meanwhile, so these numbers may be wrong; delete {folder}")


def _hash_of_tree(mutated: list[str]) -> str:
    paths = sorted(path for folder in ("fedsim", "strategies", "tests") for path in Path(folder).rglob("*.py"))
    return hashlib.sha256(repr(mutated).encode() + b"".join(map(Path.read_bytes, paths))).hexdigest()[:12]


def _use_startup(folder: Path) -> None:
    """Make all further Pythons import our ``sitecustomize``, from a folder that fedsim takes for a library's."""
    shutil.copytree(Path(__file__).with_name("startup"), folder / "site-packages", dirs_exist_ok=True)
    os.environ["PYTHONPATH"] = str(folder / "site-packages")


def _record_reach(folder: Path, files: list[str], jobs: int) -> None:
    if (folder / "complete").exists():
        return
    print("Running the tests once, to record which statements each one reaches", flush=True)
    folder.mkdir(exist_ok=True)
    (folder / "files.json").write_text(json.dumps(files))
    first = reach.first_probes(files)
    code = {str(Path(file).resolve()): reach.with_probes(file, first[file]) for file in files}
    (folder / "code").write_bytes(marshal.dumps(code))
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        reach.__name__,
        "--budget=test",
        *(f"--changed={file}" for file in files),
    ]
    environment = os.environ | {"REPLACED_CODE": str(folder)}
    done = subprocess.run([*command, f"-n{jobs}", "--dist=worksteal"], env=environment, check=False)
    if done.returncode not in (0, 1):  # a test that has failed is left out
        sys.exit(done.returncode)
    (folder / "complete").touch()


def _try_mutants(folder: Path, sample: Path, jobs: int, limit: float) -> None:
    commands = [[sys.executable, "-c", TRY_ALL, *map(str, (folder, sample, job, jobs, limit))] for job in range(jobs)]
    processes = [subprocess.Popen(command) for command in commands]
    if any([process.wait() for process in processes]):  # noqa: C419  # waits for all
        sys.exit(1)


def _report(folder: Path, mutants: list[dict[str, Any]]) -> None:
    counts: collections.Counter[tuple[str, str]] = collections.Counter()
    for mutant in mutants:
        path = folder / "results" / f"{mutant['name']}.json"
        if not path.exists():
            continue
        result = json.loads(path.read_text())
        counts.update([(mutant["area"], result["verdict"]), ("all", result["verdict"])])
        if result["verdict"] != "caught":
            _print_mutant(mutant, result)
    print(f"\n{'':12}", *(f"{verdict:>10}" for verdict in VERDICTS))
    for area in (*dict.fromkeys(mutant["area"] for mutant in mutants), "all"):
        print(f"{area:12}", *(f"{counts[area, verdict]:10}" for verdict in VERDICTS))
    print("A mutant is undecided if its tests hang, or need more than LIMIT seconds.")
    if tried := sum(counts["all", verdict] for verdict in VERDICTS):
        print(f"`make test` catches at least {counts['all', 'caught'] / tried:.0%} of {tried} mutants")


def _print_mutant(mutant: dict[str, Any], result: dict[str, Any]) -> None:
    if "test" in result:
        print(f"\n{mutant['name']}: undecided, {result['test']} hangs")
    else:
        print(f"\n{mutant['name']}: {result['verdict']} after {result['passed']} tests")
    old, new = Path(mutant["file"]).read_text().splitlines(), mutant["text"].splitlines()
    print(*difflib.unified_diff(old, new, mutant["file"], mutant["file"], n=2, lineterm=""), sep="\n")


if __name__ == "__main__":
    main()
