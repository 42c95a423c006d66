"""Start a script again, once, if the snapshot that it has resumed makes it leave.

A snapshot holds the script's start time, so its own time limit may be over right after the resume. The ranks then run
the setup in the sandbox once more. If it loads a checkpoint that this job has saved and goes on to train,
`own_checkpoints` chooses that checkpoint. Otherwise the job ends as the script has asked.
"""

from __future__ import annotations

from dataclasses import asdict

from keepstep.core.job.startup import discard_ranks
from keepstep.core.state.checkpoints import EarlyExit
from keepstep.core.state.job_state import JobState


def end_or_check_again(state: JobState, exit_code: int, reason: str, now_s: float, *, by: str = "") -> None:
    """Handle a script that has ended by itself."""
    checkpoints = state.checkpoints
    step = max(state.finish.final_step, state.committed_steps())
    is_early = state.start_step > 0 and step < checkpoints.expected_step
    is_deliberate = exit_code == 0 or (by == "exit" and exit_code != 1)
    is_disturbed = state.lifecycle.restarting or state.incident or checkpoints.last or state.moves.pending
    if not is_early or not is_deliberate or is_disturbed:
        state.end(exit_code, reason, now_s, by=by)
        return
    early_exit = EarlyExit(exit_code=exit_code, reason=reason, by=by, step=step)
    state.record_end(exit_code, by, now_s)
    state.note_checkpoint("left_early", **asdict(early_exit))
    state.log(
        f"the script has left at step {step}, perhaps on the time limit of the saved run: "
        "checking whether it continues from a checkpoint of its own"
    )
    discard_ranks(state, "the script has left right after the resume")
    postpone_exit(state, early_exit)


def postpone_exit(state: JobState, early_exit: EarlyExit) -> None:
    """Return to the state before the resume. A restarted controller calls this too."""
    checkpoints = state.checkpoints
    checkpoints.early_exit = early_exit
    checkpoints.expected_step = 0
    checkpoints.started = False
    checkpoints.loading = set()
    state.lifecycle.restart()
    state.progress.restart_from(0)
    state.lifecycle.cancel_finishing()
    state.lifecycle.cancel_ending()
    state.finish.cancel()
