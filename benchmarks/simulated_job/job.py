"""Runs one simulation: the job starts, is verified, loses a node, resumes, and saves a checkpoint as it stops."""

from __future__ import annotations

import asyncio.sslproto
import ctypes
import functools
import gc
import ipaddress
import multiprocessing
import os
import secrets
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import psutil
import torch

from benchmarks.simulated_job import node
from benchmarks.simulated_job.clock import SharedClock
from benchmarks.simulated_job.fabric import SimulatedFabric
from benchmarks.simulated_job.rank import PEER_LOST
from benchmarks.simulated_job.traffic import TrafficPeaks
from benchmarks.simulated_job.workload import RANKS_PER_NODE, ModelTable
from keepstep.agent.config import AgentConfig
from keepstep.agent.workers import cleanup, limits
from keepstep.cli.main import main as keepstep_main
from keepstep.client import job as client
from keepstep.core.state.nodes import SPARE_LABEL
from keepstep.ledger.rundir import RunDirectory
from keepstep.system import private_files
from keepstep.wire.transport.tls import TlsFiles
from tests.support.certificates import Authority

_PHASE_TIMEOUT_S = 300.0  # simulated time
_PROGRESS_INTERVAL_S = 30.0
_MIN_FREE_BYTES = 1 << 30
_STEPS_UNTIL_PROTECTED = 4
_LEADING_NODES = 4
_NODES_PER_PROCESS = 4  # one each would take over 30 GB at full size
_FIRST_NODE_ADDRESS = ipaddress.IPv4Address("127.1.0.1")
_PR_SET_PDEATHSIG = 1
_PR_SET_THP_DISABLE = 41
_M_ARENA_MAX = -8
_TLS_BUFFER_BYTES = 16 << 10  # per connection
_FORK = multiprocessing.get_context("fork")


