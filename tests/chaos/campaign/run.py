"""Run one campaign job, and check it against the same training under torchrun.

A job passes if it never hangs, exits with code 0 and leaves no process. Every state that a rank reached must equal
the baseline's, unless an incident was reported as inexact. A single fault must also be exact and lose no step.
In transparent mode, no census or drill may fail, and the job must end verified.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import ClassVar

from keepstep.ledger.incidents import read_incidents
from tests.chaos.campaign.machines import SCRIPTS, SPARES, Repair, Site, site
from tests.chaos.campaign.plan import SILENT, JobPlan, Round
from tests.support.waiting import wait_until

LIMIT_S = 240.0  # a longer wait counts as a hang
BASELINE_STEP_LIMIT_S = 5.0
POLL_S = 0.4
BURST_STEPS = 12  # run at full speed, so that faults hit all parts of a step
STEPS_AHEAD = 2  # permitted beyond the newest step, which limits the job's speed
SETTLING_STEPS = 3
FOLLOWERS = 4
OPERATOR_DELAY_S = 15.0  # until a long wait for a silent rank is noticed

Results = list[list[tuple[int, str]]]  # by rank: each step that it began, and the digest of its state


class Campaign:
    """One job. `totals` counts its faults, incidents and outcomes."""

    _baselines: ClassVar[dict[str, Results]] = {}  # the longest so far, by parallelism

    def __init__(
        self, plan: JobPlan, folder: Path, totals: Counter[str], log: Callable[[str], object]
    ) -> None:
        self._plan, self._folder, self._totals, self._log = plan, folder, totals, log
        self._permitted = 0
        self._site: Site

    def run(self) -> None:
        """Raise AssertionError if the job fails a check."""
        self._folder.mkdir(parents=True)
        _permit(self._folder, "0")
        with site(self._plan, self._folder) as self._site:
            self._settle()
            for one in self._plan.rounds:
                self._play(one)
            if self._plan.mode == "transparent":
                self._until(lambda: _check_verification(self._status()).get("verified"), "a drill to pass")
            self._finish()
            incidents = read_incidents(self._site.controller_dir().path)
        self._compare(incidents)

    def _play(self, one: Round) -> None:
        began_s, status = time.monotonic(), self._until(self._status, "the controller")
        known = status["incidents"]
        self._allow(BURST_STEPS)
        time.sleep(random.uniform(0.02, 0.1))
        injected = [self._site.inject(one.faults[0], status)]
        if one.pattern == "during recovery":
            status = self._until(lambda: _recovering(self._status(), known), "a replacement", 0.05)
        for fault in one.faults[1:]:
            time.sleep(one.delay_s)
            injected.append(self._site.inject(fault, status))
        repairs = [found for found in injected if found is not None]
        for at_once, _ in repairs:
            at_once and at_once()
        silent_repairs = [
            found[1]
            for fault, found in zip(one.faults, injected, strict=True)
            if found and fault.kind in SILENT
        ]
        # A single fault leaves every copy within reach, so the job must recover without help.
        self._advance(SETTLING_STEPS, silent_repairs if len(repairs) > 1 else ())
        for _, later in repairs:
            later and later()
        self._settle()
        new = self._until(lambda: self._site.get("/api/incidents"), "the incidents")["incidents"][known:]
        lost, inexact = sum(found["steps_lost"] for found in new), list(filter(_is_inexact, new))
        self._totals.update(
            {"faults": len(repairs), "missed": len(injected) - len(repairs), one.pattern: 1},
            incidents=len(new),
            steps_lost=lost,
            rollbacks=sum(found["resolution"] == "rollback" for found in new),
            inexact=len(inexact),
        )
        outcome = ", ".join(found["resolution"] + " (inexact)" * (found in inexact) for found in new)
        self._log(f"  {one}: {outcome or 'no incident'}, {lost} lost, {time.monotonic() - began_s:.0f} s")
        assert len(repairs) > 1 or not (lost or inexact), f"one fault ({one}) did harm: {new}"

    # ---- waiting, while the job is paced ----

    def _until(self, reached, what: str, poll_s: float = POLL_S):
        def attempt():
            if not (found := reached()):
                self._allow(STEPS_AHEAD)
            return found

        return wait_until(
            attempt,
            LIMIT_S,
            what,
            poll_s=poll_s,
            ended=lambda: all(node.agent.exit_code is not None for node in self._site.live.values()),
            details=lambda: f"{self._status()}\n{self._output()}",
        )

    def _allow(self, steps: int) -> None:
        self._permitted = max(self._permitted, max(self._steps()) + steps)
        _permit(self._folder, str(self._permitted))

    def _status(self):
        return self._site.get("/api/status")

    def _steps(self) -> list[int]:
        return read_steps(self._folder, self._plan.ranks)

    def _advance(self, steps: int, silent_repairs: Sequence[Repair] = ()) -> None:
        """Wait for more steps. If the job would wait long for a silent rank, apply `silent_repairs` to end that."""
        target = max(self._steps()) + steps
        remaining = list(silent_repairs)
        wait_began_s = time.monotonic()

        def reached() -> bool:
            nonlocal wait_began_s
            if min(self._steps()) >= target:
                return True
            if (status := self._status()) and status["waiting_for"]:
                self._site.replace_lost_nodes()
            if not (status and _waits_long_for_silent_rank(status)):
                wait_began_s = time.monotonic()
            elif remaining and time.monotonic() > wait_began_s + OPERATOR_DELAY_S:
                self._log(f"  ending a fault, because the job waits for {status['waiting_for']}")
                self._totals.update(awaited=1)
                remaining.pop()()
                wait_began_s = time.monotonic()
            return False

        self._until(reached, f"step {target}")

    def _settle(self) -> None:
        """Wait until the job has its spares and followers again, and has trained for a while."""

        def healthy() -> bool:
            if (status := self._status()) is None:
                return False
            _check_verification(status)
            self._site.replace_lost_nodes()
            ready = [row for row in status["workers"] if row["rank"] is None and row["state"] != "starting"]
            return (
                len(ready) >= SPARES
                and len(status["deputies"]) == FOLLOWERS
                and (status["incident"] or {}).get("state") != "open"
                and not status["unkept_ranks"]
                and self._site.has_all_copies()
            )

        self._until(healthy, "a healthy job")
        self._advance(SETTLING_STEPS)
        self._until(healthy, "a healthy job")

    def _finish(self) -> None:
        self._last_step = self._permitted + STEPS_AHEAD
        _permit(self._folder, f"{self._last_step} final")
        agents = [node.agent for node in self._site.live.values()]
        job = self._site.job
        job.wait_until(lambda: all(one.exit_code is not None for one in agents), LIMIT_S, "the agents' exit")
        assert {one.exit_code for one in agents} == {0}, self._output()
        job.wait_until(
            lambda: self._site.controller_dir().address() is None, LIMIT_S, "the controller's exit"
        )
        job.wait_until(lambda: not job.processes_of(None), 30.0, "the last process to exit", 0.2)

    def _output(self) -> str:
        console = self._site.controller_dir().path / "console.txt"
        elected = console.read_text().splitlines()[-25:] if console.exists() else []
        return "\n".join([self._site.job.last_output(), "--- elected controller", *elected])

    # ---- the baseline ----

    def _compare(self, incidents) -> None:
        expected = self._baselines.get(self._plan.parallel)
        if expected is None or len(expected[0]) <= self._last_step:
            expected = _baseline(self._plan, self._folder / "baseline", self._last_step)
            self._baselines[self._plan.parallel] = expected
        assert all(found["state"] == "closed" for found in incidents), incidents
        wrong = []
        for rank, lines in enumerate(read_results(self._folder, self._plan.ranks)):
            assert lines[-1][0] == self._last_step, f"rank {rank} ended at step {lines[-1][0]}"
            digests = dict(expected[rank])
            wrong += [(step, rank) for step, digest in lines if digest != digests[step]]
        if wrong:
            step, rank = min(wrong)
            excused = [one for one in incidents if _is_inexact(one) and (one["target"] or 0) <= step]
            assert excused, f"rank {rank} differs at step {step}, but no earlier incident was inexact"
        self._totals.update(jobs=1, identical=not wrong)
        self._log(f"  {'differs, as reported' if wrong else 'identical'}: {self._last_step} steps")


def _recovering(status, known: int):
    """Return the status once a new incident has a generation, so that a fault at the rank hits its replacement."""
    return status if status and status["incidents"] > known and status["incident"]["generations"] else None


def _waits_long_for_silent_rank(status) -> bool:
    is_silent = any(words in (status["waiting_for"] or "") for words in ("is stopped", "does not respond"))
    return is_silent and status["waiting_until_s"] > time.time() + LIMIT_S


def _check_verification(status):
    """Return the state of the census and the drills, and assert that none has failed."""
    found = (status or {}).get("verification") or {}
    assert "failed" not in (found.get("census"), found.get("drill")), found["reason"]
    return found


def _is_inexact(incident) -> bool:
    """An unverified incident must still match the baseline, and so must a rollback to a checkpoint."""
    return bool(incident.get("inexact_reason")) or not (
        incident["bit_exact"] or "unverified" in incident or incident["resolution"] != "rebuilt"
    )


def _permit(folder: Path, text: str) -> None:
    write_atomically(folder / "permit", text)


def write_atomically(path: Path, text: str) -> None:
    draft = path.with_suffix(".draft")
    draft.write_text(text)
    draft.replace(path)


def read_steps(folder: Path, ranks: int) -> list[int]:
    """Return the newest step that each rank has recorded."""
    return [lines[-1][0] if lines else 0 for lines in read_results(folder, ranks)]


def read_results(folder: Path, ranks: int) -> Results:
    paths = (folder / f"rank-{rank}.txt" for rank in range(ranks))
    texts = (path.read_text() if path.exists() else "" for path in paths)
    return [[(int(line.split()[0]), line.split()[1]) for line in text.split("\n")[:-1]] for text in texts]


def _baseline(plan: JobPlan, folder: Path, steps: int) -> Results:
    folder.mkdir()
    _permit(folder, f"{steps} final")
    # fmt: off
    command = [
        sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", str(plan.ranks),
        "--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1",
        str(SCRIPTS / "plain.py"), "--parallel", plan.parallel, "--folder", str(folder),
    ]
    # fmt: on
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    limit_s = LIMIT_S + steps * BASELINE_STEP_LIMIT_S
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=limit_s)
    assert done.returncode == 0, f"the baseline failed:\n{done.stderr}"
    return read_results(folder, plan.ranks)
