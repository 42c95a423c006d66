"""A simulated transparent job whose processes hang: in the script or entirely, once or every time, also in recoveries.

Its invariant is the bound of docs/reference/timeouts.md: after any fault, the job commits a step or ends in time.
To print a seed's trace: `python -m tests.sim.hangs SEED [KIND ...]`.
"""

from __future__ import annotations

import sys
from functools import partial
from random import Random
from unittest import mock

from keepstep.core.actions import ExpireTimeout
from keepstep.core.events import GroupTimedOut, ModeChosen, NodeProgressed, RanksStalled, ScriptFailed
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.timeouts import NCCL_TIMEOUT_S, RULES, TimeoutEffect
from keepstep.core.worker.phase import WorkerPhase
from keepstep.sim.cluster import cluster, collectives
from keepstep.sim.cluster.cluster import Cluster
from keepstep.sim.cluster.collectives import Communicator
from keepstep.sim.cluster.scenario import WORLDS, Scenario
from keepstep.sim.cluster.virtual_worker import VirtualWorker
from keepstep.sim.invariants import Violation

IN_SCRIPT = ("script", "script, every time", "script, in each rank in turn")
KINDS = (*IN_SCRIPT, "process", "spare", "every new process", "kill", "kill of all ranks")
STEPS = 30
FIRST_FAULT_STEP = 6  # the mirrors are complete by then
POLL_S = 10.0
RECOVERY_S = 60.0  # more than any recovery takes here, with its allowance and the next poll
# The manual's bounds for the default timeouts: three of the script's, or three of the longest wait of a recovery.
SCRIPT_BOUND_S = 3 * (NCCL_TIMEOUT_S + RECOVERY_S)
BOUND_S = 3 * (RULES["setup"].minimum_s + RECOVERY_S)


class HangingWorker(VirtualWorker):
    """A worker whose script can hang. Its recovery thread then still votes and serves its state."""

    is_hung = False

    def reach_init(self):
        self.cluster.report(self, ModeChosen(worker=self.number, mode="transparent"))
        super().reach_init()

    def _connect(self, generation):
        if self.cluster.freezes_new_processes and self.communicator is None and not generation.fresh:
            self.cluster.log(f"w{self.number} hangs in its warm-up")
            self.stopped = True
        else:
            super()._connect(generation)

    def _contribute(self):
        rank = self.machine.generation.rank_of(self.number)
        self.is_hung = self.is_hung or self.cluster.hangs_at(rank, self.machine.step_count)
        if not self.is_hung:
            super()._contribute()


