"""Which values of a metric are better. The code is in ``core``, so that reports need not import torch."""

from fedsim.core.directions import DIRECTIONS as DIRECTIONS
from fedsim.core.directions import FALLING as FALLING
from fedsim.core.directions import RISING as RISING
from fedsim.core.directions import assume_direction as assume_direction
from fedsim.core.directions import check_better as check_better
from fedsim.core.directions import direction as direction
from fedsim.core.directions import direction_of_target as direction_of_target
from fedsim.core.directions import has_known_word as has_known_word
from fedsim.core.directions import how_to_state as how_to_state
from fedsim.core.directions import is_error as is_error
from fedsim.core.directions import is_rising as is_rising
from fedsim.core.directions import is_unclear as is_unclear
