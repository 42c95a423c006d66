"""How a worker joins a job, in either mode: its session, NCCL settings, its rank, and a fresh generation."""

from __future__ import annotations

import functools
import math
import os
from typing import Literal

import torch._dynamo  # the first optimizer takes half a second to import it, which a spare does in advance

from keepstep.core.actions import CheckSpare
from keepstep.core.events import ModeChosen
from keepstep.core.faults import read_check_faults
from keepstep.core.types import Generation
from keepstep.core.worker.events import Connect
from keepstep.errors import ProtectionError
from keepstep.wire.messages import DumpStacks
from keepstep.worker.groups import nccl
from keepstep.worker.groups.backend_names import DEFAULT_GROUP_TIMEOUT_S
from keepstep.worker.groups.cuda_group import SETUP_TIMEOUT
from keepstep.worker.groups.forwarding import ForwardingGroup
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process import devices
from keepstep.worker.process.cuda_graphs import watch_captures
from keepstep.worker.process.loader_processes import configure_multiprocessing
from keepstep.worker.session.lent_communicators import lend_communicator
from keepstep.worker.session.progress import LoopProgress
from keepstep.worker.session.rank_environment import enter_init
from keepstep.worker.session.recovery.recovery_steps import open_fabric, rendezvous
from keepstep.worker.session.session import Session
from keepstep.worker.session.shutdown import ExitHooks
from keepstep.worker.session.startup.group_setup import group_setup
from keepstep.worker.session.startup.spare_check import SpareCheck
from keepstep.worker.session.timer_holds import watch_holds
from keepstep.worker.session.watchers.stall_watch import StallWatch
from keepstep.worker.tensors import rnn_dropout
from keepstep.worker.tensors.device_budget import watch_peak_resets


def start_session(
    session: Session, progress: LoopProgress, mode: Literal["model-aware", "transparent"]
) -> SpareCheck:
    """Install the exit hooks, start receiving messages and report the mode. Returns the spare check, not yet run."""
    spare_check = SpareCheck(session, read_check_faults(os.environ.get("KEEPSTEP_FAULTS", "")))
    exit_hooks = ExitHooks(session, progress)
    session.on_device_error = exit_hooks.device_failed
    session.subscribe(DumpStacks, lambda _: exit_hooks.dump_stacks())
    session.subscribe(CheckSpare, lambda _: spare_check.recheck())
    watch_captures()
    watch_peak_resets()
    rnn_dropout.watch()
    session.start()
    StallWatch(session).start()
    watch_holds(session, progress, waits_out_failures=mode == "transparent")
    session.link.send(ModeChosen(worker=session.worker, mode=mode))
    enter_init(session)
    configure_multiprocessing(os.path.dirname(session.identity.socket_path), session.identity.segment_path)
    torch._dynamo.trace_rules.add("keepstep")  # compiled code calls Keepstep, which Dynamo must not trace
    return spare_check


def configure_nccl(session: Session) -> None:
    """Export the NCCL settings that recovery requires, and let groups give out communicators."""
    ForwardingGroup.lend_communicator = functools.partial(lend_communicator, session)
    inherited = os.environ.get(SETUP_TIMEOUT)
    session.fixed_nccl_setup_s = (
        float(inherited) if inherited else session.link.welcome.timeouts.get("communicator")
    )
    # The earlier backend reads the variable once per process, so one value must serve all groups and generations.
    setup_s = math.ceil(session.fixed_nccl_setup_s or DEFAULT_GROUP_TIMEOUT_S)
    for notice in devices.apply_nccl_settings({**nccl.ENVIRONMENT, SETUP_TIMEOUT: str(setup_s)}):
        session.log(notice)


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
        with group_setup(
            session, is_ours=lambda error: not isinstance(error, ProtectionError | TimeoutError)
        ):
            open_fabric(session, generation)
        rendezvous(session, generation)
    except (ProtectionError, TimeoutError) as error:
        session.groups.abort(f"setup: {error}")
        session.await_restart()
    groups = session.groups
    groups.set_state(place=ScriptPlace.SETUP, warming_up=False, aborted=groups.aborted)
    if groups.aborted:
        session.await_restart()
