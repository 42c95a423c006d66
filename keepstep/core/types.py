"""Value types of the recovery protocol: generations, attempts, lineages, votes and recovery plans.

Any package may use them, and the codec serializes them directly.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from keepstep.core.message import message

# In a step's report. It is no identifier, so that it cannot be an argument of `run.report()` by accident.
BACKWARD_LOSS_KEY = "backward()"

TAIL_LENGTH = 16
_HASH_DIGITS = 24  # of a digest's 32 hex digits; the rest encode the step


@message("Attempt", kw_only=False)
class Attempt:
    """The gradients of `step` (0-based index), completed under `generation`."""

    generation: int
    step: int


@message("Lineage", kw_only=False)
class Lineage:
    """The sequence of attempts applied to a state, as a digest plus the most recent generation numbers.

    States with equal digests contain the same updates. The digest is a hash chained over the changes of
    generation, followed by the step count, so further steps in one generation need no hashing. `tail` (newest
    last, at most TAIL_LENGTH entries) orders lineages that are at the same step.
    """

    digest: str = ""
    step: int = 0
    tail: tuple[int, ...] = ()

    def extend(self, attempt: Attempt) -> Lineage:
        """Return the lineage after applying `attempt`. Raises ValueError if it is not for the next step."""
        if attempt.step != self.step:
            raise ValueError(f"attempt {attempt} does not follow a lineage at step {self.step}")
        generation, step, tail = attempt.generation, self.step + 1, self.tail
        if tail and tail[-1] == generation:
            turns = self.digest[:_HASH_DIGITS]
        else:
            text = f"{self.digest}/{generation}".encode()
            turns = hashlib.blake2b(text, digest_size=_HASH_DIGITS // 2).hexdigest()
        if len(tail) < TAIL_LENGTH or tail[0] != generation:  # else it would not change
            tail = (*tail, generation)[-TAIL_LENGTH:]
        return Lineage(f"{turns}{step:08x}", step, tail)

    def newness(self) -> tuple[int, ...]:
        """Return a sort key for lineages at one step. A later generation in the newest attempt sorts higher."""
        return tuple(reversed(self.tail))


# Those since the script first started, since the snapshot, since the previous run was stopped, or since this one
# resumed. With "resume", the script has already left once, and no rank restores the snapshot.
OwnSavesSince = Literal["start", "snapshot", "stop", "resume"]


@message("Generation")
class Generation:
    """A numbered assignment of ranks to workers.

    Attributes:
        ranks: The worker of each rank.
        donors: Worker -> rank whose state it holds. A donor votes and serves state but does not train.
        planned: It belongs to a migration, and is entered through the commit barrier instead of an interrupt.
        fresh: All ranks start from the top of the script (the first start, or a restart).
        store: The node whose agent hosts this generation's rendezvous store.
        checkpoint: The checkpoint that the members of a fresh generation load; empty to start at step 0.
        start_step: The committed steps with which the last fresh generation began.
        own_saves_since: With a snapshot, which of the script's own checkpoints may replace it. None: no checkpoint.
    """

    number: int
    ranks: tuple[int, ...]
    donors: Mapping[int, int] = field(default_factory=dict)
    planned: bool = False
    fresh: bool = False
    store: str = ""
    checkpoint: str = ""
    start_step: int = 0
    own_saves_since: OwnSavesSince | None = None

    @property
    def members(self) -> tuple[int, ...]:
        return (*self.ranks, *self.donors) if self.donors else self.ranks

    def rank_of(self, worker: int) -> int | None:
        """Return the rank that `worker` runs or, as a donor, holds. Return None if it is not a member."""
        if worker in self.ranks:
            return self.ranks.index(worker)
        return self.donors.get(worker)


@message("Vote")
class Vote:
    """The state that one member holds when it enters a generation.

    Attributes:
        shard: The shard that the member's rank needs. Replicas have the same shard.
        held_shard: The shard that it actually holds.
        step: Its committed steps, or None if it has no state.
        attempt: Its complete gradients, if it has not applied them yet.
        mirrored: The lineages that its rank's mirror can reach. Empty if it has not looked the mirror up.
        stale: Another worker may have trained its rank beyond its state, as during a migration.
    """

    worker: int
    rank: int
    shard: str
    held_shard: str | None
    step: int | None
    lineage: Lineage | None
    attempt: Attempt | None = None
    mirrored: tuple[Lineage, ...] = ()
    stale: bool = False


class Course(enum.StrEnum):
    """One member's part in a recovery plan."""

    KEEP = "keep"  # retry the step from its own state record
    ROLL = "roll"  # apply its own complete gradients, then continue
    RECEIVE = "receive"  # take state from members of its replica set
    REBUILD = "rebuild"  # no live replica holds its shard: replay its rank's mirror
    ROLLBACK = "rollback"  # no consistent live copy: wait for the controller to restart all ranks


@message("Verdict")
class RecoveryPlan:
    """The outcome of a vote, identical on every member: training resumes from `target` committed steps.

    `target` is None if and only if every course is ROLLBACK.
    """

    target: int | None
    lineage: Lineage | None
    courses: Mapping[int, Course]
    reason: str

    @property
    def keeps_all(self) -> bool:
        """Whether every member keeps its own state, as when no rank was lost."""
        return set(self.courses.values()) == {Course.KEEP}


@message("StatePart")
class StatePart:
    """One part of a rank's state: "parameters", "optimizer state", "buffers", "values" or "per rank".

    `identity` is equal on ranks that must hold the same bytes. `dtypes` gives the bytes per dtype, and
    `largest` the bytes of the largest few tensors by name.
    """

    part: str
    identity: str
    tensors: int
    bytes: int
    dtypes: Mapping[str, int] = field(default_factory=dict)
    largest: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Exclusion:
    """A machine that jobs avoid. The fields are stored and shown by name.

    Attributes:
        node: The scheduler's name of the machine.
        job: The job that has excluded it.
        since_s, until_s: The Unix times of its start and of its expiry.
        manual: Whether a user has drained it.
        seen_down: Whether the scheduler has had it out of service since.
        repaired: Whether the scheduler has returned it to service since, so that it is used if no other is free.
    """

    node: str
    reason: str
    job: str
    since_s: int
    until_s: int
    manual: bool = False
    seen_down: bool = False
    repaired: bool = False


@message("ScriptSaves")
class ScriptSaves:
    """The checkpoints that a script has saved by itself: those in `folder` that are newer than the Unix time `since_ns`."""

    folder: str
    since_ns: int
