"""The two training runs of `keepstep demo`, and their comparison.

Both are real `keepstep run` jobs. One loses a rank to SIGKILL at a random moment, and the other is the
baseline. Every loss of every rank and the final state are then compared bit for bit.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import random
import re
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import keepstep
from keepstep.client.step_reports import Comparison, Reports, compare, kill_to_next_new_step_s, recomputation
from keepstep.client.views.console import Console
from keepstep.errors import UsageError
from keepstep.tools.demo.charts import IncidentMark, draw_comparison
from keepstep.tools.demo.view import DemoView
from keepstep.tools.local_job import JobFailed, LaunchedJob, SentSignal, stoppable

RANKS = 4
SPARES = 1
LIMIT_S = 1800.0
STALL_TIMEOUT_S = 150.0  # allows for slow machines; a job without output for this long is stuck
MIN_STEPS = 20
PRELOAD = "torch,torch.distributed.fsdp"  # otherwise each of the nine workers imports them
LAUNCHER_PREFIX = "keepstep: "  # prefix of the launcher's own lines
PROGRESS = re.compile(r"keepstep: \w+: (step \d|waiting for)")  # skipped; see status.progress_line
STATUS_INTERVAL_S = 0.5

PHASES = ("detect", "decide", "connect", "vote", "transfer", "resume")


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The fault to inject, derived from the seed."""

    seed: int
    steps: int
    rank: int
    step: int
    fraction: float

    @staticmethod
    def draw(seed: int, steps: int) -> Plan:
        """Choose a rank, a step in the middle third of the run, and a point within that step."""
        choice = random.Random(seed)
        return Plan(
            seed=seed,
            steps=steps,
            rank=choice.randrange(RANKS),
            step=choice.randrange(steps // 3, 2 * steps // 3),
            fraction=choice.random(),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The result of the two runs."""

    comparison: Comparison
    committed_steps_lost: int
    recomputed_steps: int
    kill_to_next_new_step_s: float | None
    phases_s: dict[str, float]

    @property
    def identical(self) -> bool:
        return self.comparison.identical

    def as_json(self) -> dict[str, Any]:
        return {
            "identical": self.identical,
            "steps": self.comparison.steps,
            "committed_steps_lost": self.committed_steps_lost,
            "recomputed_steps": self.recomputed_steps,
            "kill_to_next_new_step_s": self.kill_to_next_new_step_s,
            "phases_s": self.phases_s,
        }


def run_demo(console: Console, plan: Plan, out: Path) -> tuple[Outcome, Path | None]:
    """Run both jobs under `out`. Return the outcome and the chart's path (None without matplotlib)."""
    script = find_example("gpt.py")
    folder = new_folder(out)
    with stoppable():
        faulted, sent, incident = run_with_fault(console, script, plan, folder / "struck")
        baseline = run_baseline(console, script, plan, folder / "undisturbed")

    outcome = evaluate(baseline, faulted, sent, incident)
    if not importlib.util.find_spec("matplotlib"):
        return outcome, None
    chart = folder / "loss.png"
    newest = max((ln.step for ln in faulted.lines[plan.rank] if ln.time_s <= sent.at_s), default=-1)
    draw_comparison(
        chart,
        title="A GPT of 1.3 million parameters on 4 ranks (HSDP 2×2), one killed",
        baseline=baseline,
        faulted=faulted,
        mark=IncidentMark(
            step=newest + 1, rank=plan.rank, lasted_s=outcome.kill_to_next_new_step_s or float("nan")
        ),
        identical=outcome.identical,
    )
    return outcome, chart


def find_example(name: str) -> Path:
    """Locate an example in the checkout or among the installed files. Raises UsageError if it is missing."""
    root = Path(keepstep.__file__).resolve().parent.parent
    installed = [
        Path(file.locate())
        for distribution in importlib.metadata.distributions(name="keepstep", path=[str(root)])
        for file in distribution.files or ()
        if file.match(f"share/keepstep/examples/{name}")
    ]
    for path in (*installed, root / "share/keepstep/examples" / name, root / "examples" / name):
        if path.is_file():
            return path.resolve()
    raise UsageError(f"examples/{name} is missing: reinstall Keepstep, or run `make demo` in a checkout")


def new_folder(out: Path) -> Path:
    """Create a new folder for this demo, so that no earlier result is overwritten."""
    stamp = time.strftime("%Y%m%d-%H%M%S")
    for suffix in ("", *(f"-{n}" for n in range(1, 100))):
        folder = out / (stamp + suffix)
        try:
            folder.mkdir(parents=True)
        except FileExistsError:
            continue
        except OSError as error:
            raise UsageError(f"cannot write {out}: {error.strerror}") from None
        return folder
    raise UsageError(f"{out} has too many demos with this timestamp: try again")


# ---- the two runs -----------------------------------------------------------------------------------


def launch(script: Path, plan: Plan, run_dir: Path, *, spares: int) -> LaunchedJob:
    return LaunchedJob(
        script,
        ["--parallel", "hsdp", "--symmetric", "--steps", str(plan.steps)],
        ranks=RANKS,
        spares=spares,
        run_dir=run_dir,
        # On the CPU, so that the demo works with any number of GPUs.
        environment={"KEEPSTEP_FINGERPRINT": "1", "KEEPSTEP_PRELOAD": PRELOAD, "CUDA_VISIBLE_DEVICES": ""},
    )


def run_with_fault(
    console: Console, script: Path, plan: Plan, run_dir: Path
) -> tuple[Reports, SentSignal, dict[str, Any]]:
    """Run the job that loses a rank. Return its reports, the injected signal and the incident."""
    flags = f"--nproc-per-node {RANKS} --spares {SPARES} --preload {PRELOAD}"
    title = f"keepstep run {flags} examples/gpt.py --parallel hsdp"
    with (
        launch(script, plan, run_dir, spares=SPARES) as job,
        DemoView(console, title, ranks=RANKS, steps=plan.steps) as view,
    ):
        watch = JobWatcher(job, view)
        view.note(f"seed {plan.seed}: rank {plan.rank} will be killed in or after step {plan.step}")
        job.wait_until(
            lambda: watch.poll() and watch.due(plan), timeout_s=LIMIT_S, what="the step of the kill"
        )
        moment_s = time.monotonic() + plan.fraction * job.reader.reports.step_time_s(plan.rank)
        job.wait_until(lambda: time.monotonic() >= moment_s, timeout_s=10, what="the moment of the kill")
        sent = job.send_signal(plan.rank)
        view.signal_sent(sent)

        def resumed() -> bool:
            watch.poll()
            return kill_to_next_new_step_s(job.reader.reports, sent.rank, sent.at_s) is not None

        job.wait_until(resumed, timeout_s=60, what="training to resume")
        took_s = kill_to_next_new_step_s(job.reader.reports, sent.rank, sent.at_s)
        view.note(f"rank {sent.rank} reports a new step, {took_s:.3f} s after the kill", "bold green")
        view.end_incident()
        finish(job, watch)
        return job.reader.reports, sent, only_incident(job)


def run_baseline(console: Console, script: Path, plan: Plan, run_dir: Path) -> Reports:
    """Run the same job without faults."""
    with (
        launch(script, plan, run_dir, spares=0) as job,
        DemoView(console, "baseline run, without faults", ranks=RANKS, steps=plan.steps) as view,
    ):
        finish(job, JobWatcher(job, view))
        return job.reader.reports


def finish(job: LaunchedJob, watch: JobWatcher) -> None:
    code = job.wait_for_exit(timeout_s=LIMIT_S, each_poll=watch.poll)
    if code != 0:
        raise JobFailed(f"the job exited with code {code}:\n{job.last_output()}")


class JobWatcher:
    """Forwards a job's output and step reports to the view."""

    def __init__(self, job: LaunchedJob, view: DemoView) -> None:
        self._job = job
        self._view = view
        self._spares: dict[int, str] = {}
        self._status_s = 0.0
        self._progress_s = time.monotonic()

    def poll(self) -> bool:
        """Update the view. Always returns True, for use in conditions. Raises JobFailed if the job stalls."""
        output, reported = self._job.console_lines(), self._job.reader.poll()
        if output or reported:
            self._progress_s = time.monotonic()
        elif time.monotonic() - self._progress_s > STALL_TIMEOUT_S:
            last = self._job.last_output()
            raise JobFailed(
                f"no step or output from the job for {STALL_TIMEOUT_S:.0f} s; its last lines:\n{last}"
            )
        for text in output:
            if text.startswith(LAUNCHER_PREFIX) and not PROGRESS.match(text):
                self._view.note(text.removeprefix(LAUNCHER_PREFIX))
        self._view.reported(reported)
        if time.monotonic() - self._status_s > STATUS_INTERVAL_S:
            self._status_s = time.monotonic()
            self._spares = self._job.spares()
            self._view.spares(self._spares)
        return True

    def due(self, plan: Plan) -> bool:
        """Return whether the planned step is reached and the spare is hot. Late in the run, any spare will
        do.
        """
        newest = self._job.newest(plan.rank)
        if newest is None or newest.step < plan.step - 1:
            return False
        return newest.step >= int(0.8 * plan.steps) or "hot" in self._spares.values()


def only_incident(job: LaunchedJob) -> dict[str, Any]:
    found = job.incidents()
    if len(found) != 1:
        raise JobFailed(f"one rank was killed, but the ledger has {len(found)} incidents: {found}")
    return found[0]


# ---- comparison -------------------------------------------------------------------------------------


def evaluate(baseline: Reports, faulted: Reports, sent: SentSignal, incident: dict[str, Any]) -> Outcome:
    """Compare the runs. Lost and recomputed steps are the larger of the ledger's and the reports' counts."""
    twice = recomputation(line for lines in faulted.lines.values() for line in lines)
    phases = incident["phases_s"]
    return Outcome(
        comparison=compare(baseline, faulted),
        committed_steps_lost=max(twice.committed_steps_lost, int(incident["steps_lost"])),
        recomputed_steps=max(twice.recomputed_steps, int(incident["steps_recomputed"])),
        kill_to_next_new_step_s=kill_to_next_new_step_s(faulted, sent.rank, sent.at_s),
        phases_s={name: float(phases[name]) for name in PHASES if phases.get(name) is not None},
    )
