"""Run one job whose ranks hang, and check it against torchrun.

A job passes if no hang costs a step, and the log names each hung rank and no other. A hang that recurs must end the job
with an error and a checkpoint of its last committed step. The final weights must equal the baseline's.
"""

from __future__ import annotations

import dataclasses
import json
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from tests.chaos.campaign.hangs.plan import IN_SURVIVOR, RECURS, STEPS_BETWEEN, Hang, HangPlan
from tests.integration.checkpointed_jobs import CheckpointedJob
from tests.integration.jobs import environment

SCRIPT = Path(__file__).parent / "scripts" / "train.py"
PREFETCHED_BATCHES = 2
LIMIT_PER_HANG_S = 240.0  # a longer wait counts as one without an end
# After a recovery, no timeout runs for as long as `communicator`. Its default would only make the campaign longer.
OPTIONS = ("--spares", "1", "--timeouts", "communicator=10")


class HangCampaign:
    """One job. `totals` counts its hangs as faults."""

    def __init__(
        self, plan: HangPlan, folder: Path, totals: Counter[str], log: Callable[[str], object]
    ) -> None:
        self._plan = plan
        self._folder = folder
        self._totals = totals
        self._log = log
        self._arguments = (plan.parallel, plan.device, str(max(plan.by_step()) + STEPS_BETWEEN))

    def run(self) -> None:
        """Raise AssertionError if the job fails a check."""
        self._folder.mkdir(parents=True)
        hangs = self._plan.by_step()
        with CheckpointedJob(self._folder, "transparent", self._plan.parallel) as job:
            orders = {step: dataclasses.asdict(hang) for step, hang in hangs.items()}
            job.script = (str(SCRIPT), *self._arguments, json.dumps(orders))
            launched: dict[int, Hang] = {}
            for step, hang in hangs.items():
                launched[step] = hang
                if hang.pattern == RECURS:
                    self._launch(job, launched, last_step=step)
                    (self._folder / f"cured-{step}").touch()
                    launched = {}
            self._launch(job, launched, last_step=None)
            printed = "".join(log.read_text() for log in (job.run_dir / "logs").glob("worker-*.stdout"))
        assert _digests_in(printed) == _digests_in(self._baseline()), printed
        self._totals.update(jobs=1, identical=1)

    def _launch(self, job: CheckpointedJob, hangs: dict[int, Hang], last_step: int | None) -> None:
        """Run the job through these hangs, to its end or to the hang at `last_step`."""
        job.start(*OPTIONS)
        codes = job.exit_codes(LIMIT_PER_HANG_S * (len(hangs) + 1))
        assert codes == [0 if last_step is None else 1], job.output
        incidents = job.ledger("incident_closed")
        assert not any(incident["steps_lost"] for incident in incidents), job.output
        blamed = [
            (_planned_step(hangs, victim["step"]), victim["rank"])
            for incident in incidents
            for victim in incident["victims"]
            if victim["cause"] == "suspicion"
        ]
        restarted = {rank for incident in incidents for rank in incident.get("restarted_in_place", ())}
        for step, hang in list(hangs.items()):
            # A survivor that has to restart for the recovery loses its hang with its process.
            if hang.pattern == IN_SURVIVOR and hang.rank in restarted and (step, hang.rank) not in blamed:
                self._log(f"  {hang}: restarted in place")
                self._totals.update({"faults": 1, hang.pattern: 1})
                del hangs[step]
        expected = [(step, hang.rank) for step, hang in hangs.items()]
        assert sorted(set(blamed)) == expected, f"{blamed}\n{job.output}"
        for step, hang in hangs.items():
            assert blamed.count((step, hang.rank)) <= (2 if hang.pattern == RECURS else 1), job.output
            assert f"Stack of rank {hang.rank}:" in job.output, job.output
            self._log(f"  {hang}: {'saved and ended' if step == last_step else 'replaced'}")
            self._totals.update({"faults": 1, hang.pattern: 1})
        if any(hang.place != "loader" and hang.kind != "GIL" for hang in hangs.values()):
            assert "in hang_forever" in job.output, job.output
        if last_step is not None:
            hung_step = incidents[-1]["victims"][-1]["step"]
            assert _planned_step(hangs, hung_step) == last_step, job.output
            assert job.notes("saved")[-1]["step"] == hung_step, job.output
            reason = job.ledger("end")[0]["reason"]
            assert reason.startswith(f"rank {hangs[last_step].rank} hung at step {hung_step}"), reason

    def _baseline(self) -> str:
        # fmt: off
        command = [
            sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2",
            "--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1",
            str(SCRIPT), *self._arguments, "{}",
        ]
        # fmt: on
        done = subprocess.run(
            command,
            cwd=self._folder,
            env=environment(GLOO_SOCKET_IFNAME="lo"),
            capture_output=True,
            text=True,
            timeout=LIMIT_PER_HANG_S,
        )
        assert done.returncode == 0, f"the baseline failed:\n{done.stderr}"
        return done.stdout


def _planned_step(hangs: dict[int, Hang], step: int) -> int:
    """A loader worker that holds the GIL also keeps back the batches that it has prefetched."""
    for planned, hang in hangs.items():
        if (hang.place, hang.kind) == ("loader", "GIL") and planned - PREFETCHED_BATCHES <= step < planned:
            return planned
    return step


def _digests_in(printed: str) -> list[str]:
    digests = sorted(re.findall(r"^digest .*$", printed, re.M))
    assert len(digests) == 2, printed
    return digests
