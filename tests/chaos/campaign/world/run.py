"""Run one job whose files and machines change between faults, and check it against torchrun.

A job passes if it exits with code 0, loses no step except in a power cut, and has the baseline's weights after every
step and its files at the end. Only a fault after a change that the status has named may alter the weights, and its
incident must not be `bit_exact`.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from keepstep.errors import KeepstepError
from keepstep.exit_codes import EXIT_RECOVERY_FAILED, EXIT_USAGE
from keepstep.ledger.incidents import read_incidents
from tests.chaos.campaign.run import LIMIT_S, POLL_S, read_results
from tests.chaos.campaign.world.allocation import Allocation
from tests.chaos.campaign.world.plan import EDITS, RANKS, WorldJobPlan, WorldRound
from tests.chaos.campaign.world.project import LIBRARY, START_STEP, TOKENS, Project
from tests.support.job import KEEPSTEP, spawn
from tests.support.mock_service import mock_service
from tests.support.shared_storage.server import serving
from tests.support.users import give_to_user

SETTLING_STEPS = 3
NOTICE_STEPS = 10  # the last step must be one that no rank has reached
STEPS_BEFORE_POWER_CUT = 8  # in which the script writes rows and a sample
OUTAGE_S = 30.0
REPAIR_S = 8.0  # what Keepstep gets to make its files again after a cleanup
# Without Keepstep, a rank aborts if a gloo thread frees a tensor while the interpreter is finalizing.
# The baseline is only needed for its weights, so a script that has returned exits without finalizing.
BASELINE_PROGRAM = "import os, runpy; runpy.run_path('train.py', run_name='__main__'); os._exit(0)"


class WorldCampaign:
    """One job. `totals` counts its faults, and by change those that passed."""

    def __init__(
        self, plan: WorldJobPlan, folder: Path, totals: Counter[str], log: Callable[[str], object]
    ) -> None:
        self._plan = plan
        self._folder = folder
        self._totals = totals
        self._log = log
        self._baseline = Project(folder / "baseline", folder / "baseline-last-step")
        self._allocations: list[Allocation] = []
        self._exact_until: int | None = None  # the last step before the first fault after a named change

    @property
    def _job(self) -> Allocation:
        return self._allocations[-1]

    def run(self) -> None:
        """Raise AssertionError if the job fails a check."""
        with serving(self._folder) as self._server, mock_service() as self._queue:
            for rank in range(RANKS):
                self._queue.add_queue(f"/{rank}")
            # The campaign works on the server's own files, so its changes and reads are those of a third machine.
            self._project = Project(self._server.root / "project", self._folder / "last-step")
            self._run()

    def _run(self) -> None:
        self._baseline.create(self._plan, self._queue.url)
        _torchrun(self._baseline, START_STEP)
        shutil.copytree(
            self._baseline.folder,
            self._project.folder,
            ignore=shutil.ignore_patterns("torchrun.txt", "__pycache__"),
        )
        give_to_user(self._folder)
        try:
            self._launch()
            self._until(lambda: self._job.status()["verification"]["verified"], "a drill to pass")
            for planned in self._plan.rounds:
                self._play(planned)
            last_step = max(self._steps()) + NOTICE_STEPS
            self._project.stop_at(last_step)
            assert self._job.exit_codes() == [0, 0], self._job.output
        finally:
            for allocation in self._allocations:
                allocation.close()
        self._compare(last_step)

    # ---- the changes ----

    def _play(self, planned: WorldRound) -> None:
        change = planned.change
        if change == "preemption":
            self._preempt(then_cuts_power=False)
            self._preempt(then_cuts_power=True)
            return
        self._spare()
        if change == "uptime":
            self._fault(change, self._rank_apart_from_spare(planned.rank), self._migrate)
            self._fault(change, self._rank_apart_from_spare(planned.rank), self._kill)
            return
        if change == "data":
            self._lose_data(self._rank_apart_from_spare(planned.rank))
            return
        if change == "watchdog":
            with self._project.with_watchdog():
                self._settle("the watchdog's start")
                self._fault(change, planned.rank, self._kill_in_outage)
            self._settle("the watchdog's end")
            return
        if change == "queue":
            self._keep_queue(planned.rank)
            return
        if change == "rotation":
            before = self._until(self._project.own_checkpoints, "a checkpoint of the script")
            self._until(lambda: not before & self._project.own_checkpoints(), "a rotation")
        elif change in EDITS:
            self._project.edit(change)
            self._renew_spare()
        elif change in ("shm", "tmp"):
            self._job.clean("/dev/shm" if change == "shm" else "/tmp")
            time.sleep(REPAIR_S)
        elif change == "upgrade":
            self._project.install_library(version=2)
            self._renew_spare()
            self._await_naming(LIBRARY)
            self._exact_until = min(self._steps())
        inject = {"outage": self._kill_in_outage, "hang": self._kill_in_hang}.get(change, self._kill)
        self._fault(change, planned.rank, inject)

    def _renew_spare(self) -> None:
        """Replace the spare, which has read its code before the change."""
        old = self._spare()
        os.kill(old["pid"], signal.SIGKILL)
        self._until(lambda: self._spare()["worker"] != old["worker"], "a new spare")

    def _await_naming(self, name: str) -> None:
        # The incident of an outage may name the same file.
        self._until(
            lambda: name in json.dumps({**self._job.status(), "incident": None}), f"the status to name {name}"
        )

    # ---- the faults ----

    def _fault(self, change: str, rank: int, inject: Callable[[int], None]) -> None:
        self._spare()
        began_s = time.monotonic()
        known = len(read_incidents(self._job.run_dir))
        self._totals.update(faults=1)
        inject(rank)
        self._until(lambda: self._job.status()["incidents"] > known, f"an incident ({change})")
        self._settle(f"the recovery ({change})")
        incidents = self._until(self._closed_incidents, f"the ledger to have the incident ({change})")
        outcome = ", ".join(map(_describe, incidents[known:]))
        self._log(f"  {change}, rank {rank}: {outcome}, {time.monotonic() - began_s:.0f} s")
        # The earlier ones include any that the change has caused by itself.
        for incident in incidents:
            assert not incident["steps_lost"] and incident["resolution"] != "rollback", incident
            assert self._exact_until is not None or not incident.get("inexact_reason"), incident
        if self._exact_until is not None:
            # Soon after a resume, an incident would not be `bit_exact` anyway, for lack of a drill.
            for incident in incidents[known:]:
                assert incident.get("inexact_reason") and not incident["bit_exact"], incident
        self._totals.update([f"after {change}"])

    def _kill(self, rank: int) -> None:
        os.kill(self._ranks()[rank]["pid"], signal.SIGKILL)

    def _kill_in_outage(self, rank: int) -> None:
        with self._project.without_data():
            self._job.refresh(self._project.folder)  # or the caches could bridge the outage
            self._kill(rank)
            time.sleep(OUTAGE_S)

    def _kill_in_hang(self, rank: int) -> None:
        with self._job.hanging_storage():
            self._kill(rank)
            time.sleep(OUTAGE_S)

    def _migrate(self, rank: int) -> None:
        command = [*KEEPSTEP, "migrate", "--rank", str(rank), "--run", str(self._job.run_dir)]
        done = subprocess.run([*command, "--wait", str(LIMIT_S)], capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr

    def _preempt(self, *, then_cuts_power: bool) -> None:
        """Stop the job, and resume it on other nodes. After a power cut, the same checkpoint is resumed again."""
        self._project.undo_edits()  # a resume would refuse them
        self._totals.update(faults=1)
        self._job.process.terminate()
        assert self._job.exit_codes()[0] == 128 + signal.SIGTERM, self._job.output
        self._job.close()
        assert self._project.results()["results/summary"] == b"stopped", self._job.output
        stopped_step = self._steps()[0]
        if not then_cuts_power:
            self._refuse_setting()
        # A newer checkpoint of the script would be resumed instead, and lacks the optimizer.
        with self._project.without_saves() if then_cuts_power else contextlib.nullcontext():
            step = self._resume("preemption")
            checkpoints = self._job.status()["checkpoints"]
            assert checkpoints["resumes"] and not checkpoints["steps_lost"], checkpoints
            assert step >= stopped_step, f"the job had reached step {stopped_step}"
            if not then_cuts_power:
                return
            self._until(
                lambda: min(self._steps()) > step + STEPS_BEFORE_POWER_CUT, "steps before the power cut"
            )
            self._totals.update(faults=1)
            self._job.close()
        assert self._resume("power cut") == step, self._job.output

    def _lose_data(self, rank: int) -> None:
        """Kill a rank whose spare can only get the new data. The job must end, and resume once the old data is back."""
        self._project.write_data(seed=2)
        self._await_naming(TOKENS)
        self._totals.update(faults=1)
        self._kill(rank)
        assert self._job.process.wait(LIMIT_S) == EXIT_RECOVERY_FAILED, self._job.output
        [end] = self._job.ledger("end")
        assert TOKENS in end["reason"] and "unsaved_steps" not in end, end
        self._job.close()
        self._project.write_data(seed=1)
        self._project.undo_edits()
        self._resume("data")

    def _keep_queue(self, rank: int) -> None:
        """Neither a new spare's warm-up nor a recovery may take an item, unless the kill has cut off its answer."""
        before = [self._project.items_ahead(other) for other in range(RANKS)]
        self._renew_spare()
        self._fault("queue", rank, self._kill)
        before[rank] += "had no answer" in read_incidents(self._job.run_dir)[-1].get("unverified", "")
        assert [self._project.items_ahead(other) for other in range(RANKS)] == before, self._job.output

    def _refuse_setting(self) -> None:
        """Launch the stopped job with an edited configuration, and then undo that."""
        self._project.edit("setting")
        self._start()
        assert self._job.process.wait(LIMIT_S) == EXIT_USAGE, self._job.output
        assert "the file config.json has changed" in " ".join(self._job.output.split()), self._job.output
        self._job.close()
        self._project.undo_edits()

    def _resume(self, fault: str) -> int:
        """Launch the job again, and return the step of its checkpoint."""
        began_s = time.monotonic()
        self._launch()
        [step] = self._until(
            lambda: [note["step"] for note in self._job.ledger("note") if note.get("event") == "resumed"],
            "the ledger to have the resume",
        )
        step += START_STEP  # the job does not count those of the script's first checkpoint
        self._log(f"  {fault}: resumed at step {step}, {time.monotonic() - began_s:.0f} s")
        self._totals.update([f"after {fault}"])
        return step

    # ---- the job's state ----

    def _launch(self) -> None:
        self._start()
        self._settle("the start")

    def _start(self) -> None:
        self._allocations.append(
            Allocation(self._folder, len(self._allocations), self._server, self._plan.storage)
        )
        launch = {"RUN_TAG": time.strftime("run-%Y%m%d-%H%M%S")}
        self._job.start(self._project.folder, _environment(self._project) | launch)

    def _settle(self, what: str) -> None:
        """Wait until the job trains with all its copies."""

        def is_healthy() -> bool:
            status = self._job.status()
            return (
                status["state"] == "running"
                and (status["incident"] or {}).get("state") != "open"
                and status["protection"]["on"]
                and not status["unkept_ranks"]
                and not (status["mirrors"] or {}).get("uncovered_ranks")
            )

        self._until(is_healthy, what)
        target = max(self._steps()) + SETTLING_STEPS
        self._until(lambda: min(self._steps()) >= target and is_healthy(), f"steps after {what}")

    def _closed_incidents(self) -> list[dict] | None:
        """Return the ledger's incidents once it has the end of all that the controller knows."""
        closed = [incident for incident in read_incidents(self._job.run_dir) if incident["state"] == "closed"]
        return closed if len(closed) == self._job.status()["incidents"] else None

    def _spare(self) -> dict:
        """Wait for a ready spare, and return its row of the status."""
        return self._until(
            lambda: next((row for row in self._job.status()["workers"] if row["state"] == "warm"), None),
            "a spare",
        )

    def _ranks(self) -> dict[int, dict]:
        return {row["rank"]: row for row in self._job.status()["workers"] if row["state"] == "playing"}

    def _rank_apart_from_spare(self, preferred: int) -> int:
        node = self._spare()["node"]
        apart = [rank for rank, row in self._ranks().items() if row["node"] != node]
        return preferred if preferred in apart else apart[0]

    def _steps(self) -> list[int]:
        return [lines[-1][0] for lines in read_results(self._project.folder, RANKS)]

    def _until(self, reached, what: str):
        # There is no status before the controller has started.
        return self._job.until(reached, what, poll_s=POLL_S, ignoring=(KeepstepError,))

    def _compare(self, last_step: int) -> None:
        assert self._steps() == [last_step] * RANKS, f"ended at {self._steps()} instead of {last_step}"
        exact_until = self._exact_until or last_step
        _torchrun(self._baseline, last_step)
        expected = read_results(self._baseline.folder, RANKS)
        for rank, lines in enumerate(read_results(self._project.folder, RANKS)):
            steps = [step for step, _ in lines]
            wanted = [step for step, _ in expected[rank]]
            repeated = [*(Counter(steps) - Counter(wanted))]
            missing = [*(Counter(wanted) - Counter(steps))]
            assert steps == wanted, (
                f"rank {rank} has repeated the rows of steps {repeated}, and lacks {missing}"
            )
            wrong = [line for line in set(expected[rank]) ^ set(lines) if line[0] <= exact_until]
            assert not wrong, f"rank {rank} differs from the baseline: {sorted(wrong)[:2]}"
        differing = self._baseline.results().items() ^ self._project.results().items()
        assert not differing, f"the files differ from the baseline's: {sorted(differing)[:4]}"
        self._totals.update(jobs=1, identical=1)
        rest = "" if self._exact_until is None else f", and {last_step - exact_until} after a named change"
        self._log(f"  identical: {exact_until} steps{rest}")


