"""A worker's timeouts: the user's setting, or a default scaled by what the job's ranks have measured."""

from __future__ import annotations

import dataclasses
import json
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING

from keepstep.core.timeouts import RULES, Workload

if TYPE_CHECKING:
    from keepstep.worker.groups.store import AgentStore
    from keepstep.worker.session.session import Session

_KEY = "workload"
_START_TIME_FIELD = 19  # of /proc/PID/stat, counted after the command name


def timeout_s(session: Session, name: str) -> float:
    """Return the current value of a timeout in `RULES`."""
    return session.link.welcome.timeouts.get(name) or RULES[name].timeout_s(session.segment.workload)


def measure(session: Session, state_bytes: int, *, started_now: bool) -> None:
    """Record the state size, and the start-up time if this worker has just finished the job's first steps."""
    known = session.segment.workload
    startup_s = known.startup_s or (_process_age_s() if started_now else 0.0)
    session.segment.workload = dataclasses.replace(known, state_bytes=state_bytes, startup_s=startup_s)


def gather_members(session: Session, store: AgentStore, count: int) -> tuple[bytes, ...]:
    """Wait for all members of a generation. A replacement inherits the survivors' measurements here.

    Raises:
        TimeoutError: If a member is still missing after the `members` timeout.
    """
    started_s = time.monotonic()
    try:
        members = store.gather("member/", count, timeout_s(session, "members"))
    except TimeoutError:
        _inherit(session, store)  # the survivors may have arrived after this worker
        left_s = started_s + timeout_s(session, "members") - time.monotonic()
        if left_s <= 0:
            raise
        members = store.gather("member/", count, left_s)
    _inherit(session, store)
    return members


def publish(session: Session, store: AgentStore) -> None:
    """Share this worker's measurements. Call before it announces itself as a member."""
    if (workload := session.segment.workload).state_bytes:
        store.set(_KEY, json.dumps(dataclasses.asdict(workload)))


def _inherit(session: Session, store: AgentStore) -> None:
    if not session.segment.workload.state_bytes and store.check([_KEY]):
        session.segment.workload = Workload(**json.loads(store.get(_KEY)))


def _process_age_s() -> float:
    try:
        ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[_START_TIME_FIELD])
    except OSError:
        return 0.0
    return max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK"))
