"""Stops a sweep or study whose script has assigned values in a module, because each run imports that module anew."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Collection, Iterable
from functools import partial
from importlib import import_module
from multiprocessing import Pipe
from multiprocessing.connection import Connection

from fedsim.core.errors import ConfigError
from fedsim.core.process.processes import start_process, without_main_script
from fedsim.runs.parts import named_code
from fedsim.runs.provenance.code.given_code import given_definitions
from fedsim.runs.provenance.code.imported_files import files_of_module
from fedsim.runs.provenance.code.module_values import ModuleValues, script_values, values_in
from fedsim.runs.provenance.code.second_import import differences
from fedsim.runs.provenance.ingredients import Ingredients
from fedsim.runs.provenance.program import module_of, named


def check_assignments(present: Iterable[Ingredients]) -> None:
    """Compare the modules that some runs use with a new import of them.

    Raises:
        ConfigError: if a value differs, unless it differs between any two imports.
    """
    if not (of_script := script_values()):
        return
    used = _modules_of({dotted for each in present for _, dotted in named_code(each.config)})
    own = {module: values for module, values in of_script.items() if values and module in used}
    if not own or not (changes := differences(fresh := _new_values(own), own)):
        return
    varying = {each.name for each in differences(fresh, _new_values(own))}
    if assigned := [each for each in changes if each.name not in varying]:
        raise ConfigError(
            f"{assigned[0].name}: differs from a new import of its module ({named(assigned)}), but each run imports "
            "the module anew; give the value to your class as a setting, or write it into the file and reload the "
            "module; if it affects no result, begin its name with _"
        )


def _modules_of(names: Collection[str]) -> set[str]:
    """Return the user's modules that the code with some dotted names imports. The script may have loaded others."""
    modules = {name.rpartition(".")[0] for name in names}
    modules.update(module for each in given_definitions(names).values() for module in each.modules)
    return {module_of(file) for module in modules for file in files_of_module(module)}


def _new_values(modules: Collection[str]) -> ModuleValues:
    """Return the values of some modules in a process like that of a run; nothing if the import fails there."""
    ours, theirs = Pipe(duplex=False)
    with ours:
        with theirs, without_main_script():
            process = start_process(partial(_send_values, list(modules)), [theirs])
        try:
            return dict(ours.recv())
        except EOFError:  # the runs will report the error
            return {}
        finally:
            process.kill()
            process.join()


def _send_values(modules: Collection[str], pipe: Connection) -> None:
    output = io.StringIO()  # the user has seen what an import prints
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output), contextlib.suppress(Exception):
        loaded = {name: import_module(name) for name in modules}
        pipe.send({name: values_in(module) for name, module in loaded.items()})
