"""Start and end the GPU test's jobs on all of its nodes.

Under `keepstep submit`, each node runs `keepstep doctor --gpu` as the only rank of that node. Node 0 runs the test, and
the others start the jobs that it announces. They exchange small files in the test's folder, which they all share:

| File | Writer | Content |
|---|---|---|
| `gpus-NODE` | Each node | Its number of GPUs, or the driver's error |
| `ready-NODE` | Each node | Its `NodeReport` before the first job |
| `error-NODE` | Each node | Its first `GpuEvent` that stops the test, as soon as it is seen |
| `start-N` | Node 0 | Job N and its port, or null after the last job |
| `end-N` | Node 0 | Whether job N is stuck |
| `ended-N-NODE` | Each node | Its `NodeReport`, once the processes of its Nth ended job are gone and their stacks and state are written |

On a single node, several threads may each run a job.
"""

from __future__ import annotations

import contextlib
import hmac
import json
import os
import socket
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from keepstep.agent.workers.cleanup import remove_stale
from keepstep.config.addresses import Endpoint
from keepstep.config.auth import TOKEN_VARIABLE
from keepstep.config.gpu_count import visible_gpus
from keepstep.errors import KeepstepError, UsageError, in_short
from keepstep.inputs.redaction import Redactor
from keepstep.ledger.rundir import RunDirectory, new_token
from keepstep.ledger.store import LedgerReader
from keepstep.system import private_files
from keepstep.tools.doctor.gpu.gpu_watch import ANSWER_S, GpuWatch
from keepstep.tools.doctor.gpu.machine import COMMANDS_S, describe_machine, describe_state
from keepstep.tools.doctor.gpu.node_results import GpuEvent, NodeReport
from keepstep.tools.doctor.gpu.stuck_processes import DUMPS_S, abort_with_stacks
from keepstep.tools.doctor.gpu.time_limit import GpuTestLimit, poll
from keepstep.tools.local_job import JobFailed, LaunchedJob
from keepstep.wire.transport.tls import TlsFiles

INHERITED_SETTINGS = ("KEEPSTEP_PRELOAD", "KEEPSTEP_STATE_TRANSPORT", "KEEPSTEP_TIMEOUTS")
EXIT_S = 15.0
OTHER_NODES_S = EXIT_S + DUMPS_S + COMMANDS_S + ANSWER_S
_JOB_ENVIRONMENT = {
    "KEEPSTEP_CONFIG": os.devnull,
    "KEEPSTEP_DRAIN_GRACE": "0",  # all nodes end a job at once, so its ranks have nowhere to migrate
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
    "PYTHONFAULTHANDLER": "1",
    "NCCL_DEBUG": "INFO",
    "NCCL_DEBUG_SUBSYS": "INIT,BOOTSTRAP,ENV,GRAPH",  # others log each collective
}


