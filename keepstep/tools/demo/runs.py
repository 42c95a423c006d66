"""The two training runs of `keepstep demo`, and their comparison.

Both are real `keepstep run` jobs. One loses a rank to SIGKILL at a random moment, and the other is the
baseline. Every loss of every rank and the final state are then compared bit for bit. A
model-aware script reports its losses to Keepstep, and an unmodified one prints them.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import math
import random
import re
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import keepstep
from keepstep.client.job import status_of
from keepstep.client.step_reports import (
    RunComparison,
    RunReports,
    StepReport,
    compare,
    kill_to_next_new_step_s,
    recomputation,
)
from keepstep.client.views.console import Console
from keepstep.config.gpu_count import visible_gpus
from keepstep.core.state.incident_text import exactness
from keepstep.errors import UsageError
from keepstep.ledger.incidents import PHASES
from keepstep.ledger.rundir import RunDirectory
from keepstep.platforms.gpu_sharing import LIMITS
from keepstep.system.paths import is_file
from keepstep.tools.demo.charts import IncidentMark, draw_comparison
from keepstep.tools.demo.view import DemoView
from keepstep.tools.local_job import GpuSharing, JobFailed, LaunchedJob, SentSignal, find_sharing, stoppable

RANKS = 4
SPARES = 1
LIMIT_S = 1800.0
STALL_TIMEOUT_S = 150.0  # allows for slow machines; a job without output for this long is stuck
MIN_STEPS = 20
LAUNCHER_PREFIX = "keepstep: "  # prefix of the launcher's own lines
# The demo shows the progress (see status.progress_line), and explains the overhead and the sharing itself.
SKIPPED = re.compile(
    r"keepstep: (\w+: (step \d|waiting for)|overhead: |warning: Keepstep adds |\d+ workers share )"
)
# It is that of the job's ledger, so it differs between runs whose training is identical.
HISTORY_CHECKSUM = re.compile(r"; history checksum .*")
PRINTED_LOSS = re.compile(rb"rank (\d+) step (\d+) loss (\S+)\n")  # see examples/transparent/gpt.py
STATUS_INTERVAL_S = 0.5
# The drills must pass before the kill. They get only idle CPU time, so unpaused steps could finish before them.
PAUSE_S = 0.2
# Runs in its own process, because it reads the interpreter's memory.
SELF_TEST = "import sys; from keepstep.transparent.process import cpython; sys.exit(cpython.why_frames_cannot_be_copied())"
GPU_BYTES_PER_WORKER = 1 << 30  # mostly its context and NCCL's buffers
# Exits with the reason why the demo cannot use the GPUs. The arguments are their number, and the bytes that each needs.
GPU_TEST = """
import sys, torch
if not (torch.cuda.is_available() and torch.distributed.is_nccl_available()):
    sys.exit(f"PyTorch {torch.__version__} cannot use this machine's GPUs")
for gpu in range(min(torch.cuda.device_count(), int(sys.argv[1]))):
    torch.ones(1, device=gpu).item()
    if torch.cuda.mem_get_info(gpu)[0] < int(sys.argv[2]):
        sys.exit(f"GPU {gpu} has less than {int(sys.argv[2]) >> 30} GiB of free memory")
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoScript:
    """The example that the demo runs in one mode, and its devices."""

    mode: str
    example: str
    arguments: tuple[str, ...]
    parallelism: str
    preload: str  # otherwise each worker imports these modules
    ready_spare: str  # the state of a spare that has finished starting
    has_drills: bool
    gpu_arguments: tuple[str, ...]  # with them it trains on GPUs, with deterministic kernels
    uses_gpus: bool = False
    sharing: GpuSharing | None = None


TRANSPARENT = DemoScript(
    mode="transparent",
    example="transparent/gpt.py",
    arguments=(),
    parallelism="DDP",
    preload="torch,torch._dynamo",
    ready_spare="warm",
    has_drills=True,
    gpu_arguments=("--gpu",),
)
MODEL_AWARE = DemoScript(
    mode="model-aware",
    example="gpt.py",
    arguments=("--parallel", "hsdp", "--symmetric"),
    parallelism="HSDP 2×2",
    preload="torch,torch.distributed.fsdp",
    ready_spare="hot",
    has_drills=False,
    gpu_arguments=("--deterministic",),
)


