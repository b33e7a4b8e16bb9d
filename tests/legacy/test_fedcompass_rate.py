"""FedCompass computes with ``alpha``. Its attribute ``server_lr`` stays, apart from it."""

import pytest

from fedsim.core.arguments import settings_of
from fedsim.legacy.table import FedsimDeprecationWarning
from fedsim.strategies.fedcompass import FedCompass


def test_a_subclass_can_derive_alpha_from_the_first_rate():
    class Doubled(FedCompass):
        def __init__(self, server_lr):
            super().__init__(server_lr=2 * server_lr)

    strategy = Doubled(0.25)
    assert "server_lr" not in settings_of(strategy).get("_in_effect_", {})  # as an assigned one would be
    strategy.alpha = strategy.server_lr / 5
    assert (strategy.alpha, strategy.server_lr) == (0.1, 0.5)


def test_a_subclass_keeps_its_own_rate():
    class Own(FedCompass):
        server_lr = 0.25

    strategy = Own(server_lr=2)
    assert (strategy.alpha, strategy.server_lr) == (2, 0.25)


def test_the_warning_about_an_old_argument_names_its_caller():
    with pytest.warns(FedsimDeprecationWarning, match="min_steps") as caught:
        assert FedCompass(least_steps=3).server_lr == 0.9
    assert [each.filename for each in caught] == [__file__]
