"""Describe this rank's state to the controller, once, after two updates have created the optimizer state."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from keepstep.core.events import FingerprintTaken, StateDescribed
from keepstep.model_aware.recovery.promotion import send_replay_log
from keepstep.model_aware.state.manifest import StateSummary
from keepstep.model_aware.state.recorder import StateRecorder
from keepstep.worker.session import timeouts
from keepstep.worker.session.state_report import FINGERPRINT_STEP, end_dry_run

if TYPE_CHECKING:
    from keepstep.model_aware.session import ModelAwareSession


def describe_state(session: ModelAwareSession, recorder: StateRecorder) -> None:
    """Send the manifest and the complete replay log.

    Digests are only sent at FINGERPRINT_STEP, since a later replacement has no other rank's digests to
    compare with.
    """
    assert session.rank is not None
    send_replay_log(session, whole=True)
    protected, step = session.protected, session.machine.step_count
    split = session.machine.shard != protected.identity()
    replica_set = session.machine.shard if split else ""
    manifest = StateSummary(protected, recorder.recorded_buffers, recorder.written_bytes, replica_set)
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
            uses_gpu=torch.cuda.is_initialized(),
            workload=session.segment.workload,
        )
    )
    end_dry_run(session)
