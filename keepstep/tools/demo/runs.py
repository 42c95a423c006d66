"""The two training runs of `keepstep demo`, and their comparison.

Two whole jobs, started as a user starts them: one that loses a rank to SIGKILL at a random moment, and its
undisturbed twin. Then every loss of every rank and the final state are compared, bit for bit.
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

from rich.console import Console

import keepstep
from keepstep.client.step_reports import Comparison, Reports, compare, kill_to_next_new_step_s, recomputation
from keepstep.errors import UsageError
from keepstep.tools.demo.charts import IncidentMark, draw_twin_runs
from keepstep.tools.demo.view import DemoView
from keepstep.tools.local_job import Harm, JobFailed, LaunchedJob, stoppable

RANKS = 4
SPARES = 1
LIMIT_S = 1800.0
STANDSTILL_S = 150.0  # a slow machine takes its time; one that says nothing for so long has got stuck
LEAST_STEPS = 20
PRELOAD = "torch,torch.distributed.fsdp"  # else each of nine workers would import them
SAID = "keepstep: "  # how the launcher marks its own lines
PROGRESS = re.compile(r"keepstep: \w+: (step \d|waiting for)")  # the view shows that itself
ASK_EVERY_S = 0.5

PHASES = ("detect", "decide", "connect", "vote", "transfer", "resume")


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What is going to happen, all of it from the seed."""

    seed: int
    steps: int
    rank: int
    step: int
    fraction: float

    @staticmethod
    def draw(seed: int, steps: int) -> Plan:
        """A rank, a step in the run's middle third, and how far into that step."""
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
    """What the two runs came to."""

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
        struck, harm, incident = run_struck(console, script, plan, folder / "struck")
        undisturbed = run_undisturbed(console, script, plan, folder / "undisturbed")

    outcome = judge(undisturbed, struck, harm, incident)
    if not importlib.util.find_spec("matplotlib"):
        return outcome, None
    chart = folder / "loss.png"
    newest = max((ln.step for ln in struck.lines[plan.rank] if ln.time_s <= harm.at_s), default=-1)
    draw_twin_runs(
        chart,
        title="A GPT of 1.3 million parameters on 4 ranks (HSDP 2×2), one killed",
        undisturbed=undisturbed,
        struck=struck,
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
    """A folder of its own for each demo, so that no earlier result is overwritten."""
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
    raise UsageError(f"{out} is full of demos of this very second")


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


def run_struck(
    console: Console, script: Path, plan: Plan, run_dir: Path
) -> tuple[Reports, Harm, dict[str, Any]]:
    """The run that loses a rank: its reports, what was done to it, and the incident in the ledger."""
    flags = f"--nproc-per-node {RANKS} --spares {SPARES} --preload {PRELOAD}"
    title = f"keepstep run {flags} examples/gpt.py --parallel hsdp"
    with (
        launch(script, plan, run_dir, spares=SPARES) as job,
        DemoView(console, title, ranks=RANKS, steps=plan.steps) as view,
    ):
        watch = Watch(job, view)
        view.note(f"seed {plan.seed}: rank {plan.rank} will be killed in or after step {plan.step}")
        job.wait_until(
            lambda: watch.poll() and watch.due(plan), timeout_s=LIMIT_S, what="the step of the kill"
        )
        moment_s = time.monotonic() + plan.fraction * job.reader.reports.step_time_s(plan.rank)
        job.wait_until(lambda: time.monotonic() >= moment_s, timeout_s=10, what="the moment of the kill")
        harm = job.strike(plan.rank)
        view.struck(harm)

        def resumed() -> bool:
            watch.poll()
            return kill_to_next_new_step_s(job.reader.reports, harm.rank, harm.at_s) is not None

        job.wait_until(resumed, timeout_s=60, what="training to resume")
        took_s = kill_to_next_new_step_s(job.reader.reports, harm.rank, harm.at_s)
        view.note(f"rank {harm.rank} reports a new step, {took_s:.3f} s after the kill", "bold green")
        view.calm_again()
        finish(job, watch)
        return job.reader.reports, harm, only_incident(job)


def run_undisturbed(console: Console, script: Path, plan: Plan, run_dir: Path) -> Reports:
    """The same job, left alone."""
    with (
        launch(script, plan, run_dir, spares=0) as job,
        DemoView(console, "the same, undisturbed", ranks=RANKS, steps=plan.steps) as view,
    ):
        finish(job, Watch(job, view))
        return job.reader.reports


def finish(job: LaunchedJob, watch: Watch) -> None:
    code = job.wait_for_exit(timeout_s=LIMIT_S, each_poll=watch.poll)
    if code != 0:
        raise JobFailed(f"the job ended with {code}:\n{job.last_output()}")


class Watch:
    """Passes on to the view what a job says and reports."""

    def __init__(self, job: LaunchedJob, view: DemoView) -> None:
        self._job = job
        self._view = view
        self._spares: dict[int, str] = {}
        self._asked_s = 0.0
        self._moved_s = time.monotonic()

    def poll(self) -> bool:
        """Always True, so that it can stand in a condition. Raises JobFailed when the job stands still."""
        said, reported = self._job.console_lines(), self._job.reader.poll()
        if said or reported:
            self._moved_s = time.monotonic()
        elif time.monotonic() - self._moved_s > STANDSTILL_S:
            last = self._job.last_output()
            raise JobFailed(
                f"no step and no word from the job for {STANDSTILL_S:.0f} s; its last lines:\n{last}"
            )
        for text in said:
            if text.startswith(SAID) and not PROGRESS.match(text):
                self._view.note(text.removeprefix(SAID))
        self._view.reported(reported)
        if time.monotonic() - self._asked_s > ASK_EVERY_S:
            self._asked_s = time.monotonic()
            self._spares = self._job.spares()
            self._view.spares(self._spares)
        return True

    def due(self, plan: Plan) -> bool:
        """Whether the step is reached and the spare is hot (or it is getting late: then a warm one it is)."""
        newest = self._job.newest(plan.rank)
        if newest is None or newest.step < plan.step - 1:
            return False
        return newest.step >= int(0.8 * plan.steps) or "hot" in self._spares.values()


def only_incident(job: LaunchedJob) -> dict[str, Any]:
    found = job.incidents()
    if len(found) != 1:
        raise JobFailed(f"one rank was killed, and the ledger has {len(found)} incidents: {found}")
    return found[0]


# ---- what they came to --------------------------------------------------------------------------------


def judge(undisturbed: Reports, struck: Reports, harm: Harm, incident: dict[str, Any]) -> Outcome:
    """Hold the runs against each other. Steps lost and recomputed: the worse of ledger and reports."""
    twice = recomputation(line for lines in struck.lines.values() for line in lines)
    phases = incident["phases_s"]
    return Outcome(
        comparison=compare(undisturbed, struck),
        committed_steps_lost=max(twice.committed_steps_lost, int(incident["steps_lost"])),
        recomputed_steps=max(twice.recomputed_steps, int(incident["steps_recomputed"])),
        kill_to_next_new_step_s=kill_to_next_new_step_s(struck, harm.rank, harm.at_s),
        phases_s={name: float(phases[name]) for name in PHASES if phases.get(name) is not None},
    )
