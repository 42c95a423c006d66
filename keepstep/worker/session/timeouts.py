"""A worker's timeouts: the user's setting, or a default scaled by what the job's ranks have measured."""

from __future__ import annotations

import dataclasses
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING

from keepstep.core.timeouts import RULES, Workload

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

_START_TIME_FIELD = 19  # of /proc/PID/stat, counted after the command name


def timeout_s(session: Session, name: str) -> float:
    """Return the current value of a timeout in `RULES`."""
    return session.link.welcome.timeouts.get(name) or RULES[name].timeout_s(session.segment.workload)


def connect_timeout_s(session: Session, world_size: int) -> float:
    """Return the time that a gloo group may take to connect, once its members have arrived."""
    return session.link.welcome.timeouts.get("connect") or RULES["connect"].timeout_s(Workload(), world_size)


def nccl_setup_timeout_s(session: Session, is_fresh: bool, group_timeout_s: float) -> float:
    """Return the time that a communicator's setup may take. In a fresh generation, none has been measured."""
    unmeasured_s = group_timeout_s if is_fresh else 0.0
    return session.fixed_nccl_setup_s or max(timeout_s(session, "communicator"), unmeasured_s)


def measure_nccl_setup(session: Session, setup_s: float) -> None:
    """Record the time that a communicator took to connect."""
    session.segment.workload = session.segment.workload.merged(Workload(nccl_setup_s=setup_s))


def measure(session: Session, state_bytes: int, *, started_now: bool) -> None:
    """Record the state size, and the start-up time if this worker has just finished the job's first steps."""
    known = session.segment.workload
    startup_s = known.startup_s or (_process_age_s() if started_now else 0.0)
    session.segment.workload = dataclasses.replace(known, state_bytes=state_bytes, startup_s=startup_s)


def _process_age_s() -> float:
    try:
        ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[_START_TIME_FIELD])
    except OSError:
        return 0.0
    return max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK"))
