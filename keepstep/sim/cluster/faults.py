"""Fault injection: killed and stopped workers, false suspicions, broken connections and lost nodes."""

from __future__ import annotations

from keepstep.core.events import SignalSeen, WorkerSuspected
from keepstep.sim.cluster import api
from keepstep.sim.cluster.nodes import lose_node, partition_node, published_step, restart_agent
from keepstep.sim.cluster.scenario import Cue, ScenarioFault

NODE_FAULTS = {"node": lose_node, "cut": partition_node, "agent": restart_agent}


def inject_fault(cluster: api.ClusterApi, fault: ScenarioFault) -> None:
    cluster.last_fault_s = cluster.event_queue.now_s
    if fault.kind == "controller":
        cluster.crash_pending = True
        return
    if fault.kind in NODE_FAULTS:
        NODE_FAULTS[fault.kind](cluster)
        return
    worker = choose(cluster, fault)
    if worker is not None:
        inject_worker_fault(cluster, worker, fault.kind)


def on_cue(cluster: api.ClusterApi, cue: Cue, line: str) -> None:
    cluster.last_fault_s = cluster.event_queue.now_s
    match cue.kind:
        case "controller":
            cluster.crash_controller()
        case "node" | "cut" | "agent":
            NODE_FAULTS[cue.kind](cluster)
        case _:
            number = int(line.split()[0][1:]) if cue.worker is None else cue.worker
            inject_worker_fault(cluster, cluster.workers[number], cue.kind)


def inject_worker_fault(cluster: api.ClusterApi, worker: api.WorkerApi, kind: str) -> None:
    cluster.log(f"*** {kind} w{worker.number} ({worker.machine.phase}@{worker.machine.step_count})")
    match kind:
        case "kill":
            cluster.exit(worker, -9)
        case "gpu" | "xid":
            cluster.broken_gpus.add((worker.node, worker.slot))
            cluster.event_queue.after(cluster.delay(0.1), lambda: cluster.exit(worker, -9))
            if kind == "xid":
                signal = SignalSeen(
                    node=worker.node,
                    slot=worker.slot,
                    source="kernel",
                    kind="xid",
                    code=79,
                    severity="critical",
                )
                cluster.event_queue.after(cluster.delay(0.1), lambda: cluster.dispatch(signal))
        case "stop":
            worker.stopped = True
            suspect(cluster, worker, 0.5 + cluster.delay(0.5), "stopped (state T)")
            cluster.event_queue.after(cluster.delay(2.0), lambda: wake(cluster, worker))
        case "suspect":
            suspect(cluster, worker, 0.0, "no apparent progress")
        case "flaky":
            if worker.communicator is not None and worker.number in worker.communicator.waiting:
                worker.communicator.fail_one(worker)


def suspect(cluster: api.ClusterApi, worker: api.WorkerApi, after_s: float, reason: str) -> None:
    def suspect() -> None:
        if worker.alive and (worker.stopped or after_s == 0.0) and worker.node in cluster.channels:
            event = WorkerSuspected(
                worker=worker.number, reason=reason, published=published_step(cluster, worker)
            )
            cluster.deliver(event, cluster.channels[worker.node])
            cluster.event_queue.after(5.0, suspect)

    cluster.event_queue.after(after_s, suspect)


def wake(cluster: api.ClusterApi, worker: api.WorkerApi) -> None:
    worker.stopped = False
    backlog, worker.backlog = worker.backlog, []
    for callback in backlog:
        if worker.alive:
            callback()


def choose(cluster: api.ClusterApi, fault: ScenarioFault) -> api.WorkerApi | None:
    newest = cluster.controller.state.newest if cluster.controller is not None else None
    # A worker is unprotected after its last commit barrier.
    alive = [w for w in cluster.workers.values() if w.alive and not w.finished]
    members = [w for w in alive if newest is not None and w.number in newest.members]
    if fault.kind == "flaky":
        members = [w for w in members if w.communicator is not None and w.number in w.communicator.waiting]
        return members[int(fault.pick * len(members))] if members else None
    spares = [w for w in alive if w not in members]
    pool = {"member": members or alive, "spare": spares or members, "any": alive}[fault.pool_name]
    return pool[int(fault.pick * len(pool))] if pool else None
