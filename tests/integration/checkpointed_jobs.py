"""Launch one command with --checkpoint-dir again and again, on one node or two, and stop it from outside."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

from keepstep.agent.workers import cleanup
from keepstep.errors import KeepstepError
from keepstep.tools.local_job import workers_of
from tests.integration.jobs import environment
from tests.support.job import KEEPSTEP, Job, free_port
from tests.support.processes import cut_power
from tests.support.waiting import wait_until

SCRIPTS = Path(__file__).parent / "scripts"
MODES = {"model-aware": SCRIPTS / "stoppable_aware.py", "transparent": SCRIPTS / "stoppable.py"}
DEADLINE_S = 120.0


class CheckpointedJob(Job):
    """Two ranks of `stoppable.py`. They train slowly until `finish`. Nodes share the run directory."""

    def __init__(self, folder: Path, mode: str, parallel: str) -> None:
        super().__init__(folder / "run", folder / "launch-0.txt", DEADLINE_S)
        self.folder = folder
        self.script = (str(MODES[mode]), parallel)
        self.checkpoints = self.run_dir / "checkpoints"  # inside the run directory, which each launch reuses
        self._launches = 0
        self._name = f"c{os.getpid()}-{time.monotonic_ns():x}"
        self._token = folder / "job.token"
        self._token.touch(mode=0o600)
        self._token.write_text("a-token-of-these-tests-only")
        (folder / "slow").touch()

    def __enter__(self) -> CheckpointedJob:
        return self

    def __exit__(self, *error: object) -> None:
        self.kill()

    # ---- launching ----

    def start(self, *options: str, nodes: int = 1) -> None:
        """Run `keepstep run` on each node, after cutting the power to whatever is still running."""
        self._begin()
        if nodes == 1:
            self._spawn("run", "--nproc-per-node", "2", *self._job(options))
            return
        shared = ("--nnodes", "2", "--rdzv-endpoint", _free_address(), "--token-file", str(self._token))
        for node in range(nodes):
            own = ("--node-rank", str(node), "--advertise", f"127.0.0.{node + 2}")
            self._spawn("run", *shared, *own, *self._job(options))

    def start_with_controller(self, *options: str, agent: Sequence[str] = ()) -> None:
        """Run a controller, which is the first launcher, and two agents."""
        self._begin()
        address, token = _free_address(), ("--token-file", str(self._token))
        self._spawn("controller", "--nnodes", "2", "--bind", address, *token, *self._job(options))
        for node in range(2):
            own = ("--node", f"node{node}", "--advertise", f"127.0.0.{node + 2}")
            self._spawn("agent", "--join", address, *token, "--log-dir", str(self.run_dir), *own, *agent)

    def _begin(self) -> None:
        self.kill()
        self.launchers, self._launches = [], self._launches + 1
        self.console = self.folder / f"launch-{self._launches}.txt"

    def _job(self, options: Sequence[str]) -> tuple[str, ...]:
        places = ("--log-dir", str(self.run_dir), "--checkpoint-dir", str(self.checkpoints))
        return ("--job", self._name, *places, *options, *self.script)

    def _spawn(self, *words: str) -> None:
        self.launch([*KEEPSTEP, *words], environment(), cwd=self.folder)

    # ---- observing ----

    def status(self) -> dict[str, Any]:
        """Return the live status, or {} if the controller does not answer."""
        try:
            found = super().status() if "all ranks start at" in self.output else {}
        except KeepstepError:
            return {}
        return found if found.get("live") else {}

    def notes(self, event: str) -> list[dict[str, Any]]:
        """Return the checkpoint notes of one kind in the current ledger."""
        return [
            one for one in self.ledger("note") if (one["about"], one.get("event")) == ("checkpoint", event)
        ]

    def train(self, steps: int = 4) -> None:
        """Wait until the job is protected, and has then committed this many steps."""
        self.until(lambda: self.status().get("state") == "running")
        first = self.until(self.status)["published"]
        self.until(lambda: self.status().get("published", 0) >= first + steps)

    def rank(self, rank: int) -> psutil.Process:
        return psutil.Process(self.until(self.status)["workers"][rank]["pid"])

    # ---- ending ----

    def processes(self, launchers: Sequence[subprocess.Popen[bytes]] | None = None) -> list[psutil.Process]:
        """Return the launchers, their workers and all descendants, as a scheduler sees them."""
        pids = [one.pid for one in (self.launchers if launchers is None else launchers) if one.poll() is None]
        roots = [
            *map(psutil.Process, pids),
            *(workers_of(self.run_dir).values() if launchers is None else ()),
        ]
        found = list(roots)
        for root in roots:
            with contextlib.suppress(psutil.Error):
                found += root.children(recursive=True)
        return list(dict.fromkeys(found))

    def send(self, number: signal.Signals, processes: Sequence[Any]) -> None:
        for process in processes:
            with contextlib.suppress(psutil.Error):
                process.send_signal(number)

    def kill(self) -> None:
        """Cut the power."""
        cut_power(self.processes())
        for launcher in self.launchers:
            launcher.wait()
        # A killed process of low priority may still be exiting, and a new one may have missed the list. Either
        # would make the next launcher take the job for running.
        segments = cleanup.SHARED_MEMORY / f"{cleanup.PREFIX}{self._name}"
        wait_until(lambda: cleanup.kill_users_of(segments), 60, "the job's processes to end")

    def finish(self) -> dict[str, str]:
        """Let the job run to its end, and return each rank's digest."""
        (self.folder / "slow").unlink(missing_ok=True)
        assert not any(self.exit_codes()), self.output
        text = "".join(path.read_text() for path in (self.run_dir / "logs").glob("*.stdout"))
        digests = dict(re.findall(r"digest (\d) (\w+)", text))
        assert len(digests) == 2, self.output
        return digests


def _free_address() -> str:
    return f"127.0.0.1:{free_port()}"
