"""A worker's timeouts: the user's setting, or a default scaled by what the job's ranks have measured."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING

from keepstep import clock
from keepstep.core.events import ScriptTimeoutsChanged
from keepstep.core.timeouts import GLOO_TIMEOUT_S, MAX_TIMEOUT_S, NCCL_TIMEOUT_S, RULES, Workload
from keepstep.system.process_start import process_age_ns

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

_IB_TIMEOUT_UNIT_S = 4.096e-6
_MAX_IB_TIMEOUT = 31
_NCCL_REPORT_S = 3.0  # until NCCL has failed over to another port, or its error has been noticed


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


def script_timeouts(session: Session) -> ScriptTimeoutsChanged:
    """Return how long this rank would wait for another without Keepstep."""
    uses_nccl = session.device_type == "cuda"
    given_s = session.longest_group_timeout_s or (NCCL_TIMEOUT_S if uses_nccl else GLOO_TIMEOUT_S)
    return ScriptTimeoutsChanged(
        worker=session.worker,
        timeout_s=min(given_s, MAX_TIMEOUT_S),
        nccl_retries_s=nccl_retries_s(os.environ) if uses_nccl else 0.0,
    )


def nccl_retries_s(environment: Mapping[str, str]) -> float:
    """Return how long InfiniBand or RoCE may retransmit a packet before NCCL reacts."""

    def setting(name: str, default: int) -> int:
        text = environment.get(name, "").strip()
        return int(text) if text.isdecimal() and len(text) < 10 else default

    exponent = setting("NCCL_IB_TIMEOUT", 20)
    if not 0 < exponent <= _MAX_IB_TIMEOUT:  # such a value means no limit
        return MAX_TIMEOUT_S
    attempts = 1 + setting("NCCL_IB_RETRY_CNT", 7)
    return min(_IB_TIMEOUT_UNIT_S * 2.0**exponent * attempts + _NCCL_REPORT_S, MAX_TIMEOUT_S)


def measure_nccl_setup(session: Session, setup_s: float) -> None:
    """Record the time that a communicator took to connect."""
    session.segment.workload = session.segment.workload.merged(Workload(nccl_setup_s=setup_s))


def measure(session: Session, state_bytes: int, *, started_now: bool) -> None:
    """Record the state size, and the start-up time if this worker has just finished the job's first steps."""
    known = dataclasses.replace(session.segment.workload, state_bytes=state_bytes)
    if started_now and not known.startup_s:
        setup_s = clock.running_s() - session.setup_began_s
        known = dataclasses.replace(known, startup_s=_process_age_s(), setup_s=setup_s)
    session.segment.workload = known


def _process_age_s() -> float:
    try:
        return max(0.0, process_age_ns() / 1e9)
    except OSError:
        return 0.0