def choose_script(mode: str) -> tuple[DemoScript, str]:
    """Return the script for a value of --mode, and a sentence that explains the choice.

    Raises:
        UsageError: If `mode` is unknown, or is "transparent" and this interpreter does not support that.
    """
    if mode not in ("auto", TRANSPARENT.mode, MODEL_AWARE.mode):
        raise UsageError(f"--mode must be auto, transparent or model-aware, not {mode!r}")
    if mode == MODEL_AWARE.mode:
        return MODEL_AWARE, "Model-aware mode: the script calls keepstep.init()."
    reason = transparent_unsupported_reason()
    if reason is None:
        return TRANSPARENT, "Transparent mode: the script is plain PyTorch and never mentions Keepstep."
    if mode == TRANSPARENT.mode:
        raise UsageError(f"{reason}: use another Python, or --mode model-aware")
    return MODEL_AWARE, f"Model-aware mode, because {reason}. The script calls keepstep.init()."


def transparent_unsupported_reason() -> str | None:
    """Return why this interpreter cannot run transparent mode, or None if it can."""
    return _why_test_fails("transparent mode's self-test", SELF_TEST)


def choose_devices(script: DemoScript) -> tuple[DemoScript, str]:
    """Return the script on GPUs if it can use any, and a sentence that names its devices."""
    try:
        gpus = min(visible_gpus(), RANKS + SPARES)
    except UsageError as error:
        return script, f"The ranks train on the CPU, because {error}."
    if not gpus:
        return script, "The ranks train on the CPU."
    needed_bytes = math.ceil((RANKS + SPARES) / gpus) * GPU_BYTES_PER_WORKER
    if reason := _why_test_fails("a test of the GPUs", GPU_TEST, str(gpus), str(needed_bytes)):
        return script, f"The ranks train on the CPU, because {reason}."
    sharing = find_sharing(ranks=RANKS, spares=SPARES)
    arguments = (*script.arguments, *script.gpu_arguments)
    devices = sharing.summary if sharing else "Each rank and the spare has its own GPU."
    return (
        replace(script, arguments=arguments, uses_gpus=True, sharing=sharing),
        f"{devices} For the CPU, set CUDA_VISIBLE_DEVICES to an empty value.",
    )


