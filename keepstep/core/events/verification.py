"""Events about replicas, self-checks and the protection of each mode."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from keepstep.core.causes import RecoveryFault
from keepstep.core.message import ExitReason, ResentEvent, WorkerEvent, message
from keepstep.core.repeated_step import StepComparison
from keepstep.core.timeouts import Workload
from keepstep.core.types import ScriptSaves, StatePart

# ---- replicas and self-checks ---------------------------------------------------------------------


@message("StateDescribed")
class StateDescribed(ResentEvent):
    """The composition of a rank's state. Each worker sends it once, after two updates.

    Ranks with the same `shard` can restore each other. `place` describes the shard for display.
    """

    worker: int
    rank: int
    step: int
    shard: str
    place: str
    parts: tuple[StatePart, ...] = ()
    uses_gpu: bool = False
    workload: Workload = field(default_factory=Workload)


@message("FingerprintTaken")
class FingerprintTaken(ResentEvent):
    """A digest of a rank's replicated state after `step` commits, on which its replicas must agree.

    `parts` holds one digest per `StatePart`.
    """

    worker: int
    rank: int
    step: int
    shard: str
    digest: str
    parts: Mapping[str, str] = field(default_factory=dict)


@message("SelfCheckFailed")
class SelfCheckFailed(ResentEvent):
    """A worker found that its rank could not be recovered exactly. `check` names the check, such as "record"."""

    worker: int
    check: str
    reason: str
    step: int = 0


@message("SelfCheckPassed")
class SelfCheckPassed(ResentEvent):
    """A worker's previously failed check passes again."""

    worker: int
    check: str


@message("ReplicaChecked")
class ReplicaChecked(WorkerEvent):
    """Checksums of part of a rank's state after `step` updates, encoded by `replicas.comparison.encode`."""

    worker: int
    step: int
    lineage: str
    table: bytes


@message("NanFound")
class NanFound(ResentEvent):
    """A rank's trained weights hold NaN after `step` steps. The worker's last check without any was at `clean_step`."""

    worker: int
    step: int
    clean_step: int | None = None


@message("SourcesDiverged")
class SourcesDiverged(WorkerEvent):
    """A replacement found that its sources differ in `names`.

    `outvoted` lists the workers that differ from the majority. It is empty if there is no majority.
    """

    worker: int
    step: int
    names: tuple[str, ...]
    sources: tuple[int, ...]
    outvoted: tuple[int, ...]


@message("RecoveryInexact")
class RecoveryInexact(ResentEvent):
    """A worker cannot establish that the recovery into `generation` was bit-exact."""

    worker: int
    generation: int
    reason: str


@message("RecoveryAssumed")
class RecoveryAssumed(ResentEvent):
    """A replacement has restored a snapshot that assumed the variables in `constant` to be unchanged.

    `unverified` says why the recovery is therefore not known to be exact, or is empty.
    `changed_inputs` describes the files that its warm-up has read afresh, or has taken from a newer checkpoint.
    """

    worker: int
    generation: int
    constant: tuple[str, ...] = ()
    unverified: str = ""
    changed_inputs: tuple[str, ...] = ()


@message("KeepPerRank")
class KeepPerRank:
    """Tell a worker that `names` differ between ranks by design and must be backed up per rank."""

    worker: int
    names: tuple[str, ...]


ReplicaEvent = ReplicaChecked | NanFound | SourcesDiverged | RecoveryInexact | RecoveryAssumed

# ---- modes ----------------------------------------------------------------------------------------


@message("ModeChosen")
class ModeChosen(ResentEvent):
    """A worker's script called `keepstep.init()` or `init_process_group`. Sent before any other report."""

    worker: int
    mode: Literal["model-aware", "transparent"]


@message("CensusTaken")
class CensusTaken(ResentEvent):
    """A census ended on a rank of a transparent job. If not `ok`, `detail` says what its snapshots miss.

    `drill_address` is where the rank serves drills, or empty if it does not. `traits` describe the rank's role, setup
    and state layout, the coarsest first. Ranks with equal traits are of one kind, and one drill stands for them all.
    """

    worker: int
    ok: bool
    detail: str = ""
    step: int = 0
    drill_address: str = ""
    traits: tuple[str, ...] = ()


@message("BackwardPassesCounted")
class BackwardPassesCounted(ResentEvent):
    """A rank's script has computed gradients many times, and has not reached its first commit point."""

    worker: int
    passes: int


@message("LimitsNoticed")
class LimitsNoticed(ResentEvent):
    """All the limits of protection that a worker has met so far, such as an integration that does not work."""

    worker: int
    notices: tuple[str, ...]


