"""Generate a soak test's fault schedule from a seed. This module starts and kills nothing."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, replace

from keepstep.core.faults import Fault

BURST_STEPS = 12
LAST_STEPS = 6  # permitted only after the last injection, so that none comes after the last step
EARLIEST, LATEST = 3, 9  # range of steps in a burst at which the fault is injected
PLACES = ("random", "forward", "backward", "gate", "after_gate", "update", "block_end", "between", "aside")
# Xids for an application error, an NVLink error, a suspect GPU and a lost GPU. The last would exclude the
# node, which the policy must reject because the soak test has only one.
REBUILD_XID = 95
XIDS = (13, 74, 74, REBUILD_XID, REBUILD_XID, 79)
BEFORE_BARRIER = (
    "forward",
    "backward",
    "gate",
)  # no rank has passed the commit barrier, so the step is retried
RANKS = {"ddp": 3, "hsdp": 4}


@dataclass(frozen=True, slots=True, kw_only=True)
class Notice:
    """An Xid on a rank's GPU, or a request to migrate the rank if `xid` is 0.

    If `early`, it is sent during the pause before the burst, so that the target is ready when training
    resumes.
    """

    rank: int
    xid: int
    early: bool

    def __str__(self) -> str:
        return f"Xid {self.xid} on rank {self.rank}" if self.xid else f"migrate rank {self.rank}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Injection:
    """The faults of one burst: in-process faults, an external KILL or STOP to a rank or spare, or none."""

    step: int
    rank: int
    signal: str = ""  # from outside
    fraction: float = 0.0  # how far into the step
    at_spare: bool = False
    faults: tuple[Fault, ...] = ()
    awaits_spares: bool = True
    notice: Notice | None = None

    @property
    def description(self) -> str:
        if not self.faults and not self.signal:
            return "no fault"
        if self.faults:
            return " and ".join(f"{fault.kind} {fault}" for fault in self.faults)
        target = "a spare" if self.at_spare else f"rank {self.rank}"
        return f"SIG{self.signal} to {target} after step {self.step}"

    def __str__(self) -> str:
        return self.description if self.notice is None else f"{self.notice}; {self.description}"


@dataclass(frozen=True, slots=True, kw_only=True)
class JobPlan:
    """One job, with an injection for every burst but the first. The first injection is a fault-free
    migration.
    """

    name: str
    parallel: str
    symmetric: bool
    spares: int
    injections: tuple[Injection, ...]

    @property
    def ranks(self) -> int:
        return RANKS[self.parallel]

    @property
    def steps(self) -> int:
        return BURST_STEPS * (len(self.injections) + 1) + LAST_STEPS

    def __str__(self) -> str:
        readiness = "hot" if self.symmetric else "warm"
        return f"{self.name}: {self.parallel}, {self.ranks} ranks, {self.spares} {readiness} spares"


def plans(seed: int, injections_per_job: int) -> Iterator[JobPlan]:
    """Yield jobs forever, alternating DDP and HSDP. Each is independent of the earlier ones."""
    number = 0
    while True:
        yield draw(seed, number, injections_per_job)
        number += 1


def draw(seed: int, number: int, injections_per_job: int) -> JobPlan:
    """Return job `number` of a seed."""
    choice = random.Random(f"{seed}/{number}/{injections_per_job}")
    notices = random.Random(f"words {seed}/{number}/{injections_per_job}")
    parallel = ("ddp", "hsdp")[number % 2]
    spares = choice.choice((1, 1, 2))
    migration = Notice(
        rank=notices.randrange(RANKS[parallel]), xid=notices.choice((0, 74, 74, REBUILD_XID)), early=True
    )
    injections = [Injection(step=BURST_STEPS + EARLIEST, rank=migration.rank, notice=migration)]
    for burst in range(2, injections_per_job + 2):
        step = burst * BURST_STEPS + choice.randrange(EARLIEST, LATEST)
        injection = _draw_injection(choice, parallel, step)
        injections.append(replace(injection, notice=_draw_notice(notices, parallel, injection)))
    return JobPlan(
        name=f"job-{number}",
        parallel=parallel,
        symmetric=choice.random() < 0.7,
        spares=spares,
        injections=tuple(injections),
    )


def _draw_notice(choice: random.Random, parallel: str, injection: Injection) -> Notice | None:
    """Draw a notice, but never a rebuild of a rank whose last live replica the injection may kill."""
    rank, xid = choice.randrange(RANKS[parallel]), choice.choice((0, 0, *XIDS))
    notice = Notice(rank=rank, xid=xid, early=choice.random() < 0.5)
    last = len(injection.faults) > 1 or (parallel == "hsdp" and rank == (injection.rank + 2) % 4)
    if xid == REBUILD_XID and last:
        notice = replace(notice, xid=0)
    return notice if choice.random() < 0.6 else None


def _draw_injection(choice: random.Random, parallel: str, step: int) -> Injection:
    rank = choice.randrange(RANKS[parallel])
    awaits_spares = choice.random() < 0.75
    kind = choice.random()
    signal = "STOP" if choice.random() < 0.25 else "KILL"
    if kind < 0.08:
        return Injection(step=step, rank=rank, signal="KILL", at_spare=True)
    if kind < 0.45:
        fraction = choice.random()
        return Injection(step=step, rank=rank, signal=signal, fraction=fraction, awaits_spares=awaits_spares)
    if kind < 0.85:
        fault = Fault(rank=rank, step=step, at=choice.choice(PLACES), kind=signal.lower())
        return Injection(step=step, rank=rank, faults=(fault,), awaits_spares=awaits_spares)
    return Injection(
        step=step,
        rank=rank,
        faults=_draw_double_fault(choice, parallel, rank, step),
        awaits_spares=awaits_spares,
    )


def _draw_double_fault(choice: random.Random, parallel: str, rank: int, step: int) -> tuple[Fault, Fault]:
    """Draw two faults for one step that leave a replica of each rank alive, so no committed step may be lost."""
    first = Fault(rank=rank, step=step, at=choice.choice(BEFORE_BARRIER))
    others = [other for other in range(RANKS[parallel]) if other != rank]
    if parallel == "hsdp":
        others.remove((rank + 2) % 4)  # its only replica: ranks r and r + 2 hold the same shard
    other = choice.choice(others)
    second = choice.choice(
        (
            Fault(rank=other, step=step, at=choice.choice(BEFORE_BARRIER)),
            Fault(rank=other, step=step, at="vote"),
            Fault(rank=rank, step=step, at="transfer_target"),
            *((Fault(rank=other, step=step, at="transfer_source"),) if parallel == "ddp" else ()),
        )
    )
    return first, second
