"""Stop one job again and again while it cannot reach its next step, and check it against torchrun.

A job passes if each stop saves the last committed step, and its validations and final weights equal the baseline's.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from tests.chaos.campaign.stops.plan import StopPlan
from tests.integration.checkpointed_jobs import CheckpointedJob
from tests.integration.jobs import environment

SCRIPTS = Path(__file__).parent / "scripts"
STEPS_PER_LAUNCH = 60  # they are slow, so that the job does not finish before its stop
BASELINE_LIMIT_S = 600.0
# Some held ranks outlive SIGTERM, which would only make the campaign longer.
OPTIONS = ("--spares", "1", "--shutdown-timeout", "2")


class StopCampaign:
    """One job. `totals` counts its stops as faults."""

    def __init__(
        self, plan: StopPlan, folder: Path, totals: Counter[str], log: Callable[[str], object]
    ) -> None:
        self._plan = plan
        self._folder = folder
        self._totals = totals
        self._log = log
        self._arguments = (plan.parallel, plan.device, str(STEPS_PER_LAUNCH * (len(plan.holds) + 1)))
        self._results: set[str] = set()
        self._job: CheckpointedJob

    def run(self) -> None:
        """Raise AssertionError if the job fails a check."""
        plan = self._plan
        self._folder.mkdir(parents=True)
        with CheckpointedJob(self._folder, plan.mode, plan.parallel) as self._job:
            script = SCRIPTS / ("plain.py" if plan.mode == "transparent" else "aware.py")
            self._job.script = (str(script), *self._arguments, *["handler"] * plan.has_handler)
            for hold in plan.holds:
                self._stop_during(hold)
            (self._folder / "slow").unlink()
            self._job.start(*OPTIONS)
            self._job.finish()
            self._results |= _results_in(self._printed())
        expected = _results_in(self._baseline())
        assert self._results == expected, sorted(self._results ^ expected)[:10]
        self._totals.update(jobs=1, identical=1)

    def _stop_during(self, hold: str) -> None:
        job = self._job
        job.start(*OPTIONS)
        job.train()
        if self._plan.parallel == "fsdp":
            job.until(lambda: job.status().get("mirrors", {}).get("covered") == 2, "the mirrors")
        (self._folder / f"hold-{hold}").touch()
        step = int(job.until(self._held_step, "the hold"))
        if hold == "recovery":
            (self._folder / "hold-setup").touch()
            job.rank(1).kill()
            job.until(lambda: (job.status().get("incident") or {}).get("generations"), "a replacement")

        began_s = time.monotonic()
        job.process.terminate()
        (saved,) = job.until(lambda: job.notes("saved"), "the save")
        self._log(f"  {hold}: saved step {saved['step']} after {time.monotonic() - began_s:.0f} s")
        assert job.exit_codes() == [128 + signal.SIGTERM], job.output
        assert saved["step"] == step and "the same command resumes" in job.ledger("end")[0]["reason"], (
            job.output
        )
        # On GPUs, a script that could see an aborted collective's output is kept from running at all.
        if self._plan.has_handler and hold == "sleep" and self._plan.device == "cpu":
            assert "handled 1" in self._printed(), job.output
        self._results |= _results_in(self._printed())
        self._totals.update(faults=1)
        for order in self._folder.glob("hold-*"):
            order.unlink()
        for log in self._logs():
            log.unlink()

    def _held_step(self) -> str | None:
        """Return the committed steps, once both ranks have seen the order."""
        steps = dict(re.findall(r"^held (\d) (\d+)$", self._printed(), re.M))
        return steps["0"] if len(steps) == 2 else None

    def _logs(self) -> list[Path]:
        return list((self._job.run_dir / "logs").glob("worker-*.stdout"))

    def _printed(self) -> str:
        return "".join(log.read_text() for log in self._logs())

    def _baseline(self) -> str:
        # fmt: off
        command = [
            sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2",
            "--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1",
            os.fspath(SCRIPTS / "plain.py"), *self._arguments,
        ]
        # fmt: on
        done = subprocess.run(
            command,
            cwd=self._folder,
            env=environment(GLOO_SOCKET_IFNAME="lo"),
            capture_output=True,
            text=True,
            timeout=BASELINE_LIMIT_S,
        )
        assert done.returncode == 0, f"the baseline failed:\n{done.stderr}"
        return done.stdout


def _results_in(printed: str) -> set[str]:
    return set(re.findall(r"^(?:validated|digest) .*$", printed, re.M))
