"""Run one job that is disturbed but has no fault, and check it against torchrun.

A job passes if all its launchers exit with code 0, its weights equal the baseline's, and it loses no step. After each
disturbance it must regain its protection and its spares, and avoid no slot or node. Recoveries are only counted.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from keepstep.client.job import status_of
from keepstep.core.policy.rules import PROBATION_S
from keepstep.core.state.scheduling.migrations import POLICY
from keepstep.ledger.incidents import read_incidents
from tests.chaos.campaign.healthy.disturbances import NOTICE_STEPS, disturb
from tests.chaos.campaign.healthy.plan import UNTIL_REPLACED, Disturbance, HealthyJobPlan
from tests.chaos.campaign.healthy.sites import HealthySite, script_command, script_variables, started
from tests.chaos.campaign.run import LIMIT_S, POLL_S, read_steps, write_atomically
from tests.cuda.campaign.plan import STEPS_PER_EPOCH
from tests.cuda.campaign.run import compare_with_torchrun
from tests.support.waiting import wait_until

# Any other cause claims a fault, or shows that Keepstep has made a worker fail.
CAUSES_WITHOUT_FAULT = ("suspicion", "node", "complaint", "migration")


class HealthyCampaign:
    """One job. `totals` counts its disturbances, and the recoveries and migrations that they caused."""

    def __init__(
        self, plan: HealthyJobPlan, folder: Path, totals: Counter[str], log: Callable[[str], object]
    ) -> None:
        self._plan = plan
        self._folder = folder
        self._totals = totals
        self._log = log
        self._counted_incidents = 0
        self._site: HealthySite

    def run(self) -> None:
        """Raise AssertionError if the job fails a check."""
        self._folder.mkdir(parents=True)
        with started(self._plan, self._folder) as self._site:
            self._run_phase("setup", self._settle_after_setup)
            for disturbance in self._plan.during("steps"):
                self._play(disturbance, self._settle)
            last_step = max(self._steps()) + NOTICE_STEPS
            write_atomically(self._folder / "last-step", str(last_step))
            self._run_phase("ending", self._wait_for_exit)
        self._compare(last_step)

    def _run_phase(self, phase: str, settle: Callable[[], None]) -> None:
        """Let the ranks run the setup or the ending, once its disturbance has begun."""
        markers = [self._folder / f"reached-{phase}-{rank}" for rank in range(self._plan.ranks)]
        self._site.until(lambda: all(map(Path.exists, markers)), f"the {phase}")
        if planned := self._plan.during(phase):
            (disturbance,) = planned
            self._play(disturbance, settle)
        else:
            _permit(self._folder, phase)
            settle()
            incidents = self._new_incidents()
            assert not incidents, f"the {phase} was not disturbed, but had incidents: {incidents}"

    def _play(self, disturbance: Disturbance, settle: Callable[[], None]) -> None:
        began_s = time.monotonic()
        self._totals.update(disturbances=1)
        try:
            with disturb(self._site, disturbance):
                _permit(self._folder, disturbance.phase)
                time.sleep(disturbance.duration_s)
            settle()
        except Exception as error:
            error.add_note(f"the disturbance: {disturbance}")
            raise
        incidents = self._new_incidents()
        outcome = ", ".join(f"{incident['cause']} {incident['resolution']}" for incident in incidents)
        self._log(f"  {disturbance}: {outcome or 'no incident'}, {time.monotonic() - began_s:.0f} s")
        migrations = sum(incident["cause"] == "migration" for incident in incidents)
        provoked = int(disturbance.kind == UNTIL_REPLACED)
        self._totals["provoked recoveries"] += provoked
        self._totals["needless migrations"] += migrations
        self._totals["needless recoveries"] += len(incidents) - migrations - provoked
        for incident in incidents:
            assert incident["cause"] in CAUSES_WITHOUT_FAULT, incident
            assert not incident["steps_lost"] and incident["resolution"] != "rollback", incident
            assert not incident.get("inexact_reason"), incident

    def _new_incidents(self) -> list[dict]:
        incidents = read_incidents(self._site.run.latest().path)[self._counted_incidents :]
        self._counted_incidents += len(incidents)
        return incidents

    def _steps(self) -> list[int]:
        return read_steps(self._folder, self._plan.ranks)

    def _settle_after_setup(self) -> None:
        if self._plan.device == "cuda" and self._plan.protected and self._plan.spares:
            self._site.until(
                lambda: (self._site.status()["verification"] or {}).get("drills_passed"), "a drill to pass"
            )
        self._settle()

    def _settle(self) -> None:
        """Wait until the job has validated, saved and begun another epoch, and lacks nothing."""
        target = max(self._steps()) + STEPS_PER_EPOCH + 1
        self._site.until(lambda: min(self._steps()) >= target, f"step {target}")
        self._wait_for_probation()
        reason = None

        def is_whole() -> bool:
            nonlocal reason
            reason = why_harmed(self._plan, self._site.status())
            return reason is None

        try:
            self._site.until(is_whole, "a job that lacks nothing")
        except AssertionError as error:
            error.add_note(f"at the last check, {reason}")
            raise

    def _wait_for_probation(self) -> None:
        """Wait until the policy has canceled the migrations that lack a spare or, without protection, a snapshot.

        A rank with unequal work looks like one on a slow GPU. Its migration stays requested until the probation ends.
        """
        site = self._site
        if self._plan.spares and self._plan.protected:
            return
        if requested := [move for move in site.status()["moves"] if move["by"] == POLICY]:
            self._totals["needless migration requests"] += len(requested)
            self._log(f"  waiting up to {PROBATION_S:g} s for the probation after {requested[0]['reason']}")
            site.until(lambda: not site.status()["moves"], "the probation's end", PROBATION_S + LIMIT_S)

    def _wait_for_exit(self) -> None:
        site = self._site
        wait_until(
            lambda: None not in site.exit_codes(),
            LIMIT_S,
            "the job's end",
            poll_s=POLL_S,
            details=lambda: f"exit codes: {site.exit_codes()}\n{site.output()}",
        )
        assert not any(site.exit_codes()), f"exit codes: {site.exit_codes()}\n{site.output()}"
        status = status_of(site.run.latest())
        assert status["outcome"] == "finished" and not status["exclusions"], status

    def _compare(self, last_step: int) -> None:
        baseline = self._folder / "baseline"
        baseline.mkdir()
        _permit(baseline, "setup")
        _permit(baseline, "ending")
        command = script_command(self._plan)
        compare_with_torchrun(self._folder, command, script_variables(baseline), self._plan.ranks, last_step)
        self._totals.update(jobs=1, identical=1)
        self._log(f"  identical: {last_step} steps")


def why_harmed(plan: HealthyJobPlan, status: dict) -> str | None:
    """Return how a training job's status differs from that of an undisturbed job."""
    if status["state"] != "running":
        return f"the job is {status['state']}"
    for key in ("moves", "kept_out", "draining", "exclusions"):
        if status[key]:
            return f"the status has {key}: {status[key]}"
    if away := [node["node"] for node in status["nodes"] if node["state"] != "connected"]:
        return f"these nodes are not connected: {away}"
    spares = sum(row["state"] in ("warm", "hot") for row in status["workers"])
    if spares < plan.spares:
        return f"{spares} of {plan.spares} spares are ready"
    if status["protection"]["on"] != plan.protected:
        return f"the protection is {status['protection']}"
    if plan.protected and (ranks := status["unkept_ranks"] or status["mirrors"]["uncovered_ranks"]):
        return f"these ranks lack a copy: {ranks}"
    return None


def _permit(folder: Path, phase: str) -> None:
    (folder / f"begin-{phase}").touch()
