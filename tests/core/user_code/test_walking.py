"""The order of a walk decides hashes and records, and it must end in cycles."""

import pytest

from fedsim.core.user_code.walking import Walk, each_once


def numbers_in(root, **options):
    walk, found = Walk([root], **options), []
    for value in walk:
        if isinstance(value, list):
            walk.enter(value, value)
        else:
            found.append(value)
    return found


@pytest.mark.parametrize(("nearest_first", "expected"), [(False, [1, 2, 3, 4, 5]), (True, [3, 5, 2, 4, 1])])
def test_the_two_orders(nearest_first, expected):
    assert numbers_in([[[1], 2], 3, [4], 5], nearest_first=nearest_first) == expected


def test_an_object_is_entered_once_and_a_skipped_one_never():
    shared, skipped = [1], [2]
    root = [shared, skipped, shared, [1]]
    root.append(root)
    assert numbers_in(root, skipped=[skipped]) == [1, 1]


def test_parts_that_are_made_when_read_are_all_visited():
    found = [each[0] for each in each_once([[0]], lambda each: [[each[0] + 1]] if each[0] < 5000 else [])]
    assert found == list(range(5001))
