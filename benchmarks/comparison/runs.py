"""Launch each compared system as its users would, inject the scheduled faults and collect the step logs.

All systems are timed by `shared.StepLog`, to which the training processes write one line per applied step.
"""

from __future__ import annotations

import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from keepstep.tools.local_job import JobFailed

HERE = Path(__file__).resolve().parent
RANKS = 3
TIMEOUT_S = 5.0  # collective timeout under torchrun, which is how it detects a hang
RESTARTS = 10  # --max-restarts of torchrun and ft_launcher
SEED = 1
RUN_LIMIT_S = 900.0
POLL_S, MEMORY_EVERY_S, LAST_SHARDS_S = 0.02, 2.0, 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class System:
    """One way to run the job. If `peer`, it needs the peer environment.

    `hang_timeout` says how the system notices a stopped process. The last `steady_steps` give the steady step time.
    They are a whole number of checkpoint intervals, and begin after the last recovery.
    """

    name: str
    title: str
    script: str
    how: str = "torchrun"
    peer: bool = False
    environment: Mapping[str, str] = field(default_factory=dict)
    spares: int = 0
    faults: bool = True
    hang_timeout: str = ""
    steady_steps: int = 30


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """A signal sent to the worker of `rank`, at a random point in the step after `step`."""

    step: int
    rank: int
    signal: signal.Signals

    def __str__(self) -> str:
        return f"{self.signal.name} to rank {self.rank}"


@dataclass(frozen=True, slots=True)
class Step:
    """One applied update for one data shard. Times are monotonic, in seconds."""

    pid: int
    step: int
    shard: int
    begun_s: float
    ended_s: float
    loss: str
    tokens: int


@dataclass(slots=True)
class Outcome:
    """The steps of a run, ordered by end time, and the times of its faults.

    `others_share` is the fraction of all cores used by unrelated processes.
    """

    steps: list[Step] = field(default_factory=list)
    fault_times_s: list[float] = field(default_factory=list)
    peak_bytes: int = 0
    others_share: float = 0.0


