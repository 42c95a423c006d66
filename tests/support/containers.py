"""A job on nodes shaped like those of a GPU cluster: containers on a management network and several rails.

Every node runs the same `keepstep run` command as PID 1 of its own PID namespace, with its own /dev/shm and
the same host name. Only the environment names the rails.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import uuid
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from keepstep.agent.workers import cleanup
from keepstep.ledger.rundir import RunDirectory
from tests.support.cluster import LAST_LINES, Process
from tests.support.fabric import RailFabric
from tests.support.job import KEEPSTEP, read_ledger
from tests.support.needs import skip_or_fail
from tests.support.network import PORT
from tests.support.waiting import wait_until

CONTAINER = (
    *("unshare", "--pid", "--fork", "--kill-child", "--mount-proc"),
    *("sh", "-c", 'mount -t tmpfs shm /dev/shm && exec "$@"', "sh"),
)
TIMEOUT_S = 300.0


class ContainerJob:
    """One launcher on each host of `net`, which must be named node0, node1 and so on. All work in `folder`.

    Attributes:
        leader: The node whose controller is queried.
    """

    def __init__(
        self, net: RailFabric, folder: Path, arguments: Sequence[str], environment: Mapping[str, str]
    ) -> None:
        self.net, self.folder = net, folder
        self.leader = next(iter(net.hosts))
        self.launchers: dict[str, Process] = {}
        self._name = f"k{uuid.uuid4().hex[:12]}"
        self._arguments = arguments
        self._environment = {**os.environ, "OMP_NUM_THREADS": "1", "KEEPSTEP_JOB_TOKEN": uuid.uuid4().hex}
        self._environment |= environment
        # The server that forks other tests' workers is outside the containers.
        self._environment.pop("TEST_PREFORK_SOCKET", None)
        self._environment.pop("KEEPSTEP_PRELOAD", None)

    def __enter__(self) -> ContainerJob:
        trial = subprocess.run([*CONTAINER, "true"], capture_output=True, text=True)
        if trial.returncode != 0:
            skip_or_fail("iproute2", f"cannot create a PID namespace: {trial.stderr.strip()}")
        with contextlib.ExitStack() as unfinished:
            unfinished.push(self)
            for rank, node in enumerate(self.net.hosts):
                command = [
                    *(*self.net.inside(node), *CONTAINER, *KEEPSTEP, "run", "--job", self._name),
                    *("--rdzv-endpoint", f"{self.net.hosts[self.leader]}:{PORT}", "--node-rank", str(rank)),
                    *("--log-dir", str(self.folder / node), *self._arguments),
                ]
                self.launchers[node] = Process(command, self.folder, node, self._environment)
            unfinished.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        for node in self.launchers:
            self.kill(node)
        # No later agent removes the socket directories of another PID namespace.
        for folder in cleanup.SOCKETS.glob(f"{cleanup.PREFIX}*"):
            if self._name in str(cleanup._segment_dir_of(folder)):
                shutil.rmtree(folder, ignore_errors=True)

    def kill(self, node: str) -> None:
        """Kill a container. The kernel ends all its processes with the first."""
        self.launchers[node].process.kill()
        self.launchers[node].process.wait()

    def kill_rank(self, rank: int) -> None:
        row = next(row for row in self.status()["workers"] if row["rank"] == rank)
        for process in psutil.Process(self.launchers[row["node"]].process.pid).children(recursive=True):
            with contextlib.suppress(OSError):
                if (
                    f"\t{process.pid}\t{row['pid']}\nNSpgid"
                    in Path(f"/proc/{process.pid}/status").read_text()
                ):
                    process.kill()
                    return
        raise AssertionError(f"rank {rank} has no process: {row}")

    def follow_failover(self) -> None:
        """Wait for a controller on another node, and query that one from now on."""
        found = self.until(lambda: [*self.folder.glob("*/controller-*/controller.json")], "a new controller")
        self.leader = found[0].parents[1].name

    @property
    def run_dir(self) -> RunDirectory:
        return RunDirectory(self.folder / self.leader).latest()

    def status(self) -> dict[str, Any]:
        address = self.until(self.run_dir.address, "the controller's address")
        return self.net.ask(self.leader)(address, "/api/status")

    def ledger(self, kind: str) -> list[dict[str, Any]]:
        return read_ledger(self.run_dir.path, kind)

    def nodes_of_ranks(self) -> list[str]:
        rows = [row for row in self.status()["workers"] if row["rank"] is not None]
        return [row["node"] for row in sorted(rows, key=lambda row: row["rank"])]

    def last_output(self) -> str:
        return "\n".join(
            "\n".join([f"--- {node}", *launcher.output.splitlines()[-2 * LAST_LINES :]])
            for node, launcher in self.launchers.items()
        )

    def until(self, condition: Callable[[], Any], what: str) -> Any:
        return wait_until(
            condition,
            TIMEOUT_S,
            what,
            poll_s=0.2,
            ended=lambda: all(launcher.exit_code is not None for launcher in self.launchers.values()),
            details=self.last_output,
        )

    def exit_code(self) -> int | None:
        """Wait for the job to end."""
        self.until(lambda: self.launchers[self.leader].exit_code is not None, "the end of the job")
        return self.launchers[self.leader].exit_code