class TimedCommunicator(Communicator):
    """Adds the workers' timeouts of a recovery, and notes since when they have waited in a step."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.in_step = {}  # by worker: its token, and when it entered its latest collective

    def vote(self, worker, vote):
        super().vote(worker, vote)
        self._time_out(worker, "vote")

    def receive(self, worker, sources):
        super().receive(worker, sources)
        self._time_out(worker, "offer")

    def contribute(self, worker, kind, step, value=0):
        super().contribute(worker, kind, step, value)
        self.in_step[worker.number] = (worker.token, self.cluster.event_queue.now_s)

    def _time_out(self, worker, name):
        token = worker.token
        self.cluster.later(worker, RULES[name].minimum_s, lambda: worker.saw_failure(self, token))


class HangingCluster(Cluster):
    """One node with default limits. `longest_wait_s` is the longest time from a fault or a step to the next step."""

    def __init__(self, seed, trace=None, kinds=KINDS):
        self.plan = Random(seed)
        name, shards = self.plan.choice(WORLDS)
        scenario = Scenario(
            seed=seed,
            name=name,
            shards=shards,
            spares=self.plan.randint(0, 2),
            free_slots=0,
            nodes=1,
            steps=STEPS,
            mirrors=True,
        )
        super().__init__(scenario, trace=trace)
        self.config = JobConfig(
            world_size=len(shards), spares=scenario.spares, transparent=True, default_restart_budget=True
        )
        self.controller = JobMachine(self.config)
        self.fills.queue = lambda: None
        self.kinds = [self.plan.choice(kinds) for _ in range(self.plan.randint(1, 3))]
        self.is_in_script_only = set(self.kinds) <= set(IN_SCRIPT)
        self.remaining = list(self.kinds)
        self.next_fault_in = self.plan.randint(0, 100)  # events
        self.recurring = set()  # (rank, step)
        self.step_of_turns = None
        self.generation_of_last_turn = None
        self.freezes_new_processes = False
        self.published = 0
        self.waiting_since_s = 0.0
        self.longest_wait_s = 0.0

    def run(self):
        self.event_queue.after(POLL_S, self._poll)
        with (
            mock.patch.object(collectives, "CONNECT_TIMEOUT_S", RULES["members"].minimum_s),
            mock.patch.multiple(cluster, VirtualWorker=HangingWorker, LIVENESS_TIMEOUT_S=10 * BOUND_S),
        ):
            return super().run()

    def communicator(self, generation):
        if generation.number not in self.communicators:
            self.communicators[generation.number] = TimedCommunicator(self, generation)
        return self.communicators[generation.number]

    def _check_end(self, end):
        if not end.exit_code:
            super()._check_end(end)

    # ---- faults ----------------------------------------------------------------------------------

    def hangs_at(self, rank, step):
        if (rank, step) in self.recurring:
            return True
        generation = self.controller.state.newest.number
        if step != self.step_of_turns or generation == self.generation_of_last_turn:
            return False
        if rank != generation % self.scenario.world_size:
            return False
        self.generation_of_last_turn = generation
        return True

    def log(self, text):
        """Follow the commits, and inject the next fault after some lines, so that it can hit any moment."""
        super().log(text)
        if "has committed" in text:
            self.waiting_since_s = self.event_queue.now_s
            self.published = max(self.published, self.controller.state.progress.published)
        if self.remaining and FIRST_FAULT_STEP <= self.published < STEPS - FIRST_FAULT_STEP:
            self.next_fault_in -= 1
            if self.next_fault_in < 0:
                self.next_fault_in = self.plan.randint(1, 25)
                self.event_queue.after(0.0, partial(self._inject, self.remaining.pop()))

    def _inject(self, kind):
        state = self.controller.state
        alive = [worker for worker in self.workers.values() if worker.alive and not worker.finished]
        members = [worker for worker in alive if state.is_member(worker.number)]
        spares = [worker for worker in alive if worker not in members]
        if not members or not state.progress.setup_over:
            return
        victim = self.plan.choice(spares if kind == "spare" and spares else members)
        next_step = max(worker.machine.step_count for worker in members) + 1
        self.log(f"*** {kind}: w{victim.number}")
        self.waiting_since_s = self.event_queue.now_s
        match kind:
            case "script":
                victim.is_hung = True
            case "script, every time":
                self.recurring.add((state.member_ranks[victim.number], next_step))
            case "script, in each rank in turn":
                self.step_of_turns = next_step
            case "process" | "spare":
                victim.stopped = True  # no agent reports it, as if it held the GIL
            case "every new process":
                self.freezes_new_processes = True
                for worker in self.plan.choice((members, [victim])):
                    self.exit(worker, -9)
            case "kill":
                self.exit(victim, -9)
            case "kill of all ranks":
                for worker in members:
                    self.exit(worker, -9)

    # ---- the stall detector and the invariant ----------------------------------------------------

    def _poll(self):
        now_s = self.event_queue.now_s
        self.event_queue.after(POLL_S, self._poll)
        newest = self.controller.state.newest
        ranks = [self.workers[number] for number in newest.ranks] if newest else []
        if self._is_nobody_waiting(ranks):
            self.log("*** all ranks hang, so an operator kills them")
            for worker in ranks:
                self.exit(worker, -9)
            self.waiting_since_s = now_s
        self.longest_wait_s = max(self.longest_wait_s, now_s - self.waiting_since_s)
        bound_s = SCRIPT_BOUND_S if self.is_in_script_only else BOUND_S
        if self.longest_wait_s > bound_s:
            raise Violation(f"no step and no end for {bound_s:.0f} s ({self._describe_state()})")
        if newest is not None and newest.number in self.communicators:
            self._report_progress(newest, ranks)
            self._report_timeouts(self.communicators[newest.number], ranks)

    def _report_progress(self, newest, ranks):
        """Report as the agent does. The virtual workers leave out half of their reports."""
        steps = {worker.number: worker.machine.step_count for worker in ranks if worker.content is not None}
        published = max(worker.published for worker in ranks)
        self.dispatch(NodeProgressed(node="n0", generation=newest.number, published=published, steps=steps))

    def _is_nobody_waiting(self, ranks):
        """Return whether all ranks hang after they have their state. As under torchrun, no timeout applies then."""
        state = self.controller.state
        has_voted = ranks and (
            state.newest.fresh or state.progress.last_plan_generation == state.newest.number
        )
        restored = (
            state.incident is None
            or state.newest.fresh
            or not any(worker.machine.phase is WorkerPhase.RECEIVE for worker in ranks)
        )
        return (
            has_voted
            and restored
            and all(worker.alive and (worker.is_hung or worker.stopped) for worker in ranks)
        )

    def _report_timeouts(self, communicator, ranks):
        now_s = self.event_queue.now_s
        waited_s = {
            number: now_s - since_s
            for number, (token, since_s) in communicator.in_step.items()
            if number in communicator.waiting and self.workers[number].token == token
            if not self.workers[number].stopped
        }
        overdue = {number: seconds for number, seconds in waited_s.items() if seconds > NCCL_TIMEOUT_S}
        if not overdue:
            return
        absent = [worker.number for worker in ranks if worker.alive and worker.number not in waited_s]
        self.dispatch(
            GroupTimedOut(
                waits=RanksStalled(generation=communicator.generation.number),
                waiting=tuple(overdue),
                timeout_s=NCCL_TIMEOUT_S,
                waited_s=max(overdue.values()),
                effect=TimeoutEffect.EXITS,
                absent=tuple(absent),
            )
        )

    def _execute(self, actions):
        for action in actions:
            if isinstance(action, ExpireTimeout):
                self._to_worker(action.worker, self._fail_script)
            else:
                super()._execute([action])

    def _fail_script(self, worker):
        step = worker.machine.step_count
        self.report(worker, ScriptFailed(worker=worker.number, summary="Timed out", traceback="", step=step))
        self.exit(worker, 1)


if __name__ == "__main__":
    lines = []
    try:
        HangingCluster(int(sys.argv[1]), lines, tuple(sys.argv[2:]) or KINDS).run()
    finally:
        sys.stdout.write("\n".join(lines) + "\n")