def _why_test_fails(name: str, code: str, *arguments: str) -> str | None:
    """Run `code` in a new interpreter, and return its last line if it fails."""
    try:
        done = subprocess.run(
            [sys.executable, "-c", code, *arguments], capture_output=True, text=True, timeout=STALL_TIMEOUT_S
        )
    except subprocess.TimeoutExpired:
        return f"{name} did not end within {STALL_TIMEOUT_S:.0f} s"
    if done.returncode == 0:
        return None
    last_line = done.stderr.strip().rpartition("\n")[2]
    return last_line or f"{name} exited with code {done.returncode}"


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoFault:
    """The fault to inject, derived from the seed."""

    seed: int
    steps: int
    rank: int
    step: int
    fraction: float

    @staticmethod
    def draw(seed: int, steps: int) -> DemoFault:
        """Choose a rank, a step in the middle third of the run, and a point within that step."""
        choice = random.Random(seed)
        return DemoFault(
            seed=seed,
            steps=steps,
            rank=choice.randrange(RANKS),
            step=choice.randrange(steps // 3, 2 * steps // 3),
            fraction=choice.random(),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoOutcome:
    """The result of the two runs."""

    comparison: RunComparison
    committed_steps_lost: int
    recomputed_steps: int
    kill_to_next_new_step_s: float | None
    phases_s: dict[str, float]
    exactness: str | None = None  # as the job itself has labelled the recovery
    overhead: Mapping[str, Any] | None = None  # as in the status of the job that lost a rank
    has_shared_gpus: bool = False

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
            "shared_gpu": LIMITS if self.has_shared_gpus else None,
        }


def run_demo(
    console: Console, script: DemoScript, plan: DemoFault, out: Path
) -> tuple[DemoOutcome, Path | None]:
    """Run both jobs under `out`. Return the outcome and the chart's path (None without matplotlib)."""
    folder = new_folder(out)
    with stoppable():
        faulted, sent, incident = run_with_fault(console, script, plan, folder / "struck")
        baseline = run_baseline(console, script, plan, folder / "undisturbed")

    outcome = replace(
        evaluate(baseline, faulted, sent, incident),
        exactness=exactness(incident),
        overhead=status_of(RunDirectory(folder / "struck")).get("overhead"),
        has_shared_gpus=script.sharing is not None,
    )
    if not importlib.util.find_spec("matplotlib"):
        return outcome, None
    chart = folder / "loss.png"
    newest = max((ln.step for ln in faulted.lines[plan.rank] if ln.time_s <= sent.at_s), default=-1)
    draw_comparison(
        chart,
        title=f"A GPT of 1.3 million parameters on {RANKS} ranks ({script.parallelism}), one killed",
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
        if is_file(path):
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
            raise UsageError(f"cannot write {out} ({error.strerror}): choose another --out") from None
        return folder
    raise UsageError(f"{out} has too many demos with this timestamp: try again")


# ---- the two runs -----------------------------------------------------------------------------------


def launch(script: DemoScript, plan: DemoFault, run_dir: Path, *, spares: int) -> LaunchedJob:
    environment = {"KEEPSTEP_FINGERPRINT": "1", "KEEPSTEP_PRELOAD": script.preload}
    if not script.uses_gpus:
        environment["CUDA_VISIBLE_DEVICES"] = ""
    if script.sharing:
        environment |= script.sharing.variables
    return LaunchedJob(
        find_example(script.example),
        [*script.arguments, "--steps", str(plan.steps)],
        ranks=RANKS,
        spares=spares,
        run_dir=run_dir,
        environment=environment,
    )


def run_with_fault(
    console: Console, script: DemoScript, plan: DemoFault, run_dir: Path
) -> tuple[RunReports, SentSignal, dict[str, Any]]:
    """Run the job that loses a rank. Return its reports, the injected signal and the incident."""
    flags = f"--nproc-per-node {RANKS} --spares {SPARES} --preload {script.preload}"
    if script.sharing:
        flags += " --share-gpus"
    if script.has_drills:
        script = replace(script, arguments=(*script.arguments, "--pause", str(PAUSE_S)))
    title = " ".join(["keepstep run", flags, f"examples/{script.example}", *script.arguments])
    with (
        launch(script, plan, run_dir, spares=SPARES) as job,
        DemoView(console, title, ranks=RANKS, steps=plan.steps) as view,
    ):
        watch = JobWatcher(job, view)
        view.note(f"seed {plan.seed}: rank {plan.rank} will be killed in or after step {plan.step}")
        job.wait_until(
            lambda: watch.poll() and watch.due(plan, script.ready_spare),
            timeout_s=LIMIT_S,
            what="the step of the kill",
        )
        moment_s = time.monotonic() + plan.fraction * job.reader.reports.step_time_s(plan.rank)
        job.wait_until(lambda: time.monotonic() >= moment_s, timeout_s=10, what="the moment of the kill")
        # Ranks that share GPUs use no NVLink, which a kill during a transfer could fault.
        sent = job.send_signal(plan.rank, waits_for_gpus=script.uses_gpus and not script.sharing)
        view.signal_sent(sent)

        def resumed() -> bool:
            watch.poll()
            return kill_to_next_new_step_s(job.reader.reports, sent.rank, sent.at_s) is not None

        job.wait_until(resumed, timeout_s=60, what="training to resume")
        took_s = kill_to_next_new_step_s(job.reader.reports, sent.rank, sent.at_s)
        view.note(f"rank {sent.rank} reports a new step, {took_s:.3f} s after the kill", "bold green")
        view.end_incident()
        finish(job, watch)
        return watch.reports(), sent, only_incident(job)


def run_baseline(console: Console, script: DemoScript, plan: DemoFault, run_dir: Path) -> RunReports:
    """Run the same job without faults."""
    with (
        launch(script, plan, run_dir, spares=0) as job,
        DemoView(console, "baseline run, without faults", ranks=RANKS, steps=plan.steps) as view,
    ):
        watch = JobWatcher(job, view)
        finish(job, watch)
        return watch.reports()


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
        self._is_verified = False
        self._printed_losses: dict[tuple[int, int], float] = {}  # by rank and step
        self._log_offsets: dict[Path, int] = {}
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
            if text.startswith(LAUNCHER_PREFIX) and not SKIPPED.match(text):
                self._view.note(HISTORY_CHECKSUM.sub("", text.removeprefix(LAUNCHER_PREFIX)))
        if reported:
            self._read_printed_losses()
        self._view.reported([self._with_printed_loss(line) for line in reported])
        if time.monotonic() - self._status_s > STATUS_INTERVAL_S:
            self._status_s = time.monotonic()
            self._spares = self._job.spares()
            self._view.spares(self._spares)
            verification = self._job.status().get("verification")  # model-aware mode has none
            self._is_verified = verification is None or verification["verified"]
        return True

    def reports(self) -> RunReports:
        """Return the finished job's reports, with the losses that its script has printed.

        Raises:
            JobFailed: If a step has no loss, which would otherwise compare as equal.
        """
        self._read_printed_losses()
        reports = self._job.reader.reports
        lines = {rank: list(reported) for rank, reported in reports.lines.items()}
        for rank, reported in lines.items():
            # Transparent mode reports a step after its update, so a rank that is killed during the update
            # leaves a gap. Its printed loss must still be compared.
            counted = reports.counted(rank)
            reported += [
                replace(line, step=step + 1)
                for step, line in counted.items()
                if step + 1 not in counted and (rank, step + 1) in self._printed_losses
            ]
            reported[:] = map(self._with_printed_loss, reported)
            if missing := [line.step for line in reported if line.loss is None]:
                raise JobFailed(f"rank {rank} gave no loss for step {missing[0]}: see {self._job.run_dir}")
        return replace(reports, lines=lines)

    def _read_printed_losses(self) -> None:
        """Read the workers' logs, since the console shows only rank 0. A replacement's log comes last."""
        for path in sorted((self._job.run_dir / "logs").glob("worker-?.stdout")):
            with path.open("rb") as file:
                offset = file.seek(self._log_offsets.get(path, 0))
                for printed in PRINTED_LOSS.finditer(file.read()):
                    rank, step = int(printed[1]), int(printed[2])
                    # A replacement's warm-up prints the first step again, and its result is discarded.
                    if (rank, step + 1) not in self._printed_losses:
                        self._printed_losses[rank, step] = float(printed[3])
                    self._log_offsets[path] = offset + printed.end()

    def _with_printed_loss(self, line: StepReport) -> StepReport:
        loss = self._printed_losses.get((line.rank, line.step))
        return line if loss is None else replace(line, values={"loss": loss})

    def due(self, plan: DemoFault, ready_spare: str) -> bool:
        """Return whether the planned step is reached, the spare is ready and recoveries are verified.

        Late in the run, the first of these is enough.
        """
        newest = self._job.newest(plan.rank)
        if newest is None or newest.step < plan.step - 1:
            return False
        is_ready = self._is_verified and ready_spare in self._spares.values()
        return is_ready or newest.step >= int(0.8 * plan.steps)


def only_incident(job: LaunchedJob) -> dict[str, Any]:
    found = job.incidents()
    if len(found) != 1:
        raise JobFailed(f"one rank was killed, but the ledger has {len(found)} incidents: {found}")
    return found[0]


# ---- comparison -------------------------------------------------------------------------------------


def evaluate(
    baseline: RunReports, faulted: RunReports, sent: SentSignal, incident: dict[str, Any]
) -> DemoOutcome:
    """Compare the runs. Lost and recomputed steps are the larger of the ledger's and the reports' counts."""
    twice = recomputation(line for lines in faulted.lines.values() for line in lines)
    phases = incident["phases_s"]
    return DemoOutcome(
        comparison=compare(baseline, faulted),
        committed_steps_lost=max(twice.committed_steps_lost, int(incident["steps_lost"])),
        recomputed_steps=max(twice.recomputed_steps, int(incident["steps_recomputed"])),
        kill_to_next_new_step_s=kill_to_next_new_step_s(faulted, sent.rank, sent.at_s),
        phases_s={name: float(phases[name]) for name in PHASES if phases.get(name) is not None},
    )