class SimulatedJobError(Exception):
    """The job has not done what it should."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulatedJobResult:
    """The measurements of a simulation that has passed.

    Attributes:
        recovery_cpu_s: By kind of process, the most CPU time that one used from the loss to the resumption.
        extra_sockets: The most that a rank has, beyond one mesh of the world and the script's gloo groups.
        traffic: See `TrafficPeaks`.
    """

    recovery_cpu_s: dict[str, float]
    extra_sockets: int
    traffic: dict[str, int]


@dataclass(frozen=True, slots=True)
class _NodeProcesses:
    agent: BaseProcess
    host: BaseProcess
    probe: Connection
    node_count: int


class SimulatedJob:
    """A job of at least eight `nodes` and one spare node, with its files in `folder`. Run it in a process without threads."""

    def __init__(self, nodes: int, folder: Path) -> None:
        self._node_count = nodes
        self._ranks = nodes * RANKS_PER_NODE
        self._folder = folder
        self._run_dir = RunDirectory(folder / "run")
        self._clock = SharedClock()
        self._fabric = SimulatedFabric(str(folder / "fabric"), self._ranks, self._check)
        self._traffic = TrafficPeaks(nodes + 1)
        self._processes: list[BaseProcess] = []
        self._nodes: dict[str, _NodeProcesses] = {}  # by the first of their nodes
        self._began_s = self._clock.now_s()
        self._begin_phase("starting")

    def run(self) -> SimulatedJobResult:
        """Run all phases, and end all processes. Raises SimulatedJobError if the job fails."""
        try:
            self._launch()
            self._await_verification()
            result = self._lose_node()
            self._save_and_stop()
            return result
        finally:
            for process in self._processes:
                process.kill()
            for process in self._processes:
                process.join()
            self._fabric.close()
            cleanup.remove_stale()

    # ---- the phases -----------------------------------------------------------------------------

    def _launch(self) -> None:
        folder = self._folder
        limits.raise_open_files()
        torch.set_num_threads(1)
        table = ModelTable()
        tls = Authority(folder / "authority").issue("node")
        private_files.replace(folder / "token", secrets.token_hex(32))
        (folder / "train.py").touch()
        security = [f"--token-file={folder}/token", f"--tls-cert={tls.cert}", f"--tls-key={tls.key}"]
        security.append(f"--tls-ca={tls.ca}")
        _save_memory_in_forks()
        self._fork("clock", self._clock.drive)
        size = [f"--nnodes={self._node_count}", f"--nproc-per-node={RANKS_PER_NODE}"]
        protection = [f"--spares={RANKS_PER_NODE}", f"--checkpoint-dir={folder}/checkpoints"]
        command = ["controller", f"--run={self._run_dir}", *size, *protection, *security, "train.py"]
        self._controller = self._fork("controller", functools.partial(_run_command, command))
        self._wait_until(self._run_dir.address_file.exists)
        configs = [self._agent_config(number, tls) for number in range(self._node_count + 1)]
        # The nodes with most work have processes of their own. Those are the first, which has the store, the
        # controller's followers, the lost node with its backup nodes, and the spare node.
        middle = self._node_count // 2
        alone = [*configs[:_LEADING_NODES], *configs[middle : middle + 3], configs[-1]]
        sharing = [config for config in configs if config not in alone]
        for config in alone:
            self._start_nodes([config], table)
        for first in range(0, len(sharing), _NODES_PER_PROCESS):
            self._start_nodes(sharing[first : first + _NODES_PER_PROCESS], table)

    def _agent_config(self, number: int, tls: TlsFiles) -> AgentConfig:
        name = _node_name(number)
        return AgentConfig(
            controller_url=client.controller_of(self._run_dir).url.replace("http", "ws", 1) + "/agent",
            token=(self._folder / "token").read_text(),
            node=name,
            slots=RANKS_PER_NODE,
            run_dir=self._folder / name,
            # With addresses of their own, nodes count as other machines, and some follow the controller.
            advertise=str(_FIRST_NODE_ADDRESS + number),
            labels=dict([SPARE_LABEL]) if number == self._node_count else {},
            tls=tls,
            host_controller=_refuse_failover,
        )

    def _start_nodes(self, configs: list[AgentConfig], table: ModelTable) -> None:
        name = configs[0].node
        to_host, to_agents = _FORK.Pipe()
        probe, probed = _FORK.Pipe()

        def run_host() -> None:
            if len(configs) > 1:
                node.share_decoded_values()
            node.host_workers(to_agents, probed, table, str(self._folder / "fabric"))

        def run_agents() -> None:
            self._traffic.install(len(self._nodes))
            assert host.pid is not None
            node.start_workers_in(to_host, host.pid)
            asyncio.run(node.run_agents(configs))

        host = self._fork(name, run_host)
        self._nodes[name] = _NodeProcesses(self._fork(name, run_agents), host, probe, len(configs))
        for connection in (to_host, to_agents, probed):
            connection.close()

    def _await_verification(self) -> None:
        self._fabric.await_ranks()
        self._begin_phase("training until the job is verified")
        for _ in range(_STEPS_UNTIL_PROTECTED):
            self._fabric.run_step()
        if not all(arrival["knows_replicas"] for arrival in self._fabric.await_ranks()):
            raise SimulatedJobError("some ranks have not learned their replica sets")
        self._train_until_protected()
        self._wait_until(lambda: self._status()["verification"]["verified"])

    def _train_until_protected(self) -> None:
        while not self._is_protected():
            self._fabric.run_step()
            self._fabric.await_ranks()

    def _is_protected(self) -> bool:
        """Unlike a real rank, a simulated one does not turn protection off while it lacks a mirror."""
        status = self._status()
        return status["protection"]["on"] and status["mirrors"]["covered"] == self._ranks

    def _lose_node(self) -> SimulatedJobResult:
        before = self._fabric.await_ranks()
        self._begin_phase("recovering from the loss of a node")
        lost = self._nodes.pop(_node_name(self._node_count // 2))
        cpu_before_s = self._cpu_times_s()
        lost.agent.kill()
        lost.host.kill()
        self._fabric.release(PEER_LOST)
        self._fabric.run_step()
        after = self._fabric.await_ranks()
        self._wait_until(lambda: self._incidents()[-1]["closed_s"])
        busiest_s: dict[str, float] = {}
        for key, cpu_s in self._cpu_times_s().items():
            kind, _ = key
            busiest_s[kind] = max(busiest_s.get(kind, 0.0), cpu_s - cpu_before_s.get(key, 0.0))
        outcomes = [(incident["resolution"], incident["steps_lost"]) for incident in self._incidents()]
        if outcomes != [("rebuilt", 0)]:
            raise SimulatedJobError(f"expected one recovery without a lost step, but got {outcomes}")
        return SimulatedJobResult(
            recovery_cpu_s=busiest_s,
            traffic=self._traffic.read(),
            extra_sockets=max(arrival["extra_sockets"] for arrival in before + after),
        )

    def _save_and_stop(self) -> None:
        self._begin_phase("saving")
        self._train_until_protected()
        self._controller.terminate()
        while not self._fabric.run_step():  # until the barrier carries the request
            pass
        while self._controller.is_alive():
            self._check(may_end=True)
            self._controller.join(1.0)
        command = ["checkpoint", "verify", str(self._folder / "checkpoints")]
        verification = self._fork("verify", functools.partial(_run_command, command))
        verification.join(_PHASE_TIMEOUT_S)
        if verification.exitcode != 0:
            raise SimulatedJobError(
                f"there is no valid checkpoint: {(self._folder / 'verify.log').read_text()}"
            )

    # ---- processes and waits --------------------------------------------------------------------

    def _fork(self, name: str, main: Callable[[], object]) -> BaseProcess:
        def run() -> None:
            ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            os.chdir(self._folder)
            with open(f"{name}.log", "ab") as log:
                os.dup2(log.fileno(), sys.stdout.fileno())
                os.dup2(log.fileno(), sys.stderr.fileno())
            self._clock.install()
            main()

        process = _FORK.Process(target=run)
        process.start()
        self._processes.append(process)
        return process

    def _cpu_times_s(self) -> dict[tuple[str, object], float]:
        """Return the CPU time so far, by the kind and the name of each process."""
        times_s: dict[tuple[str, object], float] = {("controller", ""): _cpu_s(self._controller)}
        for running in self._nodes.values():
            running.probe.send(True)
        for name, running in self._nodes.items():
            times_s["agent", name] = _cpu_s(running.agent) / running.node_count
            self._wait_until(running.probe.poll)
            times_s |= {("rank", worker): cpu_s for worker, cpu_s in running.probe.recv().items()}
        return times_s

    def _status(self) -> dict[str, Any]:
        return client.status_of(self._run_dir, most=1)

    def _incidents(self) -> list[dict[str, Any]]:
        return client.incidents_of_run(self._run_dir)

    def _begin_phase(self, name: str) -> None:
        self._phase = name
        self._phase_began_s = self._clock.now_s()
        self._show_progress()

    def _show_progress(self) -> None:
        self._shown_s = time.monotonic()
        simulated_s = self._clock.now_s() - self._began_s
        elapsed = f"{self._shown_s - self._began_s:.0f} s, {simulated_s:.0f} s simulated"
        print(f"{self._ranks} ranks: {self._phase} ({elapsed})", file=sys.stderr, flush=True)

    def _wait_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            due_s = self._clock.now_s() + 0.5
            while self._clock.now_s() < due_s:
                self._check()
                time.sleep(0.1)

    def _check(self, *, may_end: bool = False) -> None:
        if time.monotonic() - self._shown_s > _PROGRESS_INTERVAL_S:
            self._show_progress()
        if self._clock.now_s() - self._phase_began_s > _PHASE_TIMEOUT_S:
            raise SimulatedJobError(f"the job is still {self._phase} after {_PHASE_TIMEOUT_S:.0f} s")
        if not may_end and not self._controller.is_alive():
            raise SimulatedJobError(f"the job has ended while {self._phase}")
        if psutil.virtual_memory().available < _MIN_FREE_BYTES:
            raise SimulatedJobError(
                f"this machine has too little free memory for {self._ranks} simulated ranks"
            )


def _node_name(number: int) -> str:
    return f"node{number:04}"


async def _refuse_failover(directory: Path) -> None:
    raise SimulatedJobError("a follower has taken the controller for dead")


def _save_memory_in_forks() -> None:
    """Make the forks fit on one machine. Each would otherwise keep tens of megabytes that it hardly uses."""
    libc = ctypes.CDLL(None)
    libc.prctl(_PR_SET_THP_DISABLE, 1, 0, 0, 0)
    libc.mallopt(_M_ARENA_MAX, 1)
    # asyncio fills a buffer of this size for each TLS connection, and has no public setting for it.
    asyncio.sslproto.SSLProtocol.max_size = _TLS_BUFFER_BYTES
    gc.freeze()  # a collection in a child would copy every page


def _run_command(arguments: list[str]) -> None:
    sys.argv = ["keepstep", *arguments]
    keepstep_main()


def _cpu_s(process: BaseProcess) -> float:
    times = psutil.Process(process.pid).cpu_times()
    return times.user + times.system
