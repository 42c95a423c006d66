"""Helpers that run one `keepstep run` per node, as with torchrun, all on this machine."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil

from keepstep.client.job import status_of
from keepstep.client.step_reports import RunReports
from keepstep.ledger.rundir import RunDirectory
from keepstep.tools.local_job import workers_of
from tests.integration.jobs import DDP, HOT, SCRIPT, environment
from tests.support.job import Job, free_port
from tests.support.step_reports import merge, read_reports
from tests.support.waiting import wait_until


class Launchers:
    """One launcher per node. The command lines differ only in node rank, rack and address.

    The first two nodes run one rank each, and the rest have only spares. `racks` has one entry per node.
    """

    def __init__(
        self, folder: Path, racks: Sequence[str], *, spares: int, options: Sequence[str] = ()
    ) -> None:
        self.folder, self.racks = folder, racks
        self.options = ("--spares", str(spares), *options)
        self.job = f"l{os.getpid()}-{time.monotonic_ns():x}"
        self.port = free_port()
        self.token = folder / "job.token"
        self.token.touch(mode=0o600)
        self.token.write_text("a-token-of-these-tests-only")
        self.nodes = [Job(self.run_dir(node), folder / f"{node}.txt", 60) for node in range(len(racks))]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}  # each node's latest launcher

    def start(self, node: int) -> None:
        command = [
            *(sys.executable, "-m", "keepstep", "run", "--nnodes", "2", "--nproc-per-node", "1"),
            *(
                "--slots",
                "1",
                "--node-rank",
                str(node),
                "--labels",
                f"rack={self.racks[node]}",
                *self.options,
            ),
            *("--rdzv-endpoint", f"127.0.0.1:{self.port}", "--advertise", f"127.0.0.{node + 2}"),
            *("--rdzv-id", self.job, "--token-file", str(self.token), "--log-dir", str(self.run_dir(node))),
            *(str(SCRIPT), *DDP, *HOT, "--step-s", "0.02", "--permit", str(self.folder / "permit")),
        ]
        self.processes[node] = self.nodes[node].launch(command, environment(), cwd=self.folder)

    def run_dir(self, node: int) -> Path:
        return self.folder / f"run-{node}"

    def output(self, node: int) -> str:
        return self.nodes[node].output

    def hot_spares(self) -> int:
        run = RunDirectory(self.run_dir(0))
        rows = status_of(run).get("workers", ()) if run.address() is not None else ()
        return sum(row["rank"] is None and row["state"] == "hot" for row in rows)

    def reports(self) -> RunReports:
        return merge([read_reports(self.run_dir(node)) for node in self.processes])

    def reached(self, step: int) -> bool:
        lines = self.reports().lines
        return len(lines) == 2 and all(one[-1].step >= step for one in lines.values())

    def ledger(self, kind: str) -> list[dict[str, object]]:
        return self.nodes[0].ledger(kind)

    def until(self, reached: Callable[[], object], what: str) -> None:
        wait_until(reached, 60, what, poll_s=0.05, details=self.logs)

    def logs(self) -> str:
        return "\n".join(f"--- node {node}\n{self.output(node)}" for node in self.processes)

    def end(self) -> None:
        for file in self.folder.rglob("controller-*/controller.json"):  # controllers started by a failover
            if (address := RunDirectory(file.parent).address()) is not None:
                with contextlib.suppress(psutil.Error):
                    psutil.Process(address.pid).kill()
        for node, process in self.processes.items():
            for one in (*workers_of(self.run_dir(node)).values(), process):
                with contextlib.suppress(psutil.Error):
                    one.kill()
            process.wait()
