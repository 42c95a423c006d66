"""Describe this rank's state to the controller, once, after two updates have created the optimizer state.

In a dry run (`keepstep replicas --ranks N script.py`) the rank then waits to be killed, so that no script
code runs after the second step.
"""

from __future__ import annotations

import os
import threading
from typing import TYPE_CHECKING

from keepstep.core.events import FingerprintTaken, StateDescribed
from keepstep.model_aware.recovery.promotion import send_replay_log
from keepstep.model_aware.state.manifest import Manifest
from keepstep.model_aware.state.recorder import Recorder
from keepstep.wire.shared_memory import Phase
from keepstep.worker.session import timeouts

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

FINGERPRINT_STEP = 2
DRY_RUN_WAIT_S = 600.0


def is_due(step: int, recovering: bool) -> bool:
    """Return whether to report now: at FINGERPRINT_STEP, or on a later replacement once training has resumed.

    `step` counts from the checkpoint that the job started from, if any.
    """
    return step == FINGERPRINT_STEP or (step > FINGERPRINT_STEP and not recovering)


def describe_state(session: Session, recorder: Recorder) -> None:
    """Send the manifest and the complete replay log.

    Digests are only sent at FINGERPRINT_STEP, since a later replacement has no other rank's digests to
    compare with.
    """
    assert session.rank is not None
    send_replay_log(session, whole=True)
    protected, step = session.protected, session.machine.step_count
    split = session.machine.shard != protected.identity()
    replica_set = session.machine.shard if split else ""
    manifest = Manifest(protected, recorder.recorded_buffers, recorder.written_bytes, replica_set)
    state_bytes = sum(tensor.nbytes for tensor in protected.tensors().values())
    started_now = step == session.checkpoints.start_step + FINGERPRINT_STEP
    timeouts.measure(session, state_bytes, started_now=started_now)
    if started_now:
        parts = manifest.digests()
        session.link.send(
            FingerprintTaken(
                worker=session.worker,
                rank=session.rank,
                step=step,
                shard=session.machine.shard,
                digest=manifest.trained_digest(),
                parts=parts,
            )
        )
    session.link.send(
        StateDescribed(
            worker=session.worker,
            rank=session.rank,
            step=step,
            shard=session.machine.shard,
            place=protected.describe(),
            parts=manifest.parts(),
        )
    )
    end_dry_run(session)


def end_dry_run(session: Session) -> None:
    """In a dry run, wait to be killed."""
    if os.environ.get("KEEPSTEP_DRY_RUN") == "1":
        session.segment.enter(Phase.WAITING)
        threading.Event().wait(DRY_RUN_WAIT_S)
        session.terminate("the dry run is over", status=0)
