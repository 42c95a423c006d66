"""Start the processes of one run, and end all of them afterwards."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Sequence
from pathlib import Path

import psutil

from keepstep.ledger.rundir import RunDirectory
from keepstep.platforms.gpu_sharing import SHARED_GPUS_VARIABLE, torchrun_arguments
from keepstep.tools.local_job import processes_with
from tests.support.job import KEEPSTEP, spawn
from tests.support.waiting import wait_until
from tests.transparent.harness.job import JobDescription
from tests.transparent.harness.servers import prefork_socket

ROOT = Path(__file__).parents[3]
SOCKET_VARIABLE = "TEST_PROBE_SOCKET"  # as in probe.py, which must not be imported here
START_S = 60.0
END_GRACE_S = 10.0


class Launch:
    """One run of a job in `folder`: the script's files in `outputs/`, and Keepstep's in `run*/`."""

    def __init__(self, job: JobDescription, folder: Path) -> None:
        self.job, self.folder = job, folder
        self.outputs, self.run_dir = folder / "outputs", folder / "run"
        self.name = f"t{uuid.uuid4().hex[:12]}"  # also the probe's socket, which marks this run's processes
        self._commands: dict[str, subprocess.Popen[bytes]] = {}
        self.outputs.mkdir(parents=True, exist_ok=self.outputs.is_symlink())
        for name, content in job.inputs.items():
            (self.outputs / name).parent.mkdir(parents=True, exist_ok=True)
            (self.outputs / name).write_bytes(content)
        self._environment = _environment(job) | {SOCKET_VARIABLE: self.name}

    def start_torchrun(self) -> None:
        if self.job.launcher:
            self._start("launcher", self.job.command)
            return
        # With this variable and -u, tests/prefork forks torchrun itself as it forks torchrun's workers.
        self._environment["TORCHELASTIC_RUN_ID"] = self.name
        torchrun = (
            sys.executable,
            "-u",
            "-m",
            "torch.distributed.run",
            "--nproc-per-node",
            str(self.job.ranks),
        )
        rendezvous = ("--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1")
        command = self.job.command
        if gpus := self._environment.get(SHARED_GPUS_VARIABLE):
            command = torchrun_arguments(int(gpus), [sys.executable, "-u", *command])
        self._start("launcher", [*torchrun, *rendezvous, *command])

    def start_keepstep(self) -> None:
        job = self.job
        per_node = job.ranks // job.nodes
        common = ("--job", self.name)
        if not job.launcher:
            common += ("--nproc-per-node", str(per_node))
        if job.checkpoints is not None:
            common += ("--checkpoint-dir", str(job.checkpoints))
        if job.nodes == 1:
            where = ("--spares", str(job.spares), "--log-dir", str(self.run_dir))
            self._start("launcher", [*KEEPSTEP, "run", *common, *where, *job.options, *job.command])
            return
        where = ("--bind", "127.0.0.1:0", "--run", str(self.run_dir), "--nnodes", str(job.nodes))
        spares = ("--spares", str(job.spares * per_node))
        self._start(
            "launcher", [*KEEPSTEP, "controller", *common, *where, *spares, *job.options, *job.command]
        )
        join = ("--join", self._controller_url(), "--token-file", str(self.run_dir / "token"))
        for number in range(job.nodes + job.spares):
            node = f"node{number}"
            own = ("--node", node, "--slots", str(per_node), "--advertise", f"127.0.0.{number + 2}")
            role = ("--spare-node",) if number >= job.nodes else ()
            logs = ("--log-dir", str(self.folder / f"run-{node}"))
            self._start(node, [*KEEPSTEP, "agent", *join, *own, *role, *logs])

    @property
    def exit_code(self) -> int | None:
        return self._commands["launcher"].poll()

    def processes(self, node: str | None = None) -> list[psutil.Process]:
        """Return the live processes of this run, or of one node with its agent first."""
        found = processes_with(**{SOCKET_VARIABLE: self.name}, **({"TEST_NODE": node} if node else {}))
        agent = self._commands[node].pid if node else None
        return sorted(found, key=lambda process: process.pid != agent)

    def send_signal(self, number: int, *, launcher_only: bool) -> None:
        launcher = self._commands["launcher"]
        others = [] if launcher_only else [one for one in self.processes() if one.pid != launcher.pid]
        for process in (launcher, *others):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def leftovers(self) -> list[str]:
        """Describe the processes that are still running some time after the job has ended."""
        with contextlib.suppress(AssertionError):
            wait_until(lambda: not self.processes(), END_GRACE_S, poll_s=0.05)
            return []
        return [str(process) for process in self.processes()]

    def end(self) -> None:
        for command in self._commands.values():
            command.send_signal(signal.SIGINT)  # lets an agent remove its shared memory
        deadline_s = time.monotonic() + END_GRACE_S
        for command in self._commands.values():
            with contextlib.suppress(subprocess.TimeoutExpired):
                command.wait(max(0.0, deadline_s - time.monotonic()))
        for process in self.processes():
            with contextlib.suppress(psutil.Error):
                process.kill()
        for command in self._commands.values():
            command.wait(END_GRACE_S)

    def _start(self, name: str, command: Sequence[str]) -> None:
        console = self.folder / f"{name}.txt"
        console.write_bytes(b"")
        variables = {key: value.replace("{node}", name) for key, value in self._environment.items()}
        self._commands[name] = spawn(command, console, variables | {"TEST_NODE": name}, cwd=self.outputs)

    def _controller_url(self) -> str:
        return wait_until(
            RunDirectory(self.run_dir).address,
            START_S,
            "the controller to start",
            poll_s=0.05,
            ended=lambda: self.exit_code is not None,
            details=(self.folder / "launcher.txt").read_text,
        ).url


def _environment(job: JobDescription) -> dict[str, str]:
    paths = [str(ROOT), str(ROOT / "tests" / "prefork"), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    variables = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(dict.fromkeys(filter(None, paths))),
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "HF_HUB_OFFLINE": "1",
    }
    for name in ("TEST_PREFORK_SOCKET", "KEEPSTEP_PRELOAD"):  # set by the `prefork` fixture of other tests
        variables.pop(name, None)
    if job.preload is not None and os.environ.get("KEEPSTEP_TEST_PRELOAD") != "0":
        variables["TEST_PREFORK_SOCKET"] = prefork_socket(tuple(job.preload))
        variables["KEEPSTEP_PRELOAD"] = "torch"
    return variables | dict(job.environment)
