"""Value types about checkpoints, shared by the controller, agents and workers."""

from __future__ import annotations

from keepstep.core.message import message

CHANGES_FLAG = "--resume-with-changes"
MAX_CHANGES = 40  # listed by the launcher and in the ledger, of the applied and of the ignored ones


def may_read_own_name(script: bytes) -> bool:
    """Return whether a copy of this text under another name may be another job, as by choosing its settings."""
    return b"__file__" in script or b"argv[0]" in script


@message("CheckpointSpec")
class CheckpointSpec:
    """A job's checkpoint settings.

    Attributes:
        directory: An absolute path that the nodes of all ranks share. The controller never opens it.
        run: A random tag of this launch, which keeps its checkpoints' names apart from those of earlier ones.
        every_s: The interval between saves. If it and `every_steps` are 0, the interval is chosen automatically.
        every_steps: Save at multiples of this step count instead.
        timeout_s: The time limit of one save.
        apply_changes: Whether changed code and settings take effect in a resume. See `applies_changes_to`.
        signals: The names of the stop signals, which the ranks defer.
    """

    directory: str
    run: str = "0"
    every_s: float = 1800.0
    every_steps: int = 0
    keep: int = 3
    timeout_s: float = 600.0
    apply_changes: bool = False
    signals: tuple[str, ...] = ("SIGTERM",)

    def applies_changes_to(self, name: str) -> bool:
        """Whether new settings replace those in a checkpoint. A rollback to one of this launch changes nothing."""
        return self.apply_changes and not self.is_from_this_launch(name)

    def is_from_this_launch(self, name: str) -> bool:
        """Whether this launch has saved the checkpoint `name`."""
        return f"-{self.run}-g" in name

    def name(self, step: int, generation: int, *, emergency_save: bool = False) -> str:
        """Return the name of a checkpoint's directory. Every rank derives the same one."""
        return f"step-{step:09d}-{self.run}-g{generation}{'r' if emergency_save else ''}"


@message("StoredCheckpoint")
class StoredCheckpoint:
    """A committed checkpoint. `problem` says why its manifest cannot be used, and the numbers are then 0."""

    name: str
    step: int
    world_size: int
    mode: str
    problem: str = ""
    has_nan: bool = False  # in a trained weight


@message("TrainingProgress")
class TrainingProgress:
    """How far the job has come. It is stored beside the checkpoints, because the next run may have no ledger.

    Attributes:
        step: The committed steps.
        state: "running" (also after a power cut), "ended" or "finished".
        trained_s: The training time of all runs in this directory.
        losses: How often they lost all state without a last save.
        checkpoint: The last checkpoint that the run saved or loaded. `step` continues its numbering.
        ended_by: "stop" after a stop signal, or "exit" if the script chose an exit code that is not that of an error.
    """

    job: str = ""
    step: int = 0
    state: str = "running"
    trained_s: float = 0.0
    losses: int = 0
    checkpoint: str | None = None
    ended_by: str | None = None
