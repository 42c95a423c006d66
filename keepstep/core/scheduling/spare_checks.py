"""Spares are proven before they count, and again from time to time: a spare that fails is ended, never used.

A worker tells what it found of itself before it parks (its device computes, its memory), and when it is
asked. Where ranks play on other nodes the link of its node to one of them is measured as soon as it is there. A slot whose workers failed
twice is quarantined: nothing is started there any more.
"""

from __future__ import annotations

from keepstep.core.actions import CheckSpare, MeasureLink
from keepstep.core.events import LinkMeasured, SpareChecked
from keepstep.core.job.observe_mode import observe_reserve
from keepstep.core.recovery.waiting import refill_later
from keepstep.core.replicas.formatting import size
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Standing, Worker
from keepstep.core.state.spares import SpareMark
from keepstep.exit_codes import EXIT_CHECK_FAILED

FAILURES_UNTIL_QUARANTINE = 2
MEASUREMENTS_UNTIL_FAILURE = 2


def spare_checked(state: JobState, event: SpareChecked, now_s: float) -> None:
    """What a worker found of itself. Of one that has a rank by now it is no matter."""
    worker = state.members.workers.get(event.worker)
    if worker is None or worker.standing not in (Standing.STARTING, Standing.PARKED):
        return
    if not event.ok:
        _failed(state, worker, event.detail, now_s)
        return
    state.spare_marks[worker.number] = SpareMark(proven_s=now_s, free_bytes=event.free_bytes)
    if (worker.node, worker.slot) not in state.fill.borrowed:  # a fill job gives its memory back
        _has_room(state, worker, now_s)


def ended_unfit(worker: Worker) -> bool:
    """Whether it ended because its check had failed, and not by the script, which may exit with any code."""
    return worker.status == EXIT_CHECK_FAILED and worker.phase == "PARKED"


def ended_rehearsing(worker: Worker) -> bool:
    """Whether a parked spare ended while it built its model: one that waits, warm or hot, does nothing."""
    return worker.phase not in ("", "PARKED")


def holds_too_much(state: JobState, worker: Worker, held_bytes: int) -> None:
    """A hot spare over the limit makes room for one that only waits in init(), and so do all after it."""
    limit = state.config.spare_memory_bytes
    if not limit or held_bytes <= limit:
        return
    text = f"a hot spare holds {size(held_bytes)} of memory, {size(limit)} are allowed: spares stay warm"
    _stay_warm(state, "spare_memory", text)
    state.kill(worker.number, text)


def rehearsal_failed(state: JobState) -> None:
    """One spare more has ended while it rehearsed. In a row they would take the ranks' cores without end."""
    state.rehearsal_failures += 1
    if state.rehearsal_failures >= state.config.start_failure_limit:
        what = f"the last {state.rehearsal_failures} spares failed while they rehearsed"
        _stay_warm(state, "spare_rehearsal", f"{what}: from now on spares stay warm, in keepstep.init()")


def rank_was_read(state: JobState) -> None:
    """A hot spare exited because its script read a rank variable, whose value could not be corrected later."""
    text = "the script reads RANK or LOCAL_RANK from the environment, so spares stay warm, in keepstep.init()"
    _stay_warm(state, "spare_rehearsal", f"{text}; use run.rank and run.device to get hot spares")


def _stay_warm(state: JobState, about: str, text: str) -> None:
    """From now on no spare builds a model before it has a rank. Said once."""
    if not state.spares_stay_warm:
        state.spares_stay_warm = True
        state.persist("note", {"about": about, "text": text})
        state.say(text, "warning")


def link_measured(state: JobState, event: LinkMeasured, now_s: float) -> None:
    """How fast a node reaches another one. Slow twice (to two nodes, where there are): its spares fail."""
    least = state.config.least_link_bytes_per_s
    if not event.detail and event.bytes_per_s >= least:
        state.links.slow.pop(event.node, None)
        state.links.good.add(event.node)
        return
    if event.detail and {event.node, event.to} & state.suspected:
        state.links.due_s.pop(event.node, None)  # an agent is away: that says nothing about the spare
        return
    found = event.detail or f"reaches {event.to} with {size(event.bytes_per_s)}/s only"
    state.links.good.discard(event.node)
    slow = state.links.slow.setdefault(event.node, [])
    slow.append(event.to)
    if len(slow) < MEASUREMENTS_UNTIL_FAILURE:
        _measure(state, event.node, now_s, again=True)
        return
    del state.links.slow[event.node]
    for worker in [w for w in state.spares() if w.node == event.node and w.number in state.spare_marks]:
        _failed(state, worker, f"its node {found} (at least {size(least)}/s are needed)", now_s)


