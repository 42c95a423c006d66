"""Track the inputs of the script's setup that a replacement would not get. They leave the job unverified.

The findings are not restored from the ledger, because agents resend them to a new controller.
"""

from __future__ import annotations

from keepstep.core.events import InputsCompared
from keepstep.core.job.protection.verification import MAX_DETAIL_CHARS
from keepstep.core.state.job_state import JobState

MAX_ANNOUNCED = 16  # at a time. Each of thousands of ranks may name a shard of its own.


def inputs_compared(state: JobState, event: InputsCompared, now_s: float) -> None:
    """Record a worker's findings. A difference that many workers find is logged and persisted once."""
    found = state.verification
    worker = state.members.workers.get(event.worker)
    if worker is None or not worker.active or not state.transparent:
        return
    if event.has_newer_checkpoint and not found.has_newer_checkpoint:
        # Only a drill shows whether the script accepts the newer checkpoint under the old one's name.
        found.has_newer_checkpoint = True
        found.next_drill_s = now_s
    if not event.differences:
        if found.changed_inputs.pop(event.worker, None) and not found.changed_inputs:
            found.announced_inputs.clear()
            state.log("the script's inputs are again as the ranks have read them")
        return
    differences = [text[:MAX_DETAIL_CHARS] for text in event.differences]
    found.changed_inputs[event.worker] = f"on {worker.node}, {'; '.join(differences)}"[:MAX_DETAIL_CHARS]
    for text in differences:
        if text not in found.announced_inputs and len(found.announced_inputs) < MAX_ANNOUNCED:
            found.announced_inputs.add(text)
            detail = f"on {worker.node}, {text}"
            state.persist(
                "note", {"about": "verification", "check": "inputs", "outcome": "failed", "detail": detail}
            )
            state.log(
                f"{detail}. Training continues, but a recovery may fail or give other results until that is undone",
                "warning",
            )


def forget_lost_observers(state: JobState) -> None:
    """Drop the findings of workers that have left. This runs after every event, and the status shows only the first."""
    findings = state.verification.changed_inputs
    while findings:
        worker = state.members.workers.get(number := next(iter(findings)))
        if worker is not None and worker.active:
            return
        del findings[number]