class FabricError(Exception):
    """A node has seen an error after which the test must leave the GPUs alone."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuJobPlan:
    """One job of the test. Its run directory is called `name`."""

    name: str
    module: str
    arguments: Sequence[str]
    ranks_per_node: int
    spares: int
    environment: Mapping[str, str]


class GpuTestNodes:
    """This node's view of all nodes. The constructor creates the test's folder, or raises UsageError."""

    def __init__(self, log_dir: Path, limit: GpuTestLimit) -> None:
        environ = os.environ
        is_submitted = "KEEPSTEP_WORKER" in environ and environ.get("LOCAL_WORLD_SIZE") == "1"
        self.count = int(environ["WORLD_SIZE"]) if is_submitted else 1
        self.index = int(environ["RANK"]) if is_submitted else 0
        self.token = environ["KEEPSTEP_TOKEN"] if is_submitted else new_token()
        self._limit = limit
        self._lock = threading.Lock()  # guards the two counts, and the order of the reports
        self._job_number = 0
        self._ended_jobs = 0
        self._environment = {**_JOB_ENVIRONMENT, TOKEN_VARIABLE: self.token}
        if is_submitted and (tls := TlsFiles.from_environment()):
            self._environment |= tls.environment()
        if is_submitted and "KEEPSTEP_ADVERTISE" in environ:
            self._environment["KEEPSTEP_ADVERTISE"] = environ["KEEPSTEP_ADVERTISE"]

        # All nodes must find the same name, and a new one each time, even if the user provides the token.
        attempt = [
            environ.get(name) for name in ("KEEPSTEP_JOB", "MASTER_PORT", "TORCHELASTIC_RESTART_COUNT")
        ]
        suffix = hmac.digest(self.token.encode(), repr(attempt).encode(), "sha256").hex()[:8]
        self.folder = log_dir.resolve() / f"doctor-gpu-{suffix}"
        self._messages = self.folder / "messages"
        self._own_folder = self.folder / f"node-{self.index}"
        self._watch = GpuWatch(self._own_folder / "gpu-events.jsonl", self._announce_error)
        try:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._messages.mkdir(exist_ok=True)
        except OSError as error:
            raise UsageError(f"cannot write to --log-dir {log_dir}: {in_short(error)}") from None

    def prepare(self, redactor: Redactor) -> None:
        """Describe this node, start to watch its GPUs, and announce them. Raises OSError or GpuTestStopped."""
        describe_machine(self._own_folder, redactor, self._limit.wait)
        self._watch.start()
        self._send(f"ready-{self.index}", asdict(self._watch.report(self._limit.wait)))

        # In the background, because a faulty driver may never answer.
        def count() -> None:
            try:
                self._send(f"gpus-{self.index}", visible_gpus())
            except UsageError as error:
                self._send(f"gpus-{self.index}", str(error))

        threading.Thread(target=count, name="keepstep-gpu-count", daemon=True).start()

    def gpus_per_node(self) -> int:
        """Return the number of GPUs that each node has. Raises JobFailed or GpuTestStopped."""
        if not self._limit.wait(lambda: not self._nodes_without("gpus"), self._limit.job_s):
            raise JobFailed(
                f"nodes {self._nodes_without('gpus')} did not report their GPUs: their driver hangs, or they do "
                f"not share --log-dir {self.folder.parent}"
            )
        counts = [self._read(f"gpus-{node}") for node in range(self.count)]
        for node, count in enumerate(counts):
            if isinstance(count, str):
                raise JobFailed(f"node {node}: {count}" if self.count > 1 else count)
        if len(set(counts)) > 1:
            raise JobFailed(f"the nodes have different numbers of visible GPUs: {counts}")
        return int(counts[0])

    def reports(self) -> list[NodeReport]:
        """Return the newest report of each node that has sent one."""
        sent = self._sent()
        prefixes = [*(f"ended-{number}" for number in reversed(range(self._ended_jobs))), "ready"]
        newest = (
            next((name for prefix in prefixes if (name := f"{prefix}-{node}") in sent), None)
            for node in range(self.count)
        )
        return [NodeReport.of_json(self._read(name)) for name in newest if name]

    def silent_nodes(self) -> list[int]:
        """Return the nodes that have not reported after the last job."""
        return self._nodes_without(f"ended-{self._ended_jobs - 1}" if self._ended_jobs else "ready")

    def fabric_error(self) -> GpuEvent | None:
        """Return the first error that stops the test, on any node."""
        events = [GpuEvent(**self._read(name)) for name in self._sent() if name.startswith("error-")]
        return min(events, key=lambda event: event.time_s, default=None)

    def check_fabric(self) -> None:
        """Raise FabricError if a node has seen one."""
        if self.fabric_error() is not None:
            raise FabricError

    @contextlib.contextmanager
    def running(self, plan: GpuJobPlan) -> Iterator[LaunchedJob]:
        """Run a job on all nodes, from node 0. The job counts as stuck if the block raises, except for FabricError."""
        self._limit.check()
        self.check_fabric()
        with self._lock:
            number = self._job_number
            self._job_number += 1
        with socket.socket() as probe:
            probe.bind(("", 0))
            port = probe.getsockname()[1]
        self._send(f"start-{number}", {"plan": asdict(plan), "port": port})
        with self._launch(plan, port) as job:
            is_stuck = True
            try:
                yield job
                is_stuck = False
            except FabricError:
                is_stuck = False  # a job that still runs can end its collectives first
                raise
            finally:
                if status := job.status():
                    (self.folder / f"{plan.name}.status.json").write_text(json.dumps(status, indent=1))
                self._send(f"end-{number}", is_stuck)
                self._end(job, is_stuck=is_stuck)
                _export_ledger(job.run_dir)
                self._limit.wait_in_cleanup(lambda: not self.silent_nodes(), OTHER_NODES_S)

    def release(self) -> None:
        """Tell the other nodes that no job follows, and stop watching the GPUs."""
        self._watch.close()
        with contextlib.suppress(OSError):  # they have their own time limit
            self._send(f"start-{self._job_number}", None)

    def follow(self) -> None:
        """Run this node's part of each job that node 0 announces. Raises GpuTestStopped."""
        while start := self._receive(f"start-{self._job_number}"):
            with self._launch(GpuJobPlan(**start["plan"]), start["port"]) as job:
                is_stuck = True
                try:
                    is_stuck = self._receive(f"end-{self._job_number}")
                finally:
                    self._end(job, is_stuck=is_stuck)
            self._job_number += 1

    def _launch(self, plan: GpuJobPlan, port: int) -> LaunchedJob:
        placement = ["--standalone"]
        if self.count > 1:
            endpoint = Endpoint(os.environ["MASTER_ADDR"], port)
            placement = [f"--nnodes={self.count}", f"--node-rank={self.index}", f"--rdzv-endpoint={endpoint}"]
        job = LaunchedJob(
            plan.module,
            plan.arguments,
            module=True,
            ranks=plan.ranks_per_node,
            spares=plan.spares,
            run_dir=self.folder / plan.name,
            environment={**self._environment, **plan.environment},
            placement=placement,
            console_name=f"{plan.name}.node-{self.index}",
        )
        self._watch.begin_job(plan.name, job.console_path)
        return job

    def _end(self, job: LaunchedJob, *, is_stuck: bool) -> None:
        if not is_stuck:
            job.terminate()
            self._limit.wait_in_cleanup(lambda: job.exit_code is not None, EXIT_S)
        if processes := job.processes():
            stacks = abort_with_stacks(processes)
            poll(lambda: job.exit_code is not None, 1.0)
            remove_stale()  # the agent could not free its shared memory
            path = self.folder / f"{job.run_dir.name}.node-{self.index}.stacks.txt"
            path.write_text(stacks, errors="replace")
        describe_state(self._own_folder / f"after-{job.run_dir.name}", self._limit.wait_in_cleanup)
        with self._lock:
            report = self._watch.report(self._limit.wait_in_cleanup)
            self._send(f"ended-{self._ended_jobs}-{self.index}", asdict(report))
            self._ended_jobs += 1
        self._watch.end_job(job.run_dir.name)

    def _announce_error(self, event: GpuEvent) -> None:
        self._send(f"error-{self.index}", asdict(event))

    def _send(self, name: str, value: object) -> None:
        private_files.replace(self._messages / name, json.dumps(value))

    def _read(self, name: str) -> Any:
        return json.loads((self._messages / name).read_text())

    def _receive(self, name: str) -> Any:
        self._limit.wait(lambda: name in self._sent(), self._limit.limit_s)
        return self._read(name)

    def _nodes_without(self, prefix: str) -> list[int]:
        sent = self._sent()
        return [node for node in range(self.count) if f"{prefix}-{node}" not in sent]

    def _sent(self) -> set[str]:
        # NFS remembers for up to a minute that a name was missing, but checks a directory when it is opened.
        return set(os.listdir(self._messages))


def drop_job_settings() -> None:
    """Clear job settings, so that the test neither joins a real job nor posts to its webhook."""
    if "KEEPSTEP_NCCL_ERROR_HANDLING_DEFAULT" in os.environ:  # set by the submitted job, not by the user
        os.environ.pop("TORCH_NCCL_ASYNC_ERROR_HANDLING", None)
    for name in list(os.environ):
        if name.startswith(("KEEPSTEP_", "PET_", "TORCHELASTIC_")) and name not in INHERITED_SETTINGS:
            del os.environ[name]
    os.environ.pop("CUDA_DEVICE_MAX_CONNECTIONS", None)  # the test runs with the default, and with 1
    os.environ.pop("NCCL_DEBUG_FILE", None)  # NCCL then writes to the workers' logs


def _export_ledger(run_dir: Path) -> None:
    """Write a job's ledger as text, which can be redacted. A job under torchrun has none."""
    with contextlib.suppress(KeepstepError), LedgerReader(RunDirectory(run_dir).ledger) as reader:
        lines = [json.dumps([entry.time_s, entry.kind, entry.value()]) + "\n" for entry in reader.stream()]
        run_dir.with_suffix(".ledger.jsonl").write_text("".join(lines))
