"""The two processes of one or more nodes: the shipped agents, and a host that runs their workers as groups of threads."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import gc
import json
import os
import signal
import sys
import threading
from collections.abc import Callable
from multiprocessing.connection import Connection
from types import SimpleNamespace
from typing import Any

from benchmarks.simulated_job import backends, tensors, thread_groups
from benchmarks.simulated_job.rank import SimulatedWorker
from benchmarks.simulated_job.workload import RANKS_PER_NODE, ModelTable
from keepstep.agent.agent import Agent
from keepstep.agent.config import AgentConfig
from keepstep.agent.workers import cleanup
from keepstep.agent.workers.environment import worker_environment
from keepstep.agent.workers.log_files import log_paths
from keepstep.agent.workers.pool import NodeWorkers
from keepstep.agent.workers.process import Process
from keepstep.transparent.collectives import watcher
from keepstep.transparent.tensors import peers
from keepstep.wire import codec
from keepstep.wire.signals import STACKS_SIGNAL
from keepstep.worker.process import stop_signal
from keepstep.worker.process.connections import agent_client
from keepstep.worker.session.recovery import recovery_steps

# A thread that waits for the GIL wakes at this interval, and there are thousands.
_SWITCH_INTERVAL_S = 2.0
_LARGE_BYTES = 1 << 12


class _HostedProcess(Process):
    """The agent's view of a worker in the host."""

    def __init__(self, host: Connection, host_pid: int, worker: int, on_exit: Callable[[], None]) -> None:
        super().__init__(host_pid, 0, on_exit)
        self._host = host
        self._worker = worker

    def owns(self, pid: int) -> bool:
        return self.alive and pid == self.pid

    def send(self, number: int) -> None:
        self._host.send(("signal", self._worker, number))

    def forward(self, number: int, grace_s: float, *, wrapper: bool) -> None:
        self.send(number)

    def kill(self) -> None:
        self.send(signal.SIGKILL)

    def note_exit(self, status: int) -> None:
        self.status = status
        self._ended.set()
        self._on_exit()


def start_workers_in(host: Connection, host_pid: int) -> None:
    """Make this process's agents start their workers in the host."""
    processes: dict[int, _HostedProcess] = {}

    def on_exit_report() -> None:
        worker, status = host.recv()
        processes.pop(worker).note_exit(status)

    async def spawn(workers: NodeWorkers, spec: Any, placement: Any, child: None) -> Process:
        asyncio.get_running_loop().add_reader(host.fileno(), on_exit_report)
        number = placement.worker
        async with workers._logs.opened(*log_paths(placement.run_dir, number)):
            host.send(
                ("start", number, worker_environment(spec, placement, workers._token, tls=workers._tls))
            )
        processes[number] = _HostedProcess(host, host_pid, number, functools.partial(workers._ended, number))
        return processes[number]

    NodeWorkers._spawn = spawn
    NodeWorkers._spare_child = lambda *arguments: contextlib.nullcontext()
    NodeWorkers.prestart_successor = lambda *arguments: None
    # These read the directories and processes of the whole machine, which here has those of all nodes.
    cleanup.remove_stale = list
    cleanup.users_of = lambda segment_dir: []


async def run_agents(configs: list[AgentConfig]) -> None:
    await asyncio.gather(*(Agent(config).run() for config in configs))


def share_decoded_values() -> None:
    """Let this host's ranks share the addresses, announcements and replica sets that they all decode, and never change.

    That saves gigabytes. The ranks of the other hosts show what it costs to decode them.
    """
    decode = codec.decode
    decode_large = functools.lru_cache(maxsize=8)(decode)
    codec.decode = lambda data: decode_large(bytes(data)) if len(data) > _LARGE_BYTES else decode(data)
    shared_json = SimpleNamespace(dumps=json.dumps, loads=functools.cache(json.loads))
    peers.json = shared_json
    recovery_steps.json = shared_json


def host_workers(agent: Connection, probe: Connection, table: ModelTable, fabric_path: str) -> None:
    """Run workers for the agent until it exits. Each request on `probe` is answered with their CPU times."""
    _prepare_host(table)
    groups: dict[int, thread_groups.ThreadGroup] = {}
    sending = threading.Lock()

    def report_exit(worker: int, status: int) -> None:
        with sending:
            agent.send((worker, status))

    def answer_probes() -> None:
        while probe.recv():
            probe.send({worker: group.cpu_s() for worker, group in groups.copy().items()})

    def run_worker(environment: dict[str, str]) -> None:
        SimulatedWorker(environment, table, fabric_path).run()

    threading.Thread(target=answer_probes, daemon=True).start()
    while True:
        match agent.recv():
            case ("start", worker, environment):
                os.environ.update(environment)  # what is read from there is equal on the node
                if len(groups) % RANKS_PER_NODE == RANKS_PER_NODE - 1:
                    gc.collect()  # frees what the exits of processes would have freed
                groups[worker] = thread_groups.ThreadGroup(functools.partial(report_exit, worker))
                groups[worker].start(functools.partial(run_worker, environment))
            case ("signal", worker, number):
                groups[worker].exit(-number)


def _prepare_host(table: ModelTable) -> None:
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    thread_groups.install()
    backends.install()
    tensors.install(table)
    # The rest belongs to a whole process or to a GPU.
    signal.signal(STACKS_SIGNAL, signal.SIG_IGN)
    atexit.register = _do_nothing
    stop_signal.defer = _do_nothing
    stop_signal.deliver = _do_nothing
    agent_client.LivenessSockets = _do_nothing
    watcher.tolerate_graph_capture = _do_nothing


def _do_nothing(*arguments: Any) -> None:
    pass
