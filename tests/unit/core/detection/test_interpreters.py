"""Native code that holds the GIL counts as blocked only while it shows no sign of work."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keepstep.core.detection.interpreters import BlockedInterpreters, InterpreterSample

FIRST = InterpreterSample(
    time_s=0.0, heartbeat_ns=1, state="R", page_faults=0, io_bytes=0, children_cpu_s=0.0
)


@pytest.mark.parametrize(
    ("change", "blocked_s"),
    [
        ({}, 6.0),
        ({"children_cpu_s": 1.0}, 3.0),
        ({"page_faults": 100}, None),
        ({"io_bytes": 1 << 20}, None),
        ({"heartbeat_ns": 2}, None),
        ({"state": "D"}, None),
        ({"state": "t"}, None),
    ],
)
def test_sign_of_work_stops_the_clock(change, blocked_s):
    interpreters = BlockedInterpreters()
    interpreters.step({7: FIRST})
    interpreters.step({7: replace(FIRST, time_s=3.0)})
    assert interpreters.step({7: replace(FIRST, **{"time_s": 6.0, **change})}).get(7) == blocked_s
