"""A submitted Slurm job's pool of nodes in virtual time, with the shipped controller, replacements and exclusions.

Slurm, the agents and the workers are stand-ins. Unlike `keepstep.sim`, this leaves out the recovery protocol, so
that it can follow a job for an hour.
"""

from __future__ import annotations

import contextlib
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from random import Random
from types import SimpleNamespace
from unittest import mock

from keepstep.controller import exclusions as controller_exclusions
from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.scheduling.replenishment import MachineState
from keepstep.launcher.slurm import exclusions as slurm_exclusions
from keepstep.launcher.slurm import replacements
from keepstep.launcher.slurm.attempt import SlurmAttempt
from keepstep.launcher.slurm.node import agent_name
from keepstep.ledger import exclusions as record_module
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.status import live_status
from keepstep.platforms.api import SchedulerError, Submission
from keepstep.platforms.slurm.batch_script import BatchOptions
from keepstep.platforms.slurm.jobs import ListedJob
from keepstep.sim.event_queue import EventQueue
from keepstep.sim.invariants import Violation

FAULTS = (
    *("power off", "power off", "freeze", "drain", "drain", "scheduler drain", "xid"),
    *("repair", "repair", "undrain", "controller", "requeue"),
)
TRAINING_NODES = 2
TICK_S = 2.0
NOTICE_S = 2 * TICK_S  # by then, the status must not count a dead node's spares
HEALING_S = 900.0


@dataclass
class Machine:
    name: str
    responds: bool = True
    in_service: bool = True
    is_faulty: bool = False  # every self-test fails
    is_frozen: bool = False  # its kernel still accepts probes
    boot_s: int = 0
    changed_s: float = 0.0
    job: str = ""
    agent: str = ""
    workers: dict[int, int] = field(default_factory=dict)  # the slot of each


class Slurm:
    """Takes the place of `keepstep.platforms.slurm.jobs`, for the replacement jobs."""

    def __init__(self, pool):
        self.pool = pool
        self.excluded = {}  # by unfinished job
        self.submitted = 0

    def submit(self, script, options, *, unset_variables=()):
        lists = (option.removeprefix("--exclude=") for option in options if option.startswith("--exclude="))
        excluded = set(next(lists, "").split(","))
        if excluded.issuperset(self.pool.machines):
            raise SchedulerError("sbatch failed: Requested node configuration is not available")
        self.submitted += 1
        self.excluded[str(self.submitted)] = excluded
        return str(self.submitted)

    def named(self, name):
        granted = {machine.job: machine.name for machine in self.pool.machines.values()}
        return [ListedJob(id=job, node=granted.get(job, ""), reason="") for job in self.excluded]

    def set_excluded_nodes(self, job, names):
        self.excluded[job] = set(names)

    def cancel(self, job):
        self.excluded.pop(job, None)
        for machine in self.pool.machines.values():
            if machine.job == job:
                self.pool.end_processes(machine)
                machine.job = ""

    def idle(self):
        return [machine for machine in self.pool.machines.values() if machine.in_service and not machine.job]

    def schedule(self):
        for job in self.named(""):
            free = [machine for machine in self.idle() if machine.name not in self.excluded[job.id]]
            if free and not job.node:
                self.pool.start_agent(free[0], job.id, agent_name(free[0].name, job.id), for_spares=True)

    def node_states(self, names):
        machines = self.pool.machines
        return {
            name: MachineState(in_service=machines[name].in_service, boot_s=machines[name].boot_s)
            for name in names
        }


