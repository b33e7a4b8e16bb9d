"""Device models that cannot be simulated, or not as the user expects."""

import pytest

from fedsim import ConfigError, System
from fedsim.core.messages.repeats import shown_texts
from fedsim.core.randomness import Randomness
from fedsim.devices.availability import Bernoulli, Cyclic, Diurnal, Markov
from fedsim.devices.compute import ConstantCompute


@pytest.mark.parametrize("name", ["compute", "network", "availability", "faults"])
@pytest.mark.parametrize("value", ["lognormal", 0.5, ConstantCompute])
def test_a_model_must_be_an_object(name, value):
    with pytest.raises(ConfigError, match=f"^{name}=.*: must be an object such as fedsim.devices"):
        System(**{name: value})


@pytest.mark.parametrize(
    "make", [lambda s: Bernoulli(slot=s), lambda s: Cyclic(s, s), lambda s: Markov(s, s), lambda s: Markov(slot=s)]
)
def test_availability_that_changes_far_faster_than_clients_train(make, caplog):
    def prepare(seconds, step=0.1):
        shown_texts().clear()
        System(ConstantCompute(step), availability=make(seconds)).prepare(4, Randomness(0))

    prepare(1e-3)
    prepare(1e-9, step=1e-7)
    assert caplog.messages == []
    prepare(1e-6)
    assert "set it to 0.001 or more" in caplog.text
    with pytest.raises(ConfigError, match=r"^availability\.\w+=1e-09: "):
        prepare(1e-9)


def test_a_day_within_one_slot_gets_a_warning(caplog):
    shown_texts().clear()
    Diurnal(period=240, slot=10)
    assert caplog.messages == []
    Diurnal(period=240)
    assert "set availability.slot=10" in caplog.text
