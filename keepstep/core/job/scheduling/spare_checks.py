"""Test spares before they are used, and periodically afterwards. A spare that fails is killed.

A worker tests its device and reports its free memory before it becomes idle, and again on request. If ranks
run on other nodes, the bandwidth to one of them is measured as well. A slot is quarantined after two
failures. Only a device's wrong answer proves a fault. Silence, a slow link and a lack of memory may pass, so they
put the slot on probation.
"""

from __future__ import annotations

from keepstep.core.actions import CheckSpare, MeasureLink
from keepstep.core.events import LinkMeasured, SpareChecked
from keepstep.core.job.observe_mode import observe_spare
from keepstep.core.job.scheduling.probation import begin_probation, recent_probation
from keepstep.core.job.waiting import refill_later
from keepstep.core.state.job_state import JobState
from keepstep.core.state.membership import Worker, WorkerStage
from keepstep.core.state.scheduling.probation import Restriction
from keepstep.core.state.scheduling.spares import SpareTest
from keepstep.core.text import size
from keepstep.exit_codes import EXIT_CHECK_FAILED

FAILURES_UNTIL_QUARANTINE = 2
MEASUREMENTS_UNTIL_FAILURE = 2
MIN_SHARE_OF_REFERENCE = 0.25  # measurements compete with the job's traffic, so those of equal links differ
RETEST_S = 60.0  # the first probation: testing a spare again costs the ranks nothing


def spare_checked(state: JobState, event: SpareChecked, now_s: float) -> None:
    """Record a self-test result. It is ignored if the worker has been given a rank since."""
    worker = state.members.workers.get(event.worker)
    if worker is None or worker.stage not in (WorkerStage.STARTING, WorkerStage.IDLE):
        return
    if not event.ok:
        _failed(state, worker, event.detail, now_s, proven=True)
        return
    state.spare_pool.tests[worker.number] = SpareTest(passed_s=now_s, free_bytes=event.free_bytes)
    if (worker.node, worker.slot) not in state.fill.by_slot:  # eviction would free the job's memory
        _check_memory(state, worker, now_s)


def exited_after_failed_test(worker: Worker) -> bool:
    """Return whether a worker exited after a failed self-test. The phase rules out a script with the same
    code.
    """
    return worker.status == EXIT_CHECK_FAILED and worker.phase == "PARKED"


def exited_during_warmup(worker: Worker) -> bool:
    """Return whether a spare exited during warm-up instead of while idle."""
    return worker.phase not in ("", "PARKED")


def enforce_memory_limit(state: JobState, worker: Worker, held_bytes: int) -> None:
    """Kill a hot spare that exceeds the memory limit, and keep all later spares warm."""
    limit = state.config.spare_memory_bytes
    if not limit or held_bytes <= limit:
        return
    text = (
        f"a hot spare uses {size(held_bytes)} of memory, above the limit of {size(limit)}: spares stay warm"
    )
    _stay_warm(state, "spare_memory", text)
    state.kill(worker.number, text)


def hot_spare_warmup_failed(state: JobState) -> None:
    """Count a failed warm-up, and stop warming up after several, because retries take CPU from the ranks."""
    state.spare_pool.warmup_failures += 1
    if state.spare_pool.warmup_failures >= state.config.start_failure_limit:
        what = f"the last {state.spare_pool.warmup_failures} spares failed during warm-up"
        _stay_warm(state, "spare_rehearsal", f"{what}: from now on spares stay warm, in keepstep.init()")


def rank_was_read(state: JobState) -> None:
    """Keep spares warm, because the script read a rank variable whose value could not be corrected later."""
    text = "the script reads RANK or LOCAL_RANK from the environment, so spares stay warm, in keepstep.init()"
    _stay_warm(state, "spare_rehearsal", f"{text}; use run.rank and run.device to get hot spares")


