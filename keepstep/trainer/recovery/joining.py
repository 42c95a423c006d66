"""A worker's first steps in a job, in either mode: NCCL settings, its rank, and a generation that starts afresh."""

from __future__ import annotations

import math
from typing import Any

import torch.distributed as dist

from keepstep.core.types import Generation
from keepstep.core.worker.events import Connect
from keepstep.errors import ProtectionError
from keepstep.trainer.cuda import nccl
from keepstep.trainer.distributed.registry import Place
from keepstep.trainer.recovery.recovery import connect_group, open_fabric, rendezvous
from keepstep.trainer.runtime import devices
from keepstep.trainer.runtime.session import Session
from keepstep.trainer.runtime.timeouts import timeout_s


def configure_nccl(session: Session) -> None:
    """Export the NCCL settings that recovery requires."""
    setup_s = math.ceil(timeout_s(session, "communicator"))
    for notice in devices.apply_nccl_settings({**nccl.ENVIRONMENT, nccl.SETUP_TIMEOUT: str(setup_s)}):
        session.log(notice)


def connect_new_group(session: Session, group: Any) -> None:
    """Connect a group that the script has just created."""
    assert session.store is not None
    try:
        # Connecting has a short timeout, and a rank may arrive late: after preparing data, for example.
        arrivals = f"arrived/{group.short_key}/"
        session.store.set(f"{arrivals}{group.getRank()}", "1")
        session.store.gather(arrivals, group.size(), dist.constants.default_pg_timeout.total_seconds())
        connect_group(session, group)
    except (RuntimeError, ProtectionError, TimeoutError) as error:
        session.groups.poison(f"setup, group of ranks {group.ranks}: {error}")
        if session.groups.place is not Place.SETUP:
            raise
        session.await_restart()


def rank_in(session: Session, generation: Generation) -> int:
    """Return this worker's rank in `generation`."""
    rank = generation.rank_of(session.worker)
    if rank is None:
        raise ProtectionError(f"generation {generation.number} does not include worker {session.worker}")
    return rank


def start_fresh(session: Session, generation: Generation) -> None:
    """Join a generation that starts from scratch.

    Groups connect as the script creates them, because building a model runs collectives.
    """
    session.join()
    action = session.next_action()
    if not isinstance(action, Connect):
        raise ProtectionError(f"expected Connect as the first action of a fresh generation, got {action}")
    try:
        open_fabric(session, generation)
        rendezvous(session, generation)
    except (ProtectionError, TimeoutError) as error:
        session.groups.poison(f"setup: {error}")
        session.await_restart()
    groups = session.groups
    groups.set_state(place=Place.SETUP, solo=False, poisoned=groups.poisoned)
    if groups.poisoned:
        session.await_restart()
