"""Choose the checkpoint that a fresh generation loads, and count the steps that are lost with it.

The controller names one checkpoint for all ranks. If any of them finds it damaged, all start again from the next
older one. A job never starts from step 0 while the directory holds checkpoints, unless a resize in transparent mode
has abandoned them, or the script continues from its own. Checkpoints with NaN weights are tried last.
"""

from __future__ import annotations

from keepstep.core.actions import FindCheckpoints
from keepstep.core.causes import EndCause
from keepstep.core.checkpoints.types import StoredCheckpoint
from keepstep.core.events import CheckpointRestored, CheckpointsFound, ModeChosen
from keepstep.core.job.checkpointing.changes import collect_changes, report_changes
from keepstep.core.job.checkpointing.directory import REPEAT_S, directory_node, settings
from keepstep.core.job.checkpointing.interval import interval_s
from keepstep.core.job.checkpointing.own_checkpoints import (
    choice_for,
    end_as_asked,
    expected_step,
    steps_kept,
)
from keepstep.core.job.checkpointing.saving import is_committing
from keepstep.core.job.launch.sizes import not_bit_identical
from keepstep.core.job.modes import set_mode
from keepstep.core.launch import MODEL_AWARE, TRANSPARENT
from keepstep.core.state.checkpoints import ResumeChoice, Search
from keepstep.core.state.incident import CHECKPOINT, RESIZE
from keepstep.core.state.job_state import JobState
from keepstep.core.text import counted
from keepstep.core.types import Generation
from keepstep.exit_codes import EXIT_TEMPFAIL, EXIT_USAGE

ANOTHER_DIRECTORY = "To train from step 0, choose another --checkpoint-dir"


def candidates_are_known(state: JobState, now_s: float) -> bool:
    """Return whether workers may start. Until then, have an agent list the directory."""
    checkpoints = state.checkpoints
    if state.config.checkpoints is None or checkpoints.found is not None:
        return True
    if is_committing(state) or not (node := directory_node(state)):
        checkpoints.search = None
        return False
    spec = settings(state)
    if checkpoints.search is None:
        checkpoints.search = Search(serial=checkpoints.new_serial(now_s), until_s=now_s + spec.timeout_s)
    search = checkpoints.search
    if now_s >= search.until_s:
        reason = f"{node} did not list {spec.directory} within --checkpoint-timeout ({spec.timeout_s:g} s)"
        state.end(EXIT_TEMPFAIL, reason, now_s, cause=EndCause.STORAGE_FAILED)
    elif node != search.node or now_s >= search.repeat_s:
        search.node, search.repeat_s = node, now_s + REPEAT_S
        state.actions.append(FindCheckpoints(node=node, serial=search.serial, abandon=checkpoints.abandons))
    return False


def search_deadlines(state: JobState) -> list[float | None]:
    search = state.checkpoints.search
    return [] if search is None or state.phase.is_exiting else [search.until_s, search.repeat_s]


def checkpoints_found(state: JobState, event: CheckpointsFound, now_s: float) -> None:
    checkpoints = state.checkpoints
    if checkpoints.search is None or event.serial != checkpoints.search.serial or state.lifecycle.stopping:
        return
    checkpoints.search, checkpoints.abandons = None, False
    if event.error:
        reason = f"cannot use --checkpoint-dir {settings(state).directory} on {event.node}: {event.error}"
        state.end(1 if checkpoints.started else EXIT_USAGE, reason, now_s, by="usage")
        return
    checkpoints.found = sorted(event.checkpoints, key=lambda checkpoint: checkpoint.has_nan)
    checkpoints.previous = event.progress
    usable = [
        found for found in event.checkpoints if not found.problem and found.name not in checkpoints.rejected
    ]
    if usable and usable[0].has_nan and not all(found.has_nan for found in usable):
        state.note_checkpoint("skipped", name=usable[0].name, step=usable[0].step, has_nan=True)
        state.log(
            f"skipping checkpoint {usable[0].name}: it has NaN weights. To resume from it nevertheless, stop the "
            "job and move the other checkpoints out of the directory",
            "warning",
        )
    if (previous := event.progress) is not None:
        checkpoints.trained_s = max(checkpoints.trained_s, previous.trained_s)
        checkpoints.losses = max(checkpoints.losses, previous.losses)
    choose(state, now_s)


