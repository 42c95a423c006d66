"""The states of a session in which the script's timers stand still."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from keepstep.wire.memory.shared_memory import Phase, RankWait, WaitsFor
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process.timers.table import TimerHold
from keepstep.worker.session.timer_holds import current_hold

HEALTHY = {
    "phase": Phase.STEP,
    "place": ScriptPlace.STEP,
    "waits_for": WaitsFor.NOTHING,
    "saved_step": 3,
    "prepare": None,
    "announced": None,
    "joined": True,
    "is_transparent": True,
    **dict.fromkeys(("pending", "aborted", "observing", "released", "resuming", "fresh"), False),
}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, TimerHold.NONE),
        ({"pending": True, "phase": Phase.GATE, "waits_for": WaitsFor.PEERS}, TimerHold.NONE),
        ({"phase": Phase.WAITING}, TimerHold.ALL),
        ({"phase": Phase.PARKED, "joined": False}, TimerHold.ALL),
        ({"joined": False}, TimerHold.NONE),
        ({"joined": False, "prepare": "migration"}, TimerHold.ALL),
        ({"joined": False, "prepare": "migration", "announced": "recovery"}, TimerHold.NONE),
        ({"aborted": True}, TimerHold.ALL),
        ({"aborted": True, "is_transparent": False}, TimerHold.NONE),
        ({"aborted": True, "observing": True}, TimerHold.NONE),
        ({"aborted": True, "released": True}, TimerHold.NONE),
        ({"resuming": True}, TimerHold.LIMITS),
        ({"resuming": True, "pending": True}, TimerHold.ALL),
        ({"resuming": True, "waits_for": WaitsFor.COLLECTIVE}, TimerHold.ALL),
        ({"resuming": True, "waits_for": WaitsFor.KERNEL}, TimerHold.LIMITS),
        ({"resuming": True, "fresh": True, "pending": True}, TimerHold.NONE),
        ({"saved_step": 7}, TimerHold.NONE),
        ({"saved_step": 7, "phase": Phase.GATE}, TimerHold.ALL),
        ({"place": ScriptPlace.CLOSING}, TimerHold.NONE),
        ({"place": ScriptPlace.CLOSING, "phase": Phase.GATE}, TimerHold.ALL),
    ],
)
def test_only_keepsteps_own_waits_are_holds(changes, expected):
    state = SimpleNamespace(**HEALTHY | changes)
    state.any_pending = lambda: state.pending
    session = SimpleNamespace(
        **vars(state),
        groups=state,
        segment=SimpleNamespace(phase=state.phase, step=7, wait=RankWait(state.waits_for)),
        machine=SimpleNamespace(generation=state),
        checkpoints=SimpleNamespace(last_saved_step=state.saved_step),
    )
    progress = SimpleNamespace(resumption_due=state.resuming)
    assert current_hold(session, progress, waits_out_failures=state.is_transparent) is expected