def state_size_learned(state: JobState, now_s: float) -> None:
    """How large a rank's state is has become known: spares without room for it are of no use."""
    for worker in state.spares():
        if worker.number in state.spare_marks:
            _has_room(state, worker, now_s)


def pursue_checks(state: JobState, now_s: float) -> None:
    """Ask spares that were proven long ago; give up those that do not answer."""
    every_s, config = state.config.spare_check_s, state.config
    for number, mark in list(state.spare_marks.items()):
        worker = state.members.workers[number]
        if worker.standing is not Standing.PARKED and worker.standing is not Standing.STARTING:
            del state.spare_marks[number]
        elif mark.asked_s is not None:
            if now_s >= mark.asked_s + config.spare_check_timeout_s:
                _failed(state, worker, f"no answer within {config.spare_check_timeout_s:.0f} s", now_s)
        elif every_s and worker.standing is Standing.PARKED and now_s >= mark.proven_s + every_s:
            mark.asked_s = now_s
            state.actions.append(CheckSpare(worker=number))
        else:
            _measure(state, worker.node, now_s)


def called_ready(state: JobState, worker: Worker) -> bool:
    """Whether a parked spare has been found good in all that is checked, its node's link included.

    For people: a rank that has nobody else does not wait for it.
    """
    measured = worker.node in state.links.good or not state.member_nodes() - {worker.node}
    return measured or worker.number not in state.spare_marks


def check_marks(state: JobState) -> list[float | None]:
    """When `pursue_checks` has something to do."""
    config = state.config
    return [
        mark.proven_s + config.spare_check_s
        if mark.asked_s is None
        else mark.asked_s + config.spare_check_timeout_s
        for number, mark in state.spare_marks.items()
        if mark.asked_s is not None
        or (config.spare_check_s and state.members.workers[number].standing is Standing.PARKED)
    ]


def _has_room(state: JobState, worker: Worker, now_s: float) -> bool:
    """Whether a rank's state fits beside what a spare holds; a hot one has allocated it already."""
    mark, needed = state.spare_marks[worker.number], state.replicas.largest_bytes()
    if worker.readiness == "hot" or not mark.free_bytes or mark.free_bytes >= needed:
        return True
    found = f"{size(mark.free_bytes)} of memory free, the state of a rank has {size(needed)}"
    _failed(state, worker, found, now_s)
    return False


def _measure(state: JobState, node: str, now_s: float, *, again: bool = False) -> None:
    """From a spare's node to one that ranks play on and whose agent is there; each node as seldom as spares are checked."""
    if not again and now_s < state.links.due_s.get(node, now_s):
        return
    others = sorted(state.member_nodes() - {node} - state.suspected)
    if not others:
        return
    state.links.due_s[node] = now_s + (state.config.spare_check_s or float("inf"))
    tried = len(state.links.slow.get(node, ()))
    to = others[(sum(map(ord, node)) + tried) % len(others)]
    state.actions.append(MeasureLink(node=node, to=to))


def _failed(state: JobState, worker: Worker, found: str, now_s: float) -> None:
    """End a spare that cannot be relied on; the second failure takes its slot out of use."""
    where = f"slot {worker.slot} of {worker.node}"
    state.spare_marks.pop(worker.number, None)
    body = {"worker": worker.number, "node": worker.node, "slot": worker.slot, "reason": found}
    if state.config.observe:
        text = f"spare worker {worker.number} ({where}) failed its check: {found}"
        would = f"would end spare worker {worker.number} and start another; no rank is touched"
        observe_reserve(state, "hardware", text, would, now_s)
        return
    state.persist("note", {"about": "spare_check", **body})
    state.say(f"spare worker {worker.number} ({where}) failed its check and is not used: {found}", "warning")
    place = (worker.node, worker.slot)
    state.members.failed_checks[place] += 1
    if state.members.failed_checks[place] >= FAILURES_UNTIL_QUARANTINE:
        state.members.quarantined.add(place)
        state.persist("note", {"about": "quarantine", **body})
        state.say(
            f"{where} is quarantined: its workers failed {FAILURES_UNTIL_QUARANTINE} checks, none is started there "
            "any more",
            "error",
        )
    state.kill(worker.number, f"it failed its check: {found}")
    if not state.restarting:
        refill_later(state, now_s)
