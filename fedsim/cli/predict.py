"""``fedsim predict``: applies the model of a run to a file or a folder, and writes the predictions as a table."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.core.disk.outputs import check_outputs, output
from fedsim.core.errors import ConfigError, FedsimError, one_line
from fedsim.runs import load

if TYPE_CHECKING:
    import pandas as pd


def main(
    directory: str, inputs: str, out: str | None = None, overwrite: bool = False, best: bool = False,
    client: str | None = None, module: str | None = None, data: str | None = None, trust: bool = False,
    device: str | None = None, id_column: str | None = None, architecture: int | None = None,
    overrides: Sequence[str] = (),
) -> int:  # fmt: skip
    """Print the predictions as CSV, or write them to the file ``out``, and return the exit status.

    ``overwrite`` allows to replace a file of the user, and ``overrides`` may set ``data.charset``. Other arguments are
    those of :meth:`fedsim.Run.predict`.
    """
    charset = _charset_in(overrides)
    target = None if out is None else Path(out)
    if target is not None:
        if target.suffix.lower() not in (".csv", ".parquet"):
            raise ConfigError(f"--out={target}: must end in .csv or .parquet")
        if os.path.realpath(target) == os.path.realpath(inputs):
            raise ConfigError(f"--out={target}: is the file of the inputs; choose another one")
        check_outputs(target.parent, [target.name], overwrite)
    if not os.path.isfile(Path(directory, "config.yaml")):
        raise ConfigError(f"{directory}: is no run directory; of a sweep, give the folder of one run")
    try:
        run = load(directory)
    except FedsimError as error:
        raise ConfigError(str(error)) from None
    table = run.predict(
        Path(inputs),
        best=best,
        client=client,
        module=module,
        data=data,
        trust=trust,
        device=device,
        id_column=id_column,
        architecture=architecture,
        charset=charset,
    )
    if target is None:
        sys.stdout.write(_as_csv(table))
        return 0
    with output(target.parent, target.name) as draft:
        if target.suffix.lower() == ".csv":
            draft.write_bytes(_as_csv(table).encode())
        else:
            table.to_parquet(draft, index=False)
    print(one_line(f"{target}: {len(table):,} predictions"))
    return 0


def _charset_in(overrides: Sequence[str]) -> str | None:
    charset = None
    for word in overrides:
        key, _, value = word.partition("=")
        if key != "data.charset":
            raise ConfigError(f"{word}: predict takes one file or folder, and no setting but data.charset")
        charset = None if value == "null" else value
    return charset


def _as_csv(table: pd.DataFrame) -> str:
    texts = {name: table[name].map(_as_text) for name in table.columns if table[name].dtype.kind == "O"}
    return table.assign(**texts).rename(columns=_as_text).to_csv(index=False, lineterminator="\n")


def _as_text(value: Any) -> Any:
    """Return a name in a form that neither controls a terminal nor is a formula for a spreadsheet."""
    if not isinstance(value, str):
        return value
    text = "".join(each if each.isprintable() or each == "\xa0" else ascii(each)[1:-1] for each in value)
    is_formula = re.match(r"\s*[=+\-@]", text) and not re.fullmatch(r"[+-]?[\d.]*", text)
    return f"'{text}" if is_formula else text