def choose(state: JobState, now_s: float) -> None:
    """Drop unusable candidates until the first one can be tried, and end the job if there is none."""
    checkpoints, directory = state.checkpoints, settings(state).directory
    assert checkpoints.found is not None
    while checkpoints.found:
        first = checkpoints.found[0]
        if first.problem:
            reject(state, first.name, first.problem)
        elif first.name not in checkpoints.rejected:
            break
        del checkpoints.found[0]
    if (chosen := checkpoint_to_load(state)) is None:
        if checkpoints.early_exit is not None:
            end_as_asked(state, checkpoints.early_exit, now_s)
        elif checkpoints.rejected:
            reason = f"no checkpoint in {directory} can be loaded. {ANOTHER_DIRECTORY}"
            state.end(EXIT_USAGE, reason, now_s, by="usage", cause=EndCause.CHECKPOINTS_UNLOADABLE)
        elif not checkpoints.started:
            state.log(f"{directory} has no checkpoint yet: starting at step 0")
    elif state.config.min_nodes and state.config.transparent and _needs_its_own_size(state, chosen):
        _abandon(state, chosen)
    elif why := _why_incompatible(state, chosen):
        reason = f"cannot resume from {directory}/{chosen.name}: {why}. {ANOTHER_DIRECTORY}"
        state.end(EXIT_USAGE, reason, now_s, by="usage")
    elif (choice := choice_for(state, chosen)) is not None and choice.own_path is not None:
        checkpoints.found = []
    else:
        state.log(f"loading step {chosen.step} from {directory}/{chosen.name}")
        if chosen.has_nan:
            state.log(
                f"{chosen.name} has NaN weights, like every usable checkpoint. {ANOTHER_DIRECTORY}", "warning"
            )
        if chosen.mode == TRANSPARENT and not state.members.launch.mode:
            set_mode(state, TRANSPARENT, now_s)  # its ranks must know the checkpoint before the script starts


def _needs_its_own_size(state: JobState, checkpoint: StoredCheckpoint) -> bool:
    return checkpoint.mode == TRANSPARENT and checkpoint.world_size != state.config.world_size


def _abandon(state: JobState, newest: StoredCheckpoint) -> None:
    """Have the snapshots marked before any worker starts, so that a return to their size cannot resume them."""
    checkpoints = state.checkpoints
    checkpoints.found, checkpoints.abandons, checkpoints.rejected = None, True, {}
    state.note_checkpoint("abandoned", name=newest.name, step=newest.step)
    state.log(
        f"{settings(state).directory}/{newest.name} holds snapshots of {counted(newest.world_size, 'rank')}, "
        f"and the job now has {state.config.world_size}: the script must load its own checkpoint. "
        "That directory is kept for `keepstep checkpoint export`, but is never resumed",
        "warning",
    )


def _why_incompatible(state: JobState, checkpoint: StoredCheckpoint) -> str | None:
    config = state.config
    if _needs_its_own_size(state, checkpoint):
        path = f"{settings(state).directory}/{checkpoint.name}"
        return (
            f"it was saved by {counted(checkpoint.world_size, 'rank')}, and this job has {config.world_size}. "
            "To start a new run from its weights, load them in the script with "
            f"torch.distributed.checkpoint.load(state_dict, checkpoint_id={path!r})"
        )
    if checkpoint.mode == TRANSPARENT and not config.transparent:
        why = config.not_transparent_because or "the script calls keepstep.init()"
        return (
            f"it was saved in transparent mode, but {why}. Its tensors load with torch.distributed.checkpoint"
        )
    return None


def check_mode(state: JobState, event: ModeChosen, now_s: float) -> None:
    """End the job if its script cannot load a checkpoint that was saved in model-aware mode."""
    chosen = checkpoint_to_load(state)
    if chosen is not None and chosen.mode == MODEL_AWARE and event.mode == TRANSPARENT:
        reason = (
            f"cannot resume from {settings(state).directory}/{chosen.name}: it was saved in model-aware mode, "
            "but the script does not call keepstep.init(). Its tensors load with torch.distributed.checkpoint. "
            f"{ANOTHER_DIRECTORY}"
        )
        state.end(EXIT_USAGE, reason, now_s, by="usage")


def reject(state: JobState, name: str, reason: str) -> None:
    """Record that a checkpoint is damaged."""
    if name not in state.checkpoints.rejected:
        state.checkpoints.rejected[name] = reason
        state.note_checkpoint("rejected", name=name, reason=reason)
        state.log(f"skipping checkpoint {name}: {reason}", "error")


def checkpoint_to_load(state: JobState) -> StoredCheckpoint | None:
    """Return the checkpoint for the next fresh generation, or None to start at step 0."""
    return state.checkpoints.found[0] if state.checkpoints.found else None


def prepare_rollback(state: JobState, *, keeps_candidates: bool) -> None:
    """Remember how far the job had come. The directory is listed again, unless the job `keeps_candidates`."""
    checkpoints = state.checkpoints
    if checkpoints.loading is None:
        checkpoints.reached = state.committed_steps()
    if not keeps_candidates:
        checkpoints.found = None
    checkpoints.loading = set()
    checkpoints.recorded_s = None


def generation_started(state: JobState, generation: Generation, now_s: float) -> None:
    """Wait for the members of a fresh generation to load its checkpoint."""
    if state.config.checkpoints is not None:
        state.checkpoints.loading = set(generation.ranks)
        state.checkpoints.applied, state.checkpoints.ignored = [], []
        state.checkpoints.own_checks = {}
        for number in generation.ranks:
            state.members.workers[number].step = generation.start_step
        if not generation.checkpoint:
            _all_started(state, generation, now_s)


