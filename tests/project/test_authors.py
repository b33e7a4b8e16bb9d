"""fedsim's methods give the models that their authors' programs gave."""

import sys

import pytest
from support import ROOT

sys.path.insert(0, str(ROOT))  # experiments/ is not installed

from experiments.authors.comparison import EQUAL, comparisons


@pytest.mark.parametrize("row", comparisons(), ids=lambda row: f"{row.key}-{row.setting}")
def test_a_method_gives_the_authors_weights_unless_the_table_says_why_not(row):
    distance = row.distance(*row.recorded())
    assert distance > EQUAL if row.difference else distance <= EQUAL