class Run:
    """A running system. Leaving the `with` block kills all its processes."""

    def __init__(self, system: System, steps: int, folder: Path, python: Path) -> None:
        self.system, self.folder, self.steps = system, folder, steps
        self.outcome = Outcome()
        self._offsets: dict[Path, int] = {}
        self._cpu_s: dict[int, float] = {}  # by process, when last seen
        own = psutil.Process().cpu_times()
        self._cpu_before_s = own.user + own.system
        self._processes: list[subprocess.Popen[bytes]] = []
        self._python = str(python if system.peer else sys.executable)
        self._script = str(HERE / system.script)
        self._log = (folder / "console.txt").open("wb")
        self._environment = {
            **os.environ,
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": str(HERE.parents[1]),
            "PEERS_STEPS": str(steps),
            "PEERS_FOLDER": str(folder),
            "PEERS_TIMEOUT_S": str(TIMEOUT_S),
            "PEERS_RANKS": str(RANKS),
            **system.environment,
        }
        self._replicas: dict[int, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Run:
        getattr(self, f"_start_{self.system.how}")()
        return self

    def __exit__(self, *_: object) -> None:
        for _again in range(3):  # a process may have started another meanwhile
            family = self._all_processes()
            for process in family:
                _kill(process)
            psutil.wait_procs(family, timeout=10)
        for process in self._processes:
            process.wait(10)
        self._log.close()

    # ---- launching ----

    def _spawn(self, command: Sequence[str], **environment: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=self._log,
            stderr=subprocess.STDOUT,
            env=self._environment | environment,
            start_new_session=True,
        )
        self._processes.append(process)
        return process

    def _start_torchrun(self) -> None:
        # fmt: off
        command = [
            self._python, "-m", "torch.distributed.run", "--nnodes", "1", "--nproc-per-node", str(RANKS),
            "--max-restarts", str(RESTARTS), "--monitor-interval", "0.1",
            "--rdzv-backend", "c10d", "--rdzv-endpoint", f"127.0.0.1:{free_port()}", self._script,
        ]
        # fmt: on
        # With the torchrun agent's store, gloo reads stale keys after a restart (pytorch#135712).
        self._spawn(command, TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1")

    def _start_keepstep(self) -> None:
        # fmt: off
        command = [
            self._python, "-m", "keepstep", "run", "--nproc-per-node", str(RANKS), "--spares", str(self.system.spares),
            "--log-dir", str(self.folder / "run"), self._script,
        ]
        # fmt: on
        self._spawn(command)

    def _start_torchft(self) -> None:
        port = free_port()
        self._environment["RUST_LOG"] = "warn"  # otherwise every replica logs several lines per step
        # fmt: off
        self._spawn([
            str(Path(self._python).with_name("torchft_lighthouse")), "--bind", f"127.0.0.1:{port}",
            "--min_replicas", self.system.environment["PEERS_REPLICAS"],
            "--heartbeat_timeout_ms", "1000", "--join_timeout_ms", "10000", "--quorum_tick_ms", "20",
        ])
        # fmt: on
        self._environment["TORCHFT_LIGHTHOUSE"] = f"http://127.0.0.1:{port}"
        for number in range(RANKS + self.system.spares):
            self._replicas[number] = self._spawn([self._python, self._script])

    def _start_nvrx(self) -> None:
        # Forked workers (--run-path --start-method fork) would not import torch again. But they share the
        # launcher's process group, so the launcher terminates itself at the first restart.
        # fmt: off
        command = [
            self._python, "-m", "nvidia_resiliency_ext.fault_tolerance.launcher",  # this is `ft_launcher`
            "--nnodes", "1", "--nproc-per-node", str(RANKS), "--max-restarts", str(RESTARTS),
            "--rdzv-backend", "c10d", "--rdzv-endpoint", f"127.0.0.1:{free_port()}", "--local-addr", "127.0.0.1",
            "--monitor-interval", "0.1", "--workers-stop-timeout", "0.1", "--ft-workload-check-interval", "0.1",
            "--ft-rank-section-timeouts", f"step:{self._environment['PEERS_TIMEOUT_S']}",
            "--ft-gpu-memory-reclaim-timeout", "0", "--ft-enable-nic-healthcheck", "false",
            "--log-dir", str(self.folder / "run"), self._script,
        ]
        # fmt: on
        self._spawn(command, OTEL_SDK_DISABLED="true")

    # ---- monitoring ----

    def train(self, faults: Sequence[Fault], stall_limit_s: float) -> Outcome:
        """Inject the faults and wait until every shard has finished the last step.

        A system that continues with fewer ranks may finish with fewer shards. Raises JobFailed after
        `stall_limit_s` without a new step, or after RUN_LIMIT_S in all.
        """
        choice = random.Random(SEED)
        ahead, dead = list(faults), set[int]()
        newest_step, newest_s, memory_s = -1, time.monotonic(), 0.0
        last: set[int] = set()
        ended_s = float("inf")
        before, begun_s = busy_s(), time.monotonic()
        while len(last) < RANKS and time.monotonic() < ended_s + LAST_SHARDS_S:
            now_s = time.monotonic()
            over = all(process.poll() is not None for process in self._processes)
            lines = self._poll()
            if (step := max((line.step for line in lines), default=-1)) > newest_step:
                newest_step, newest_s = step, now_s
            late = now_s - newest_s > stall_limit_s or now_s - begun_s > RUN_LIMIT_S
            if late or (over and not lines and not last):
                how = "exited early" if over else f"not done after {now_s - begun_s:.0f} s"
                done = faults[: len(self.outcome.fault_times_s)]
                raise JobFailed(f"{how}: {describe_progress(self.outcome, done, self.steps, now_s)}")
            for line in lines:
                if line.step == self.steps - 1:
                    last.add(line.shard)
                    ended_s = min(ended_s, line.ended_s)
                if (
                    ahead
                    and line.step >= ahead[0].step
                    and line.shard == ahead[0].rank
                    and line.pid not in dead
                ):
                    time.sleep(choice.random() * (line.ended_s - line.begun_s))
                    dead.add(line.pid)
                    fault_s = time.monotonic()
                    if _send_signal(line.pid, ahead[0].signal):
                        self.outcome.fault_times_s.append(fault_s)
                        del ahead[0]
            self._replace_replicas()
            if now_s > memory_s:
                memory_s = now_s + MEMORY_EVERY_S
                self._sample()
            time.sleep(POLL_S)
        self._sample()
        spent_s = busy_s() - before - sum(self._cpu_s.values()) + self._cpu_before_s
        self.outcome.others_share = max(0.0, spent_s) / (time.monotonic() - begun_s) / psutil.cpu_count()
        if ahead:
            raise JobFailed(
                f"finished before {len(ahead)} of the faults could be injected: their ranks were not running"
            )
        self.outcome.steps.sort(key=lambda line: line.ended_s)
        return self.outcome

    def last_output(self, lines: int = 15) -> str:
        text = (self.folder / "console.txt").read_text(errors="replace").splitlines()
        return "\n".join(text[-lines:])

    def _replace_replicas(self) -> None:
        """Restart dead replicas immediately. torchft leaves this to an external supervisor."""
        for number, process in self._replicas.items():
            if process.poll() not in (None, 0):
                self._replicas[number] = self._spawn([self._python, self._script])

    def _poll(self) -> list[Step]:
        new = []
        for path in self.folder.glob("steps-*.jsonl"):
            with path.open("rb") as file:
                file.seek(self._offsets.get(path, 0))
                whole, newline, _ = file.read().rpartition(b"\n")
            self._offsets[path] = self._offsets.get(path, 0) + len(whole) + len(newline)
            new += [Step(*json.loads(line)) for line in whole.splitlines()]
        self.outcome.steps += new
        return new

    def _all_processes(self) -> list[psutil.Process]:
        """Return the processes that have this run's directory in their environment, including orphans."""
        mark, found = str(self.folder), []
        for process in psutil.process_iter():
            try:
                if process.pid != os.getpid() and process.environ().get("PEERS_FOLDER") == mark:
                    found.append(process)
            except (psutil.Error, OSError):  # exited, or owned by another user
                continue
        return found

    def _sample(self) -> None:
        """Sample the total memory (PSS, so shared pages count once) and each process's CPU time."""
        total = 0
        for process in (*self._all_processes(), psutil.Process()):
            try:
                spent = process.cpu_times()
                self._cpu_s[process.pid] = spent.user + spent.system
                total += process.memory_full_info().pss if process.pid != os.getpid() else 0
            except psutil.Error:  # exited
                continue
        self.outcome.peak_bytes = max(self.outcome.peak_bytes, total)


def busy_s() -> float:
    """Return the busy seconds of all cores, including time stolen by the hypervisor."""
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system + times.irq + times.softirq + times.steal)


def describe_progress(outcome: Outcome, faults: Sequence[Fault], steps: int, now_s: float) -> str:
    """Describe how far a failed run got. `faults` are those that were injected."""
    done, newest_s = 0, now_s
    for line in sorted(outcome.steps, key=lambda line: line.ended_s):
        if line.step >= done:
            done, newest_s = line.step + 1, line.ended_s
    summary = f"{done} of {steps} steps"
    if done:
        summary += f", no progress for {now_s - newest_s:.0f} s"
    if faults:
        summary += f", {now_s - outcome.fault_times_s[-1]:.0f} s since fault {len(faults)} ({faults[-1]})"
    return summary


def _send_signal(pid: int, number: signal.Signals) -> bool:
    """Send the signal. Return False if the process has already exited."""
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return False
    return True


def _kill(process: psutil.Process) -> None:
    try:
        process.kill()
    except psutil.NoSuchProcess:
        pass


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
