"""Values of settings are converted to the annotations of a user's constructor, or rejected in one line."""

from collections.abc import Sequence
from typing import Any, List, Literal  # noqa: UP035

import pytest

from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.configuration.constructors import build, convert
from fedsim.core.errors import ConfigError
from fedsim.devices.network import ConstantNetwork


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (list[tuple[int, int]] | None, [[4, 3]], [[4, 3]]),
        (list[Any], [4, "M"], [4, "M"]),
        (list[int | str], ["4", "M"], [4, "M"]),
        (list[int | None], [4.0, None], [4, None]),
        (list[dict[str, int]], [{"width": 4}], [{"width": 4}]),
        (list[list[int]], [["4"]], [[4]]),
        (list[Literal["a"]], ["a"], ["a"]),
        (List, [1], [1]),  # noqa: UP006
        (Sequence[int], [1], [1]),
        (tuple[int, ...], 3, 3),
    ],
)
def test_a_value_that_fits_is_converted(hint, value, expected):
    assert repr(convert("model.sizes", value, hint)) == repr(expected)


@pytest.mark.parametrize(
    ("hint", "value", "allowed"),
    [
        (list[list[int]] | None, 4, "a list of lists or null"),
        (list[list[int]], [["x"]], "a list of lists"),
        (list[tuple[int, int]], 4, "a list"),
        (list[int], [True], "a list of whole numbers"),
        (List, "x", "a list"),  # noqa: UP006
    ],
)
def test_other_values_are_rejected(hint, value, allowed):
    with pytest.raises(ConfigError) as error:
        convert("model.sizes", value, hint)
    assert str(error.value) == f"model.sizes={value}: must be {allowed}"


class Sized:
    def __init__(self, sizes: tuple[int, ...] = (8,)) -> None:
        self.sizes = sizes


def test_a_setting_whose_default_is_a_tuple_can_be_given(tmp_path):
    (tmp_path / "conf/model").mkdir(parents=True)
    (tmp_path / "conf/model/sized.yaml").write_text(f"# Sized\n_target_: {__name__}.Sized\n")
    for words, sizes in (([], (8,)), (["model.sizes=[4,4]"], (4, 4))):
        assert build(compose_run(["model=sized", *words], tmp_path)[0]["model"], "model").sizes == sizes
    with pytest.raises(ConfigError, match=r"^model\.size=4: unknown key"):
        compose_run(["model=sized", "model.size=4"], tmp_path)


class PlainNetwork(ConstantNetwork):
    def __init__(self, down, up, latency):
        super().__init__(down, up, latency)


@pytest.mark.parametrize("choice", ["constant", "extended"])
def test_a_class_with_fewer_settings_can_replace_that_of_a_choice(choice, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "conf/network").mkdir(parents=True)
    (tmp_path / "conf/network/extended.yaml").write_text("defaults: [constant]\n")
    words = [f"network={choice}", "network.up=3", f"network._target_={__name__}.PlainNetwork"]
    assert Assembly(*compose_run(words, tmp_path)).system.network.up_mbps == 3
    with pytest.raises(ConfigError, match=r"network\.server_in=5: unknown key"):
        Assembly(*compose_run([*words, "network.server_in=5"], tmp_path))
