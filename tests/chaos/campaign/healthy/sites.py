"""The places where a healthy job runs: one node, nodes in network namespaces, or a Slurm cluster."""

from __future__ import annotations

import contextlib
import os
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil

from keepstep.client.job import get_json
from keepstep.errors import KeepstepError
from keepstep.ledger.rundir import RunDirectory
from tests.chaos.campaign.healthy.plan import STORAGE, HealthyJobPlan
from tests.chaos.campaign.machines import OPERATOR, kept_disk
from tests.chaos.campaign.run import LIMIT_S, POLL_S
from tests.integration import slurm
from tests.integration.nodes import NETWORK, network
from tests.schedulers.slurm.submitted import ENDED, Submitted
from tests.support.cluster import END_GRACE_S, LAST_LINES
from tests.support.disks import freezable_disk
from tests.support.job import KEEPSTEP, spawn
from tests.support.lanes import ROOT
from tests.support.needs import skip_or_fail
from tests.support.network import PORT
from tests.support.processes import cut_power
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).parent / "scripts" / "train.py"


def script_command(plan: HealthyJobPlan) -> list[str]:
    return [str(SCRIPT), plan.device, plan.parallel, "protected" if plan.protected else "unprotected"]


def script_variables(folder: Path) -> dict[str, str]:
    return {
        "TEST_CAMPAIGN": str(folder),
        "OMP_NUM_THREADS": "1",
        "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ["PYTHONPATH"]]),
    }


class HealthySite(ABC):
    """A running job. `storage` holds the files that its script saves."""

    run: RunDirectory

    def __init__(self, plan: HealthyJobPlan, folder: Path) -> None:
        self.plan = plan
        self.folder = folder
        self.storage = folder / "storage"
        self._ask = get_json

    @abstractmethod
    def exit_codes(self) -> list[int | None]:
        """Return the code of each command that the user has started, or None while it runs."""

    @abstractmethod
    def output(self) -> str:
        """Return the end of the job's output."""

    def status(self) -> dict[str, Any]:
        """Wait for the newest controller's status."""

        def ask():
            address = self.run.latest().address()
            return address and self._ask(address, "/api/status")

        return self.until(ask, "the controller's status", ignoring=(KeepstepError,))

    def worker(self, rank: int | None) -> dict[str, Any]:
        """Wait for the status's row of a rank or, with None, of a spare."""

        def find():
            return next((row for row in self.status()["workers"] if row["rank"] == rank and row["pid"]), None)

        return self.until(find, f"the process of rank {rank}")

    def until(self, reached: Callable[[], Any], what: str, limit_s: float = LIMIT_S, **options: Any) -> Any:
        """Call `wait_until`, but fail as soon as a part of the job has ended."""
        return wait_until(
            reached,
            limit_s,
            what,
            poll_s=POLL_S,
            ended=lambda: any(code is not None for code in self.exit_codes()),
            details=lambda: f"exit codes: {self.exit_codes()}\n{self.output()}",
            **options,
        )