class Pool:
    """One seed. `run` raises Violation unless the job has its spares again once Slurm has the nodes."""

    def __init__(self, seed, directory):
        self.rng = Random(seed)
        self.directory = directory
        self.slots = self.rng.choice((1, 1, 4))
        self.spare_nodes = self.rng.choice((1, 1, 2))
        count = TRAINING_NODES + self.spare_nodes + self.rng.choice((0, 0, 1, 3))
        self.machines = {f"n{number}": Machine(f"n{number}") for number in range(1, count + 1)}
        self.config = JobConfig(
            job="demo",
            world_size=TRAINING_NODES * self.slots,
            spares=self.spare_nodes * self.slots,
            nodes=TRAINING_NODES,
            ranks_per_node=self.slots,
            max_restarts=1000,
            exclusions_dir=str(directory),
        )
        self.queue = EventQueue()
        self.slurm = Slurm(self)
        self.controller = None  # None while the job is queued
        self.inbox = deque()
        self.attempt = 0
        self.labels = {}
        self.user_drains = set()
        self.trace = []

    def run(self):
        with self._in_virtual_time():
            self._tick()
            self._run_for(30.0)
            for _ in range(self.rng.randint(1, 8)):
                self._inject(self.rng.choice(FAULTS), self.rng.choice(list(self.machines.values())))
                self._run_for(self.rng.choice((0.5, 3.0, 20.0, 100.0)))
            for machine in self.machines.values():
                if machine.is_faulty or not (machine.responds and machine.in_service):
                    self._inject("repair", machine)
            while len(self.machines) - len(self.user_drains) < TRAINING_NODES + self.spare_nodes:
                self._inject("undrain", self.machines[min(self.user_drains)])
            until_s = self.queue.now_s + HEALING_S
            self._run_for(60.0)
            while not self._is_whole():
                if self.queue.now_s > until_s:
                    self._fail("the job does not get its spares back")
                self._run_for(10.0)

    def _is_whole(self):
        if self.controller is None:
            return False
        status = self._status()
        has_spares = status["spares"]["warm"] >= self.config.spares
        has_no_surplus = all(job.node for job in self.slurm.named(""))
        return status["state"] == "running" and not status["moves"] and has_spares and has_no_surplus

    def _fail(self, problem):
        raise Violation("\n".join([problem, *self.trace[-60:]]))

    def _log(self, text, level=""):
        self.trace.append(f"{self.queue.now_s:8.1f}  {text}")

    @contextlib.contextmanager
    def _in_virtual_time(self):
        clock = SimpleNamespace(time=lambda: self.queue.now_s, monotonic=lambda: self.queue.now_s)

        async def inline(function, *args):
            return function(*args)

        with contextlib.ExitStack() as patches:
            for module in (replacements, record_module, controller_exclusions):
                patches.enter_context(mock.patch.object(module, "time", clock))
            patches.enter_context(mock.patch.object(replacements, "jobs", self.slurm))
            patches.enter_context(mock.patch.object(replacements, "request"))
            patches.enter_context(mock.patch.object(slurm_exclusions, "node_states", self.slurm.node_states))
            patches.enter_context(mock.patch("asyncio.to_thread", inline))
            patches.enter_context(mock.patch("os.fsync"))
            yield

    def _run_for(self, seconds):
        until_s = self.queue.now_s + seconds
        while self.queue.now_s < until_s:
            self.queue.run_next()

    # ---- faults ---------------------------------------------------------------------------------

    def _inject(self, fault, machine):
        self._log(f"*** {fault}: {machine.name}")
        if fault in ("power off", "freeze"):
            self._stop_machine(machine, freezes=fault == "freeze")
        elif fault == "scheduler drain":
            machine.in_service = False
        elif fault == "repair":
            if machine.is_faulty or not machine.responds or self.rng.random() < 0.5:
                self._reboot(machine)
            machine.in_service = True
        elif fault == "undrain":
            self.user_drains.discard(machine.name)
            if self.controller is None:
                record_module.ExclusionRecord(self.directory).remove(machine.name)
            self._send(evt.UndrainRequested(node=machine.name))
        elif self.controller is None:
            pass
        elif fault == "requeue":
            self._requeue()
        elif fault == "controller":
            self._start_controller(JobMachine.resume(self.config, self.ledger))
        elif fault == "drain" and machine.agent:
            self.user_drains.add(machine.name)
            self._send(evt.DrainRequested(node=machine.agent, reason="maintenance", by="a user"))
        elif fault == "xid" and machine.agent and machine.responds:
            machine.is_faulty = True
            self._send(evt.SignalSeen(node=machine.agent, slot=0, source="kernel", kind="xid", code=79, severity="critical"))  # fmt: skip

    def _stop_machine(self, machine, *, freezes):
        if not machine.responds:
            return
        machine.responds = False
        machine.is_frozen = freezes
        machine.changed_s = self.queue.now_s
        machine.in_service = False
        if not freezes and self.rng.random() < 0.5:
            self.end_processes(machine)

    def _reboot(self, machine):
        self.end_processes(machine)
        if machine.job != "main":
            self.slurm.cancel(machine.job)
        self.machines[machine.name] = Machine(machine.name, boot_s=int(self.queue.now_s) + 1)

    # ---- the job --------------------------------------------------------------------------------

    def _tick(self):
        self.queue.after(TICK_S, self._tick)
        if self.controller is None:
            self._start_job()
            return
        self.slurm.schedule()
        with contextlib.suppress(StopIteration):
            self.exclusions.synchronize().send(None)
        for machine in self.machines.values():
            self._report(machine)
        self._train()
        if self.controller is not None:
            status = self._status()
            self._check_spares(status)
            self.replacements.update(status)

    def _status(self):
        status = live_status(self.controller.snapshot(), IncidentIndex(), mode="run", started_s=0.0)
        return {**status, "exclusions": self.exclusions.rows(), "node_requests": []}

    def _check_spares(self, status):
        usable = [
            machine.agent
            for machine in self.machines.values()
            if machine.responds or self.queue.now_s < machine.changed_s + NOTICE_S
        ]
        for row in status["workers"]:
            if row["state"] == "warm" and (row["node"] not in usable or row["node"] in status["draining"]):
                self._fail(f"the status counts spare {row['worker']} on {row['node']}")

    def _start_job(self):
        """Start an attempt on any idle nodes, as when Slurm itself has requeued the job."""
        idle = self.slurm.idle()
        if len(idle) < TRAINING_NODES + self.spare_nodes:
            return
        allocation = self.rng.sample(idle, TRAINING_NODES + self.spare_nodes)
        self._log(f"attempt {self.attempt} starts on {[machine.name for machine in allocation]}")
        attempt = SlurmAttempt(
            job="main", restarts=self.attempt, run_dir=str(self.directory), batch_host="", requeue=True,
            nodes=[machine.name for machine in allocation], training_nodes=TRAINING_NODES, checkpoint_dir="",
            failover_s=0.0, save_s=0.0, agent_flags=[], labels={}, exclusions_dir=str(self.directory),
        )  # fmt: skip
        submission = mock.Mock(Submission, gpus_per_node=0)
        self.replacements = replacements.Replacements(
            attempt, submission, BatchOptions(), self.slots, self._log
        )
        self.ledger = []
        self.step = 0
        self._start_controller(JobMachine(self.config))
        for index, machine in enumerate(allocation):
            self.start_agent(machine, "main", machine.name, for_spares=index >= TRAINING_NODES)

    def _start_controller(self, controller):
        self.controller = controller
        self.inbox = deque()
        record = record_module.ExclusionRecord(self.directory)
        self.exclusions = controller_exclusions.ExclusionSync(record, "demo", self._send_later, self._log)
        for machine in self.machines.values():
            if machine.agent:
                self._later(partial(self._join, machine), after_s=0.1)

    def _requeue(self):
        with contextlib.suppress(StopIteration):
            self.exclusions.synchronize().send(None)
        self.controller = None
        self.attempt += 1
        for job in ("main", *self.slurm.excluded):
            self.slurm.cancel(job)

    def _later(self, callback, after_s=0.01):
        controller = self.controller
        self.queue.after(after_s, lambda: self.controller is controller and callback())

    def _send_later(self, event):
        self.inbox.append(event)
        self._later(self._deliver, after_s=0.0)

    def _send(self, event):
        self.inbox.append(event)
        self._deliver()

    def _deliver(self):
        """The real controller has one queue, so no event overtakes another."""
        while self.controller is not None and self.inbox:
            self._step(self.inbox.popleft())

    def _step(self, event):
        for action in self.controller.step(event, self.queue.now_s):
            self._execute(action)
        if self.controller is not None:
            self.timer = timer = object()
            if (due_s := self.controller.next_deadline_s(self.queue.now_s)) is not None:
                self.queue.at(due_s, lambda: self.timer is timer and self._send(evt.Ticked()))

    def _execute(self, action):
        match action:
            case act.Persist():
                self.ledger.append(action)
            case act.Log():
                self._log(action.text)
            case act.EndJob():
                self._requeue()
            case act.ExcludeMachine() | act.LiftExclusion():
                self.exclusions.execute(action)
            case act.StartWorker() if machine := self._machine_of(action.node):
                machine.workers[action.worker] = action.slot
                self._later(partial(self._test_worker, action.worker), self.rng.uniform(1.0, 6.0))
            case act.KillWorker():
                self._later(partial(self._exit, action.worker))
            case act.Probe() if self._machine_of(action.by):
                probed = (machine for machine in self.machines.values() if machine.agent == action.node)
                is_up = any(machine.responds or machine.is_frozen for machine in probed)
                outcome = "reached" if is_up else self.rng.choice(("silent", "refused"))
                self._send_later(evt.ProbeAnswered(node=action.node, by=action.by, outcome=outcome))
            case act.MeasureLink():
                self._send_later(evt.LinkMeasured(node=action.node, to=action.to, bytes_per_s=1 << 30))
            case act.ServeMigration():
                self._reply(evt.MigrationSourceReady(worker=action.worker, target=action.target, address="a"))
            case act.Prepare():
                self._reply(evt.MigrationTargetReady(worker=action.worker, rank=action.rank))

    # ---- agents and workers ---------------------------------------------------------------------

    def _machine_of(self, node):
        return next((item for item in self.machines.values() if item.agent == node and item.responds), None)

    def _host_of(self, worker):
        return next(
            (item for item in self.machines.values() if worker in item.workers and item.responds), None
        )

    def start_agent(self, machine, job, name, *, for_spares):
        machine.job = job
        machine.agent = name
        self.labels[name] = {"keepstep": "spare"} if for_spares else {}
        self._later(partial(self._join, machine), self.rng.uniform(0.5, 5.0))

    def _join(self, machine):
        if not (machine.agent and machine.responds):
            return
        name, workers = machine.agent, tuple(machine.workers)
        self._send(
            evt.AgentJoined(node=name, slots=self.slots, workers=workers, labels=self.labels[name], peer=name)
        )
        for worker in workers:
            self._test_worker(worker)

    def end_processes(self, machine):
        agent = machine.agent
        machine.agent = ""
        machine.workers.clear()
        if agent:
            self._send(evt.AgentDisconnected(node=agent, reason="reset"))

    def _report(self, machine):
        if machine.agent and not machine.responds:
            silent_s = self.queue.now_s - machine.changed_s
            self._send(evt.HeartbeatMissed(node=machine.agent, silent_s=silent_s))
        elif machine.agent:
            severity = "info" if machine.in_service else "warn"
            self._send(evt.SignalSeen(node=machine.agent, source="slurm", kind="state", severity=severity))

    def _reply(self, event):
        if self._host_of(event.worker):
            self._send_later(event)

    def _test_worker(self, worker):
        if machine := self._host_of(worker):
            self._send(evt.SpareChecked(worker=worker, ok=not machine.is_faulty, detail="no such device"))
            if not machine.is_faulty:
                self._send(evt.WorkerIdle(worker=worker, readiness="warm"))

    def _exit(self, worker):
        if machine := self._host_of(worker):
            del machine.workers[worker]
            self._send(evt.WorkerExited(worker=worker, status=-9))

    def _train(self):
        """Take a step if all ranks are alive. If not, one of the others reports a failed collective."""
        state = self.controller and self.controller.state
        if not state or state.newest is None or state.lifecycle.restarting:
            return
        generation = state.newest
        alive = [worker for worker in generation.ranks if self._host_of(worker)]
        if len(alive) < len(generation.ranks):
            if alive:
                self._send(evt.FailureReported(worker=alive[0], generation=generation.number, reason="reset"))
            return
        self.step = state.progress.published + 1
        steps = dict.fromkeys(alive, self.step)
        if state.incident is not None:
            self._send(evt.NodeResumed(node="", generation=generation.number, steps=steps))
        self._send(
            evt.NodeProgressed(node="", generation=generation.number, published=self.step, steps=steps)
        )