def _describe(incident: dict) -> str:
    label = "inexact" if incident.get("inexact_reason") else "unverified"
    return f"{incident['resolution']} ({'bit_exact' if incident['bit_exact'] else label}), {incident['steps_lost']} lost"


def _environment(project: Project) -> dict[str, str]:
    """Return a user's variables. They have none of the tests' settings, so processes start as a user's do."""
    return {
        "PATH": os.environ["PATH"],
        "HOME": str(project.folder),
        "USER": "campaign",
        "LAST_STEP_FILE": str(project.last_step_file),
        "PYTHONPATH": f"{project.folder / 'site-packages'}:{Path(__file__).parents[4]}",
        "CUDA_VISIBLE_DEVICES": "",
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "HF_HUB_OFFLINE": "1",
    }


def _torchrun(project: Project, last_step: int) -> None:
    project.stop_at(last_step)
    # fmt: off
    command = [
        sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", str(RANKS),
        "--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1",
        "--no-python", sys.executable, "-u", "-c", BASELINE_PROGRAM,
    ]
    # fmt: on
    console = project.folder / "torchrun.txt"
    with spawn(command, console, _environment(project), cwd=project.folder) as process:
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(LIMIT_S)
        finally:
            process.terminate()  # torchrun then ends its workers
    assert process.returncode == 0, f"torchrun failed:\n{console.read_text()}"
