"""The settings that the readers of files recommend can be typed as they are printed."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import fedsim
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run

PACKAGE = Path(fedsim.__file__).parent
READERS = {
    "partition=file": "data/partitions/file data/partitions/index_files",
    "strategy=dfedavg topology=file": "devices/edges devices/graphs devices/graph_files",
    "compute=trace": "devices/traces devices/trace_files devices/written_traces runs/preparation/devices",
    "data=leaf": "data/files/leaf",
    "data=image_folder": "data/files/image_folder data/files/image_files data/files/image_paths",
    "data=npz": "data/files/npz data/preprocessing/labels",
}
SETTING = re.compile(r"(?<=[ (])[a-z][\w.]*=\w+")


def texts(node):
    """Yield the texts of some code, without docstrings, and with an example for each formatted value."""
    if isinstance(node, ast.JoinedStr):
        parts = (each.value if isinstance(each, ast.Constant) else "2" for each in node.values)
        yield "".join(parts).replace("2.match", "compute.match")
    elif isinstance(node, ast.Constant):
        yield str(node.value)
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from texts(child)


@pytest.mark.parametrize("choice", READERS)
def test_the_parser_takes_each_setting_in_a_message(tmp_path, choice):
    trees = [ast.parse((PACKAGE / f"{name}.py").read_text()) for name in READERS[choice].split()]
    settings = {each for tree in trees for text in texts(tree) for each in SETTING.findall(text)}
    assert settings
    for setting in sorted(settings):
        compose_run([*choice.split(), setting], tmp_path)


@pytest.mark.parametrize(("lazy", "white"), [(False, 255), (True, 1)])
def test_the_printed_settings_leave_images_unscaled(tmp_path, lazy, white):
    for at in range(20):
        (tmp_path / str(at % 2)).mkdir(exist_ok=True)
        Image.fromarray(255 * np.eye(4, dtype=np.uint8)).save(tmp_path / f"{at % 2}/{at}.png")

    def problem(*more):
        words = f"data=image_folder data.path={tmp_path} data.lazy={lazy} model=logistic partition=iid clients=10"
        assembly = Assembly(*compose_run([*words.split(), *more], tmp_path))
        assembly.prepare()
        return assembly.problem

    (line,) = (each for each in problem().data_summary if "inputs:" in each)
    x = problem(*SETTING.findall(line)).train_x
    assert (x.read(x.some_rows())[0] if lazy else x).unique().tolist() == [0, white]