class LaunchedSite(HealthySite):
    """A job with `keepstep run` on each node, so node 0 hosts the controller. The run directory is in `storage`.

    All launchers write to the pipe `console`, which `console_reader` copies to a file.
    """

    def __init__(self, plan: HealthyJobPlan, folder: Path, stack: contextlib.ExitStack) -> None:
        super().__init__(plan, folder)
        self.run = RunDirectory(self.storage / "run")
        self.launchers: dict[str, subprocess.Popen[bytes]] = {}
        if any(disturbance.kind in STORAGE for disturbance in plan.disturbances):
            stack.enter_context(kept_disk(self.storage, freezable_disk))
        if plan.site == "network":
            self.network = stack.enter_context(network())
        self.console = folder / "console"
        os.mkfifo(self.console)
        self.console_reader = spawn(["cat", str(self.console)], folder / "console.txt", os.environ)
        stack.callback(self._end)
        if plan.site == "network":
            self._launch_nodes()
        else:
            self._launch("node0", (), [f"--nproc-per-node={plan.ranks}"])

    def _launch_nodes(self) -> None:
        self.network.add(OPERATOR)
        self._ask = self.network.ask(OPERATOR)
        for number in range(self.plan.ranks + self.plan.spares):
            name = f"node{number}"
            self.network.add(name)
            options = [
                f"--nnodes={self.plan.ranks}",
                f"--node-rank={number}",
                "--nproc-per-node=1",
                f"--rdzv-endpoint={self.network.hosts['node0']}:{PORT}",
            ]
            self._launch(name, self.network.inside(name), options)

    def _launch(self, name: str, prefix: tuple[str, ...], options: list[str]) -> None:
        # fmt: off
        command = [
            *prefix, *KEEPSTEP, "run", *options, "--spares", str(self.plan.spares),
            "--log-dir", str(self.run.path), "--exclusions-dir", str(self.storage / "excluded-nodes"),
            *script_command(self.plan),
        ]
        # fmt: on
        environment = {**os.environ, **NETWORK, **script_variables(self.folder)}
        self.launchers[name] = spawn(command, self.console, environment, cwd=self.folder)

    def exit_codes(self) -> list[int | None]:
        return [launcher.poll() for launcher in self.launchers.values()]

    def output(self) -> str:
        lines = (self.folder / "console.txt").read_text(errors="replace").splitlines()
        return "\n".join([line for line in lines if line and ": loss " not in line][-LAST_LINES:])

    def processes(self, node: str | None = None) -> list[psutil.Process]:
        """Return the processes of one node, or of all. Preforked workers are no descendants of their launcher."""
        found = []
        for name, launcher in self.launchers.items():
            if node in (None, name) and launcher.poll() is None:
                parent = psutil.Process(launcher.pid)
                found += [parent, *parent.children(recursive=True)]
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                variables = process.environ()
                is_ours = variables.get("TEST_CAMPAIGN") == str(self.folder)
                if is_ours and node in (None, variables.get("KEEPSTEP_NODE")) and process not in found:
                    found.append(process)
        return found

    def _end(self) -> None:
        """End what a failed job has left. Launchers get time to remove their shared memory."""
        for launcher in self.launchers.values():
            launcher.terminate()
        with contextlib.suppress(TimeoutError):
            wait_until(lambda: None not in self.exit_codes(), END_GRACE_S, error=TimeoutError)
        cut_power(self.processes())
        self.console_reader.kill()
        for process in (*self.launchers.values(), self.console_reader):
            process.wait(LIMIT_S)
        self.console.unlink()


class SlurmSite(HealthySite):
    """A job of `keepstep submit slurm`, on a cluster of its own."""

    def __init__(self, plan: HealthyJobPlan, folder: Path, stack: contextlib.ExitStack) -> None:
        super().__init__(plan, folder)
        if reason := slurm.missing():
            skip_or_fail("slurmctld", reason)
        # All test clusters share /dev/shm and their nodes' names, so concurrent jobs need different names.
        name = f"healthy{os.getpid()}"
        self.job = Submitted.start(
            stack.enter_context(slurm.slurm(folder / "slurm")),
            folder,
            f"--name={name}",
            f"--nodes={plan.ranks}",
            f"--spare-nodes={plan.spares}",
            "--nproc-per-node=1",
            *script_command(plan),
            **script_variables(folder),
            # Slurm suspends only its own descendants, so nothing may be preforked.
            TEST_PREFORK_SOCKET="",
            KEEPSTEP_PRELOAD="",
            KEEPSTEP_FINGERPRINT="",
        )
        self.run = RunDirectory(self.job.run.path.with_name(f"{name}-{self.job.id}"))
        self.job.run = self.run

    def exit_codes(self) -> list[int | None]:
        assert self.job.field("Restarts") == "0", f"the job was requeued:\n{self.output()}"
        state = self.job.field("JobState")
        return [int(state != "COMPLETED") if state in ENDED else None]

    def output(self) -> str:
        return "\n".join(self.job.output().splitlines()[-LAST_LINES:])


@contextlib.contextmanager
def started(plan: HealthyJobPlan, folder: Path) -> Iterator[HealthySite]:
    """Start the job. Afterwards, end all its processes and remove its namespaces and disks."""
    with contextlib.ExitStack() as stack:
        yield (SlurmSite if plan.site == "slurm" else LaunchedSite)(plan, folder, stack)
