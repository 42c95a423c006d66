"""Tell a stop of the whole job from the loss of a few ranks, when signals reach workers or nodes directly.

A scheduler signals all nodes at about the same time, and not always the controller. So a signal waits briefly. If
every rank gets one, the job saves and stops. Otherwise it takes its usual effect.
"""

from __future__ import annotations

from keepstep.core.actions import DeliverSignal
from keepstep.core.events import NodeSignalled, SignalDeferred, StopRequested
from keepstep.core.job.checkpointing.last_save import stop_requested
from keepstep.core.job.checkpointing.memory_save import can_save_from_memory
from keepstep.core.state.checkpoints import DeferredSignal
from keepstep.core.state.job_state import JobState


def signal_deferred(state: JobState, event: SignalDeferred, now_s: float) -> None:
    checkpoints = state.checkpoints
    checkpoints.expected_step = 0  # the script now has a reason to leave
    # A script's handler of a signal such as SIGUSR1 may only save or log, and then train on.
    stops = event.signal == "SIGTERM" or not event.has_handler
    earlier = checkpoints.signalled.get(event.worker)
    if earlier is None or (stops and not earlier.stops):
        until_s = now_s + state.config.signal_gather_s
        checkpoints.signalled[event.worker] = DeferredSignal(name=event.signal, until_s=until_s, stops=stops)
    if stops:
        checkpoints.signal = event.signal
    stop_if_all_signalled(state, now_s)


def node_signalled(state: JobState, event: NodeSignalled, now_s: float) -> None:
    checkpoints = state.checkpoints
    checkpoints.signal = event.signal
    if not event.draining:
        checkpoints.signalled_nodes[event.node] = now_s + state.config.signal_gather_s
    if state.has_members(event.node) and not state.spares():  # its ranks may be lost for good
        checkpoints.next_s, checkpoints.urgent = now_s, True
    stop_if_all_signalled(state, now_s)


def stop_if_all_signalled(state: JobState, now_s: float) -> None:
    """Stop the job if no rank will be left, unless all can migrate in time."""
    checkpoints, leaving, workers = state.checkpoints, state.moves.leaving, state.members.workers
    if (
        state.config.checkpoints is None
        or state.lifecycle.restarting
        or state.lifecycle.finishing
        or state.lifecycle.stopping
    ):
        return
    living = draining = 0
    for number in state.member_ranks:
        worker = workers[number]
        if not worker.active:
            continue
        living += 1
        deferred = checkpoints.signalled.get(number)
        if worker.node in leaving and worker.node not in checkpoints.signalled_nodes:
            draining += 1
        elif not (deferred and deferred.stops) and worker.node not in checkpoints.signalled_nodes:
            return
    if living:
        stops = not (draining == living and len(state.reserves()) >= living)
    else:  # between two warm-ups, the job's state would leave with the agents
        nodes = {workers[number].node for number in state.member_ranks}
        nodes.intersection_update(state.peer_directory.connected_nodes)
        stops = bool(nodes) and nodes.issubset(checkpoints.signalled_nodes) and can_save_from_memory(state)
    if stops:
        stop_requested(state, StopRequested(signal=checkpoints.signal), now_s)


def expire_signals(state: JobState, now_s: float) -> None:
    """Let the signals take effect that turned out to concern only some ranks."""
    checkpoints = state.checkpoints
    for node in [node for node, until_s in checkpoints.signalled_nodes.items() if now_s >= until_s]:
        del checkpoints.signalled_nodes[node]
    for number in [number for number, deferred in checkpoints.signalled.items() if now_s >= deferred.until_s]:
        name = checkpoints.signalled.pop(number).name
        worker = state.members.workers.get(number)
        # Otherwise its agent delivers the signal, after the last save or when the node leaves.
        if worker and worker.alive and checkpoints.last is None and worker.node not in state.moves.leaving:
            state.actions.append(DeliverSignal(worker=number, signal=name))


def signal_deadlines(state: JobState) -> list[float | None]:
    return [min((deferred.until_s for deferred in state.checkpoints.signalled.values()), default=None)]