def checkpoint_restored(state: JobState, event: CheckpointRestored, now_s: float) -> None:
    loading = state.checkpoints.loading
    if loading and event.worker in loading and state.is_member(event.worker):
        loading.remove(event.worker)
        collect_changes(state, event)
        if not loading:
            assert state.newest is not None
            report_changes(state, state.newest)
            _all_started(state, state.newest, now_s)
            if state.transparent:  # each rank has stored the snapshot that a replacement needs
                state.end_setup()
                state.spare_pool.schedule_refill(now_s)


def _all_started(state: JobState, generation: Generation, now_s: float) -> None:
    """Record the resume or the rollback, with its lost steps."""
    checkpoints, previous, step = state.checkpoints, state.checkpoints.previous, generation.start_step
    if checkpoints.started and previous is not None and previous.state != "running":
        previous = None  # an earlier run's, which this one could not overwrite
    reached = max(checkpoints.reached, step, 0 if previous is None else previous.step)
    resize = {} if state.incident is None else state.incident.evidence.get(RESIZE, {})
    reached = max(reached, resize.get("step", 0))  # the job may have tried several sizes since
    facts = {"name": generation.checkpoint, "step": step, "reached": reached}
    if checkpoints.loaded_size:
        old_size, size = checkpoints.loaded_size, len(generation.ranks)
        facts |= {"saved_world_size": old_size, "world_size": size, "bit_exact": False}
        state.log(f"at step {step}, {not_bit_identical(old_size, size)}", "warning")
    lost = reached - step
    choice = checkpoints.choice
    checkpoints.choice = None
    checkpoints.early_exit = None
    if not checkpoints.started:
        checkpoints.expected_step = expected_step(state, generation)
    if choice is not None and choice.own_path is not None and not generation.checkpoint:
        lost = _record_own_resume(state, choice, reached)
    elif (resize or state.script_restarts.is_checking) and state.transparent and not generation.checkpoint:
        lost = 0  # the script's own checkpoint decides; see `sizes.record_resize`
    elif checkpoints.started and reached:
        event = "reloaded" if resize and not lost else "rolled_back"
        state.note_checkpoint(event, **facts, steps_lost=lost, incident=state.incident_count)
        if event == "rolled_back":
            state.log(
                f"rolled back from step {reached} to step {step}: {counted(lost, 'step')} lost", "warning"
            )
        if state.incident is not None:
            state.incident.reached_step = max(state.incident.reached_step, reached)
            state.incident.steps_lost = state.incident.reached_step - step
            state.incident.evidence[CHECKPOINT] = {"name": generation.checkpoint, "step": step}
            state.persist("incident_phase", state.incident.body())
    elif reached:
        ended = "unknown" if previous is None else previous.state
        lost = 0 if ended == "finished" else lost
        state.note_checkpoint("resumed", **facts, steps_lost=lost, previous_run=ended)
        text = _describe_resume(step, reached, ended)
        if lost and not step and state.transparent and state.config.min_nodes:
            text += ", except those in the script's own checkpoint"
        state.log(text, "warning" if reached > step else "info")
    checkpoints.losses += lost > 0
    checkpoints.loading, checkpoints.started, checkpoints.reached = None, True, 0
    checkpoints.found, checkpoints.recorded_step = None, -1
    checkpoints.next_s = now_s + interval_s(settings(state), checkpoints)


def _record_own_resume(state: JobState, choice: ResumeChoice, reached: int) -> int:
    """Record a start from the script's own checkpoint, and return an upper bound of the lost steps."""
    checkpoints = state.checkpoints
    lost = max(0, reached - steps_kept(state, choice))
    facts = {"name": "", "step": 0, "reached": reached, "own_path": choice.own_path}
    if checkpoints.started:
        state.note_checkpoint("rolled_back", **facts, steps_lost=lost, incident=state.incident_count)
        if state.incident is not None:
            state.incident.steps_lost = lost
            state.persist("incident_phase", state.incident.body())
    else:
        ended = "unknown" if checkpoints.previous is None else checkpoints.previous.state
        lost = 0 if ended == "finished" else lost
        state.note_checkpoint("resumed", **facts, steps_lost=lost, previous_run=ended)
    return lost


def _describe_resume(step: int, reached: int, ended: str) -> str:
    steps = counted(reached - step, "step")
    if ended == "finished":
        return (
            f"this job already finished at step {reached}: resuming at step {step}, which repeats {steps} and "
            f"the code after training. {ANOTHER_DIRECTORY}"
        )
    if ended == "running" and reached == step:
        # The record is seconds old after a power cut, but may be of any age after the storage has failed.
        return (
            f"resumed at step {step}: the previous run recorded no end, and any steps after this one are lost"
        )
    if ended == "running":  # the progress is stored every few seconds
        return f"resumed at step {step}: the previous run was cut off after step {reached}, at least {steps} lost"
    if ended == "ended" and reached > step:
        return f"resumed at step {step}: the previous run ended at step {reached}, {steps} lost"
    return f"resumed at step {step}" + (": no step was lost" if ended == "ended" else "")
