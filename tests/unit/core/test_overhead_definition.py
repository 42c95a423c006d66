"""Overhead is relative to the step without it."""

import pytest

from keepstep.core.overhead import format_overhead, overhead_of


@pytest.mark.parametrize(
    ("added_s", "total_s", "text"),
    [
        (3.2, 4.2, "320%"),
        (0.05, 1.05, "5.0%"),
        (0.0, 0.0, "0.0%"),
        (1.0, 1.0, "over 10,000%"),
        (2.0, 1.0, "over 10,000%"),
    ],
)
def test_overhead_is_relative_to_the_step_without_it(added_s, total_s, text):
    assert format_overhead(overhead_of(added_s=added_s, total_s=total_s)) == text