@message("ScriptSaveFound")
class ScriptSaveFound(ResentEvent):
    """The script has saved a checkpoint where the setup of rank 0 had looked."""

    worker: int
    saves: ScriptSaves


@message("RestartChecked")
class RestartChecked(ResentEvent):
    """A rank that was started with `StartWorker.must_load` has reached its first update, or has been stopped.

    Attributes:
        rejection: Why the script must not go on. The rank waits to be ended.
        path: From rank 0, a file of the newest checkpoint, which it has loaded.
        updates: The highest step counter of its optimizers, if that is known.
        is_commit_point: Whether that update is one. It is not in another thread, for example.
    """

    worker: int
    rejection: str | None = None
    path: str | None = None
    updates: int | None = None
    is_commit_point: bool = True


@message("InputsCompared")
class InputsCompared(ResentEvent):
    """A rank or an idle spare has compared the files on its node with those that the ranks have read.

    Attributes:
        differences: The inputs that a warm-up there would not get. It replaces the worker's earlier result.
        has_newer_checkpoint: The script's start checkpoint is gone or overwritten, so a warm-up loads another.
    """

    worker: int
    differences: tuple[str, ...] = ()
    has_newer_checkpoint: bool = False


#: How a drill can end:
#: - "passed": the rank was restored, and its steps were repeated bit for bit.
#: - "unrepeatable": it was restored exactly, but the steps gave other results.
#: - "floats_differ": the same, but kernels that are not deterministic could explain all that differs.
#: - "failed": it was restored, but its state differs.
#: - "unrestorable": no replacement could restore it.
#: - "crashed": the drill's process or script failed, which another attempt might not.
#: - "storage_failed": it could not read a file, for which a recovery would wait.
#: - "skipped": there is no result, for lack of time or memory for example.
#: - "uses_service": it was stopped before it contacted a service, as any other drill of the rank would be.
#: - "restored": it was restored, but repeating its steps would have cost too much.
#: - "warmed_up": its warm-up reached the snapshot, but copying its tensors would have cost too much.
#: - "cached": the drill has filled its node's caches, which was its only purpose.
DrillOutcome = Literal[
    "passed",
    "unrepeatable",
    "floats_differ",
    "failed",
    "unrestorable",
    "crashed",
    "storage_failed",
    "skipped",
    "uses_service",
    "restored",
    "warmed_up",
    "cached",
]


@message("DrillFinished")
class DrillFinished(ResentEvent):
    """A spare has repeated a step of `rank` (reply to `StartDrill`). Unless it passed, `detail` says why.

    `segment_kinds` are those of the long step segments that it has repeated.
    """

    worker: int
    drill: int
    rank: int
    outcome: DrillOutcome
    detail: str = ""
    step: int = 0
    segment_kinds: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class LongSegmentShare:
    """The share of a rank's time that one kind of recurring long step segment takes. The latest ended at `step`."""

    kind: int
    share: float
    step: int


@message("LongSegmentsTimed")
class LongSegmentsTimed(ResentEvent):
    """A rank's recurring long step segments, as `core.long_segments` defines them. It replaces the rank's last report.

    Attributes:
        elapsed_s: The time of which `shares` are parts.
        first_segment_s: The duration of the first segment, if it was long and may yet turn out to recur.
    """

    worker: int
    elapsed_s: float = 0.0
    shares: tuple[LongSegmentShare, ...] = ()
    first_segment_s: float = 0.0


@message("DrillStallCharged")
class DrillStallCharged(ResentEvent):
    """For how long all drills so far have kept a worker from training.

    While the worker serves a drill, `total_s` includes the longest stall that the drill may cause.
    """

    worker: int
    total_s: float


@message("RestoreFailed")
class RestoreFailed(ExitReason):
    """A worker cannot restore `rank`, or has found that the recovery is wrong, and exits.

    Attributes:
        retry: Another worker might succeed, as after an exception during the warm-up. `fault` then does not apply.
        has_trained: Other ranks may have used its results, so not even a migration's source can take the rank back.
    """

    worker: int
    rank: int
    reason: str
    retry: bool = False
    fault: RecoveryFault = RecoveryFault.SNAPSHOT
    has_trained: bool = False


@message("StepDiffered")
class StepDiffered(ResentEvent):
    """A worker has repeated `step` with other values than its first attempt, and waits for `AcceptStep`.

    `result` is a digest of its own values.
    """

    worker: int
    generation: int
    step: int
    comparison: StepComparison
    result: str