def _stay_warm(state: JobState, about: str, text: str) -> None:
    """Stop spares from building a model before they have a rank. Logged once."""
    if not state.spare_pool.stays_warm:
        state.spare_pool.stays_warm = True
        state.persist("note", {"about": about, "text": text})
        state.log(text, "warning")


def link_measured(state: JobState, event: LinkMeasured, now_s: float) -> None:
    """Record a bandwidth result. A node's spares fail after two slow results, to different nodes if possible.

    A link between the ranks' nodes is measured between the two, since a spare need not be faster than they are.
    """
    links = state.spare_pool.links
    if (event.node, event.to) == links.reference:
        links.reference = None
        links.reference_bytes_per_s = event.bytes_per_s
        for node in sorted(links.awaiting_reference & links.slow.keys()):
            _measure(state, node, now_s, again=True)
        links.awaiting_reference.clear()
        return
    minimum = state.config.min_link_bytes_per_s
    if event.node in links.slow and links.reference_bytes_per_s:
        minimum = min(minimum, round(MIN_SHARE_OF_REFERENCE * links.reference_bytes_per_s))
    if not event.detail and event.bytes_per_s >= minimum:
        links.slow.pop(event.node, None)
        links.good.add(event.node)
        return
    if {event.node, event.to} & state.node_health.suspected:
        # An unreachable agent says nothing about the spare.
        links.due_s.pop(event.node, None)
        return
    found = event.detail or f"reaches {event.to} at only {size(event.bytes_per_s)}/s"
    links.good.discard(event.node)
    slow = links.slow.setdefault(event.node, [])
    slow.append(event.to)
    if len(slow) < MEASUREMENTS_UNTIL_FAILURE:
        _measure_after_slow_result(state, event.node, now_s)
        return
    del links.slow[event.node]
    for worker in [w for w in state.spares() if w.node == event.node and w.number in state.spare_pool.tests]:
        _failed(state, worker, f"its node {found} (at least {size(minimum)}/s is required)", now_s)
    links.due_s[event.node] = now_s + RETEST_S


def _measure_after_slow_result(state: JobState, node: str, now_s: float) -> None:
    """Measure the reference link, or the node's own again if the job has no other."""
    links = state.spare_pool.links
    if links.reference is not None:
        links.awaiting_reference.add(node)
        return
    others = sorted(state.member_nodes() - {node} - state.node_health.suspected)
    if len(others) < 2:
        links.reference_bytes_per_s = 0
        _measure(state, node, now_s, again=True)
        return
    links.reference = (others[0], others[1])
    links.awaiting_reference.add(node)
    state.actions.append(MeasureLink(node=others[0], to=others[1]))


def state_size_learned(state: JobState, now_s: float) -> None:
    """Fail the spares that lack the memory for a rank's state, now that its size is known."""
    for worker in state.spares():
        if worker.number in state.spare_pool.tests:
            _check_memory(state, worker, now_s)


def advance_checks(state: JobState, now_s: float) -> None:
    """Request the self-tests that are due, and fail spares that do not answer."""
    every_s, config = state.config.spare_check_s, state.config
    for number, result in list(state.spare_pool.tests.items()):
        worker = state.members.workers[number]
        if worker.stage is not WorkerStage.IDLE and worker.stage is not WorkerStage.STARTING:
            del state.spare_pool.tests[number]
        elif worker.node in state.node_health.suspected:
            result.asked_s = None  # the request or its answer may be lost, so ask again when the node is back
        elif result.asked_s is not None:
            if now_s >= result.asked_s + config.spare_check_timeout_s:
                _failed(state, worker, f"no response within {config.spare_check_timeout_s:.0f} s", now_s)
        elif every_s and worker.stage is WorkerStage.IDLE and now_s >= result.passed_s + every_s:
            result.asked_s = now_s
            state.actions.append(CheckSpare(worker=number))
        else:
            _measure(state, worker.node, now_s)


