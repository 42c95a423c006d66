"""A multi-node job on one machine, for tests and benchmarks, built from the real CLI commands.

Each node has its own agent, directory and address. Signals go to a whole node: the agent and everything that
it started, found through their environment. This module uses no controller internals.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from keepstep.client.job import get_json
from keepstep.client.step_reports import ReportReader, RunReports
from keepstep.ledger.rundir import Address, RunDirectory
from keepstep.tools.local_job import JobFailed, starting
from tests.support.job import read_ledger, spawn
from tests.support.step_reports import merge
from tests.support.waiting import wait_until

POLL_S = 0.02
END_GRACE_S = 20.0
LAST_LINES = 25
Ask = Callable[[Address, str], Any]  # queries the controller, like `keepstep.client.job.get_json`


class Process:
    """A command that runs in its own session and writes its output to a file."""

    def __init__(
        self, command: Sequence[str], folder: Path, name: str, environment: Mapping[str, str]
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.console = folder / f"{name}.console.txt"
        with starting() as unfinished:
            self.process = spawn(command, self.console, environment, cwd=folder)
            unfinished.callback(self.end)

    @property
    def output(self) -> str:
        return self.console.read_text(errors="replace")

    @property
    def exit_code(self) -> int | None:
        return self.process.poll()

    def end(self) -> None:
        if self.process.poll() is None:
            self.process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(END_GRACE_S)
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()


class Node:
    """One node: an agent, a directory, and an address in 127.0.0.0/8 or in its network namespace."""

    def __init__(
        self, cluster: Cluster, name: str, address: str, slots: int, labels: Mapping[str, str], *, spare: bool
    ) -> None:
        self.name, self.address, self.slots, self.labels = name, address, slots, dict(labels)
        self.spare = spare
        self.folder = cluster.folder / name
        self.run_dir = self.folder / "run"
        self.reader = ReportReader(self.run_dir)
        self.prefix: tuple[str, ...] = ()  # command prefix, such as `ip netns exec ...`
        self._cluster = cluster
        self.agent: Process | None = None

    def start(self, *options: str) -> None:
        """Start or restart the agent."""
        labels = ",".join(f"{key}={value}" for key, value in self.labels.items())
        # fmt: off
        command = [
            *self.prefix, sys.executable, "-m", "keepstep", "agent",
            "--join", self._cluster.url, "--token-file", str(self._cluster.token_file),
            "--node", self.name, "--slots", str(self.slots),
            *(("--advertise", self.address) if self.address else ()),
            "--log-dir", str(self.run_dir), *(("--labels", labels) if labels else ()),
            *(("--spare-node",) if self.spare else ()), *options,
        ]
        # fmt: on
        self.agent = Process(command, self.folder, "agent", self._cluster.environment)

    # ---- inspection ----

    def processes(self) -> list[psutil.Process]:
        """Return all processes of the node. The agent is first, so that it dies before it can report the
        others.
        """
        found = self._cluster.processes_of(self.name)
        if self.agent is not None and self.agent.exit_code is None:
            with contextlib.suppress(psutil.NoSuchProcess):
                agent = psutil.Process(self.agent.process.pid)
                mine = {process.pid for process in found}
                found = [
                    one for one in (agent, *agent.children(recursive=True)) if one.pid not in mine
                ] + found
        return found

    def workers(self) -> dict[int, psutil.Process]:
        """Return the process of each live worker."""
        found: dict[int, psutil.Process] = {}
        for process in self._cluster.processes_of(self.name):
            with contextlib.suppress(
                psutil.Error, OSError, KeyError
            ):  # an exiting process has no environment
                if os.getsid(process.pid) == process.pid:
                    found.setdefault(int(process.environ()["KEEPSTEP_WORKER"]), process)
        return found

    # ---- fault injection ----

    def kill(self, processes: Sequence[psutil.Process] | None = None) -> float:
        """Send SIGKILL to all processes of the node, and return the Unix time.

        Pass `processes` if they were looked up in advance.
        """
        return self._signal_all(signal.SIGKILL, processes)

    def stop(self) -> float:
        """Send SIGSTOP to all processes of the node, and return the Unix time."""
        return self._signal_all(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal_all(signal.SIGCONT)

    def _signal_all(self, number: signal.Signals, processes: Sequence[psutil.Process] | None = None) -> float:
        victims = [process.pid for process in (self.processes() if processes is None else processes)]
        at_s = time.time()
        for pid in victims:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        return at_s

    def end(self) -> None:
        """Terminate all processes of the node."""
        if self.agent is not None:
            self.resume()
            if self.agent.exit_code is None:
                self.agent.process.send_signal(signal.SIGINT)  # SIGTERM would drain the node first
            self.agent.end()
        for process in self.processes():
            with contextlib.suppress(psutil.Error):
                process.kill()


class Cluster:
    """A multi-node job. Leaving the `with` block terminates all its processes.

    To run the controller in a network namespace, pass `controller_prefix` for its command and `get_json` to query
    it.
    """

    def __init__(
        self,
        folder: Path,
        script: Sequence[str],
        *,
        nodes: int = 2,
        min_nodes: int = 0,
        ranks_per_node: int = 2,
        spares: int = 0,
        options: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        bind: str = "127.0.0.1:0",
        controller_prefix: Sequence[str] = (),
        get_json: Ask = get_json,
    ) -> None:
        self.folder = folder
        self.ranks = nodes * ranks_per_node
        self.job = f"c{os.getpid()}-{time.monotonic_ns():x}"
        self.environment = {**os.environ, "OMP_NUM_THREADS": "1", **(environment or {})}
        self.run = RunDirectory(folder / "controller" / "run")
        self.nodes: dict[str, Node] = {}
        self._prefix = tuple(controller_prefix)
        self._ask = get_json
        # fmt: off
        self._command = [
            sys.executable, "-m", "keepstep", "controller", "--bind", bind, "--run", str(self.run.path),
            "--job", self.job, "--nnodes", f"{min_nodes}:{nodes}" if min_nodes else str(nodes),
            "--nproc-per-node", str(ranks_per_node),
            "--spares", str(spares), *options, *script,
        ]
        # fmt: on
        self.controller = self._start(self._command)
        try:
            self.wait_until(lambda: self.run.address() is not None, 60, "the controller's address")
        except BaseException:  # such as KeyboardInterrupt; the caller cannot clean up yet
            self.controller.end()
            raise
        found = self.run.address()
        assert found is not None
        self.url = found.url
        self.token = found.token
        self.token_file = folder / "token"
        self.token_file.touch(mode=0o600)
        self.token_file.write_text(found.token)

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        for node in self.nodes.values():
            node.end()
        if self.controller.exit_code is None:
            os.kill(self.controller.process.pid, signal.SIGCONT)
        self.controller.end()
        for process in self.processes_of(None):
            with contextlib.suppress(psutil.Error):
                process.kill()

    def _start(self, command: Sequence[str]) -> Process:
        return Process([*self._prefix, *command], self.folder / "controller", "controller", self.environment)

    def add(
        self,
        name: str,
        *,
        slots: int,
        address: str | None = None,
        spare: bool = False,
        labels: Mapping[str, str] | None = None,
        prefix: Sequence[str] = (),
        start: bool = True,
    ) -> Node:
        """Add a node. Its address defaults to the next one in 127.0.0.0/8; with "", the agent chooses."""
        own = f"127.0.0.{len(self.nodes) + 2}" if address is None else address
        node = self.nodes[name] = Node(self, name, own, slots, labels or {}, spare=spare)
        node.prefix = tuple(prefix)
        if start:
            node.start()
        return node

    # ---- inspection ----

    def processes_of(self, node: str | None) -> list[psutil.Process]:
        """Return the workers of `node` (of all nodes if None) and their children, found by environment."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                theirs = process.environ()
                is_ours = theirs.get("KEEPSTEP_JOB") == self.job
                if (
                    is_ours
                    and node in (None, theirs.get("KEEPSTEP_NODE"))
                    and process.status() != psutil.STATUS_ZOMBIE
                ):
                    found.append(process)
        return found

    def reports(self) -> RunReports:
        """Return the step reports of all ranks, merged across nodes."""
        for node in self.nodes.values():
            node.reader.poll()
        return merge([node.reader.reports for node in self.nodes.values()])

    def step_of(self, rank: int) -> int:
        """Return the newest step that a rank has reported, or -1."""
        lines = self.reports().lines.get(rank)
        return lines[-1].step if lines else -1

    def status(self) -> dict[str, Any]:
        """Return the controller's job status."""
        found = self.run.address()
        assert found is not None, self.last_output()
        answer: dict[str, Any] = self._ask(found, "/api/status")
        return answer

    def node_of_rank(self, rank: int) -> Node:
        """Return the node that currently runs `rank`."""
        row = next(row for row in self.status()["workers"] if row["rank"] == rank)
        return self.nodes[row["node"]]

    def spares(self) -> list[str]:
        """Return the states of the spares, such as "hot"."""
        return [str(row["state"]) for row in self.status()["workers"] if row["rank"] is None]

    def ledger(self, kind: str | None = None) -> list[dict[str, Any]]:
        """Return the bodies of the ledger entries of `kind` (all if None), oldest first."""
        return read_ledger(self.run.path, kind)

    def worker_logs(self) -> str:
        parts = [
            f"--- {node.name} {path.name}\n{path.read_text(errors='replace')}"
            for node in self.nodes.values()
            for path in sorted((node.run_dir / "logs").glob("*.stderr"))
        ]
        return "\n".join(parts)

    def last_output(self) -> str:
        """Return the last output lines of the controller and agents."""
        sources = [("controller", self.controller)] if hasattr(self, "controller") else []
        sources += [(name, node.agent) for name, node in self.nodes.items() if node.agent is not None]
        parts = [f"--- {name}\n" + "\n".join(one.output.splitlines()[-LAST_LINES:]) for name, one in sources]
        return "\n".join(parts)

    # ---- waiting ----------------------------------------------------------------------------------

    def wait_until(
        self, reached: Callable[[], object], timeout_s: float, what: str, poll_s: float = POLL_S
    ) -> None:
        """Poll until `reached()` is true. Raises JobFailed on timeout."""
        wait_until(reached, timeout_s, what, poll_s=poll_s, details=self.last_output, error=JobFailed)

    def wait_for_step(self, step: int, timeout_s: float = 90.0) -> None:
        """Wait until every rank has reported `step`."""

        def reached() -> bool:
            lines = self.reports().lines
            return len(lines) == self.ranks and all(ranks[-1].step >= step for ranks in lines.values())

        self.wait_until(reached, timeout_s, f"step {step}")

    def wait_for_spares(self, states: Sequence[str], timeout_s: float = 90.0) -> None:
        """Wait until the spares are in these states and setup is over: until then, a failure restarts all ranks."""
        self.wait_until(lambda: self.spares() == list(states), timeout_s, f"spares {states}", poll_s=0.2)
        self.wait_until(lambda: self.status()["state"] != "setup", timeout_s, "the end of the setup")

    def wait_for_exit(self, timeout_s: float = 120.0) -> int:
        """Wait for the controller to exit, and return its exit code."""
        self.wait_until(
            lambda: self.controller.exit_code is not None, timeout_s, "the job to end", poll_s=0.1
        )
        assert self.controller.exit_code is not None
        return self.controller.exit_code

    # ---- the controller -----------------------------------------------------------------------------

    def restart_controller(self) -> None:
        """Run the controller's command again, after it has exited."""
        self.controller = self._start(self._command)

    def signal_controller(self, number: signal.Signals) -> None:
        os.kill(self.controller.process.pid, number)

    def address(self) -> Address | None:
        return self.run.address()
