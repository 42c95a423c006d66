"""A replacement copies from the holders that resemble the lost rank, and knows when that is only a guess."""

import pytest

from keepstep.core.replicas.comparison import ReplicaEntry, ReplicaKind, SourceChoice, choose_sources, compare


def choose(checksums, slices, lost):
    tables = {
        member: {"expert": ReplicaEntry(value, 64, ReplicaKind.TRAINED)}
        for member, value in checksums.items()
    }
    samples = {member: {"expert": value} for member, value in slices.items()}
    return choose_sources(tables, compare(tables), samples, {} if lost is None else {"expert": lost})


PAIRS = {0: 10, 2: 10, 3: 20}
UNVERIFIED = ("expert",)


@pytest.mark.parametrize(
    ("checksums", "slices", "lost", "expected"),
    [
        pytest.param(PAIRS, PAIRS, 20, SourceChoice((3,), ()), id="partner"),
        pytest.param(PAIRS | {5: 20}, PAIRS | {5: 20}, 20, SourceChoice((3, 5), ()), id="two partners"),
        pytest.param(PAIRS, PAIRS, 30, SourceChoice((0, 2), UNVERIFIED), id="no partner"),
        pytest.param(PAIRS, PAIRS, None, SourceChoice((0, 2), UNVERIFIED), id="no record"),
        pytest.param(PAIRS, dict.fromkeys(PAIRS, 1), 1, SourceChoice((0, 2), UNVERIFIED), id="equal slices"),
        pytest.param({0: 10, 2: 20}, {0: 1, 2: 2}, 2, SourceChoice((2,), UNVERIFIED), id="may be private"),
        pytest.param(dict.fromkeys(PAIRS, 0), PAIRS, 20, SourceChoice((3,), ()), id="not in the tables"),
    ],
)
def test_sources_are_those_that_match_the_lost_rank(checksums, slices, lost, expected):
    assert choose(checksums, slices, lost) == expected