def passed_all_checks(state: JobState, worker: Worker) -> bool:
    """Return whether an idle spare has passed all checks, including its node's bandwidth.

    This is for display only. A vacant rank does not wait for the bandwidth measurement.
    """
    measured = worker.node in state.spare_pool.links.good or not state.member_nodes() - {worker.node}
    return measured or worker.number not in state.spare_pool.tests


def check_deadlines(state: JobState) -> list[float | None]:
    """Return the times at which `advance_checks` must run, and at which a probation may end."""
    config = state.config
    probations = state.spare_pool.probations
    tests_s = [
        result.passed_s + config.spare_check_s
        if result.asked_s is None
        else result.asked_s + config.spare_check_timeout_s
        for number, result in state.spare_pool.tests.items()
        if state.members.workers[number].node not in state.node_health.suspected
        if result.asked_s is not None
        or (config.spare_check_s and state.members.workers[number].stage is WorkerStage.IDLE)
    ]
    return [*tests_s, probations.check_s if probations.current else None]


def _check_memory(state: JobState, worker: Worker, now_s: float) -> bool:
    """Fail a spare without enough free memory for a rank's state. A hot spare has already allocated it."""
    result, needed = state.spare_pool.tests[worker.number], state.protection.replicas.largest_bytes()
    if worker.readiness == "hot" or not result.free_bytes or result.free_bytes >= needed:
        return True
    found = f"{size(result.free_bytes)} of memory is free, but a rank's state needs {size(needed)}"
    _failed(state, worker, found, now_s)
    return False


def _measure(state: JobState, node: str, now_s: float, *, again: bool = False) -> None:
    """Measure from a spare's node to a connected node with ranks, once per self-test interval."""
    if not again and now_s < state.spare_pool.links.due_s.get(node, now_s):
        return
    others = sorted(state.member_nodes() - {node} - state.node_health.suspected)
    if not others:
        return
    state.spare_pool.links.due_s[node] = now_s + (state.config.spare_check_s or float("inf"))
    tried = len(state.spare_pool.links.slow.get(node, ()))
    to = others[(sum(map(ord, node)) + tried) % len(others)]
    state.actions.append(MeasureLink(node=node, to=to))


def _failed(state: JobState, worker: Worker, found: str, now_s: float, *, proven: bool = False) -> None:
    """Kill a spare that failed a check, and quarantine its slot after the second failure."""
    where = f"slot {worker.slot} of {worker.node}"
    state.spare_pool.tests.pop(worker.number, None)
    body = {"worker": worker.number, "node": worker.node, "slot": worker.slot, "reason": found}
    if state.config.observe:
        text = f"spare worker {worker.number} ({where}) failed its self-test: {found}"
        would = f"would replace spare worker {worker.number}; no rank is affected"
        observe_spare(state, "hardware" if proven else "suspicion", text, would, now_s)
        return
    state.persist("note", {"about": "spare_check", **body, "proven": proven})
    state.log(
        f"spare worker {worker.number} ({where}) failed its self-test and will not be used: {found}",
        "warning",
    )
    if not proven:
        place = (worker.node, worker.slot)
        is_first = recent_probation(state, place, now_s) is None
        begin_probation(
            state, place, Restriction.AVOIDED if is_first else Restriction.QUARANTINED, RETEST_S, now_s
        )
    elif state.members.count_failed_check(worker.node, worker.slot) >= FAILURES_UNTIL_QUARANTINE:
        state.members.quarantine([(worker.node, worker.slot)])
        state.persist("note", {"about": "quarantine", **body})
        state.exclude(worker.node, f"slot {worker.slot} failed its self-tests: {found}")
        state.log(
            f"{where} is quarantined after {FAILURES_UNTIL_QUARANTINE} failed self-tests: no more "
            "workers will start there",
            "error",
        )
    state.kill(worker.number, f"it failed its self-test: {found}")
    if not state.lifecycle.restarting:
        refill_later(state, now_s)
