"""Lists of names in messages and reports."""

import pytest

from fedsim.core.messages.name_lists import joined, shortened


@pytest.mark.parametrize(
    ("names", "as_list", "in_sentence"),
    [
        ([], "", ""),
        (["a"], "a", "a"),
        ([0, 1, 2], "0, 1, 2", "0, 1 and 2"),
        (list("abcd"), "a, b, c and 1 more", "a, b, c and 1 more"),
        (range(1203), "0, 1, 2 and 1,200 more", "0, 1, 2 and 1,200 more"),
    ],
)
def test_a_list_is_cut_short_only_beyond_its_limit(names, as_list, in_sentence):
    assert (shortened(names, 3), joined(names, 3)) == (as_list, in_sentence)


def test_without_a_limit_all_names_are_given():
    assert shortened(range(10), None, "; ") == "0; 1; 2; 3; 4; 5; 6; 7; 8; 9"
    assert joined(range(10)) == "0, 1, 2, 3, 4, 5, 6, 7, 8 and 9"
