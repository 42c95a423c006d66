"""A broadcast path takes the parts that the user has spelled out, and no others."""

import pytest

from keepstep.transparent.changes.broadcast_paths import BroadcastPaths


@pytest.mark.parametrize(
    ("saved", "own", "expected"),
    [
        ("/job/old", "/job/runs/new", "/job/runs/new"),
        ("/job/old/12-00-01", "/job/new/13-00-07", "/job/new/12-00-01"),
        ("/job/version_0/checkpoints", "/job/version_1/checkpoints", "/job/version_0/checkpoints"),
    ],
)
def test_parts_that_may_differ_between_ranks_stay_as_saved(saved, own, expected):
    assert BroadcastPaths(lambda: ["--out=runs/new"], []).resolve(own, lambda: saved) == expected
