"""The demo's fault plan, comparison, display and input validation."""

from __future__ import annotations

import io
import json
import signal
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

import keepstep
from keepstep.cli.main import run as run_command
from keepstep.client.step_reports import Final, RunReports, StepReport
from keepstep.client.views.console import Console
from keepstep.config import gpu_count
from keepstep.errors import UsageError
from keepstep.tools.demo import runs as demo
from keepstep.tools.demo.charts import IncidentMark, draw_comparison
from keepstep.tools.demo.view import DemoView, trend
from keepstep.tools.local_job import JobFailed, SentSignal


def reports(*, kill_after: int | None = None, digest: str = "aa") -> RunReports:
    """Return ten one-second steps of two ranks. After step `kill_after`, worker 2 runs rank 1."""
    found = RunReports()
    for step in range(10):
        faulted = kill_after is not None and step > kill_after
        for rank in (0, 1):
            worker = 2 if faulted and rank == 1 else rank
            line = StepReport(
                rank=rank,
                step=step,
                generation=int(faulted),
                worker=worker,
                time_s=float(step) + (0.25 if faulted else 0.0),
                values={"loss": 3.0 - 0.1 * step},
            )
            found.lines.setdefault(rank, []).append(line)
            if faulted and rank not in found.commits:
                found.commits[rank] = [line]
    for rank in (0, 1):
        found.finals[rank] = Final(rank=rank, step=10, digest=digest, tensors={})
    return found


SENT = SentSignal(rank=1, worker=1, pid=4242, signal=signal.SIGKILL, at_s=4.5)
INCIDENT = {
    "state": "closed",
    "resolution": "rebuilt",
    "bit_exact": True,
    "phases_s": {"detect": 0.001, "resume": 0.2},
    "steps_lost": 0,
    "steps_recomputed": 1,
}


def test_fault_plan_is_reproducible_by_seed() -> None:
    assert demo.DemoFault.draw(7, 80) == demo.DemoFault.draw(7, 80)
    plans = [demo.DemoFault.draw(seed, 80) for seed in range(200)]
    assert {plan.rank for plan in plans} == set(range(demo.RANKS))
    assert all(80 // 3 <= plan.step < 2 * 80 // 3 and 0 <= plan.fraction < 1 for plan in plans)


def test_equal_runs_are_identical_and_report_incident_costs() -> None:
    outcome = demo.evaluate(reports(), reports(kill_after=4), SENT, INCIDENT)
    assert outcome.as_json() == {
        "identical": True,
        "steps": 10,
        "committed_steps_lost": 0,
        "recomputed_steps": 1,
        "kill_to_next_new_step_s": 0.75,
        "phases_s": {"detect": 0.001, "resume": 0.2},
        "shared_gpu": None,
    }


def test_different_final_state_is_not_identical() -> None:
    assert not demo.evaluate(reports(), reports(kill_after=4, digest="ab"), SENT, INCIDENT).identical


@pytest.mark.slow
@pytest.mark.parametrize(("digest", "lost", "code"), [("aa", 0, 0), ("ab", 0, 1), ("aa", 1, 1)])
def test_exit_code_is_0_only_when_equal_and_nothing_was_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, digest: str, lost: int, code: int
) -> None:
    incident = {**INCIDENT, "steps_lost": lost}
    monkeypatch.setattr(
        demo, "run_with_fault", lambda *_: (reports(kill_after=4, digest=digest), SENT, incident)
    )
    monkeypatch.setattr(demo, "run_baseline", lambda *_: reports())
    result = tmp_path / "result.json"
    monkeypatch.setattr(demo, "status_of", lambda run: {"overhead": None})
    assert run_command(["demo", "--out", str(tmp_path), "--json", str(result), "--seed", "1"]) == code
    written = json.loads(result.read_text())
    assert written["identical"] is (digest == "aa")
    assert written["committed_steps_lost"] == lost
    assert len(list(tmp_path.glob("*/loss.png"))) == 1


def test_too_few_steps_are_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["demo", "--steps", "3"]) == 2
    assert capsys.readouterr().err.count("\n") == 1


def test_default_script_is_unmodified() -> None:
    script, _ = demo.choose_script("auto")
    assert script is demo.TRANSPARENT
    assert "keepstep" not in demo.find_example(script.example).read_text().lower()


def test_unsupported_interpreter_gets_model_aware_mode_and_the_reason(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(demo, "SELF_TEST", f"import sys; sys.maxsize = 1 << 31; {demo.SELF_TEST}")
    script, explanation = demo.choose_script("auto")
    assert script is demo.MODEL_AWARE and "32-bit builds" in explanation
    with pytest.raises(UsageError, match=r"32-bit builds.*--mode model-aware"):
        demo.choose_script("transparent")


def with_gpus(gpus: int, monkeypatch: pytest.MonkeyPatch, test: str = "") -> tuple[demo.DemoScript, str]:
    for module in (demo, gpu_count):
        monkeypatch.setattr(module, "visible_gpus", lambda: gpus)
    monkeypatch.setattr(demo, "GPU_TEST", test)
    return demo.choose_devices(demo.TRANSPARENT)


@pytest.mark.parametrize(
    ("gpus", "start", "shares"),
    [
        (1, "4 ranks and 1 spare share 1 GPU", True),
        (4, "4 ranks and 1 spare share 4", True),
        (5, "Each", False),
    ],
)
def test_gpus_are_shared_only_if_too_few(
    gpus: int, start: str, shares: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    script, line = with_gpus(gpus, monkeypatch)
    assert line.startswith(start) and (script.sharing is not None) == shares
    assert script.uses_gpus and script.arguments == ("--gpu",)


def test_demo_without_a_usable_gpu_trains_on_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    assert with_gpus(0, monkeypatch) == (demo.TRANSPARENT, "The ranks train on the CPU.")
    script, line = with_gpus(2, monkeypatch, "import sys; sys.exit(f'it lacks {int(sys.argv[2]) >> 30} GiB')")
    assert (script, line) == (demo.TRANSPARENT, "The ranks train on the CPU, because it lacks 3 GiB.")


def test_unknown_mode_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["demo", "--mode", "observe"]) == 2
    assert "auto, transparent or model-aware, not 'observe'" in capsys.readouterr().err


def with_printed_losses(run_dir: Path, logs: dict[int, str]) -> RunReports:
    """Return the reports of an unmodified script whose rank 1 was killed in the update of step 4."""
    found = reports(kill_after=4)
    found.lines = {1: [replace(line, values={}) for line in found.lines[1] if line.step != 4]}
    (run_dir / "logs").mkdir()
    for worker, text in logs.items():
        (run_dir / "logs" / f"worker-{worker}.stdout").write_text(text)
    job = SimpleNamespace(run_dir=run_dir, reader=SimpleNamespace(reports=found))
    return demo.JobWatcher(cast(Any, job), cast(Any, None)).reports()


def printed(steps: range) -> str:
    return "".join(f"rank 1 step {step} loss {step / 3}\n" for step in steps)


def test_each_step_gets_the_loss_of_its_last_attempt_outside_the_warm_up(tmp_path: Path) -> None:
    logs = {
        1: printed(range(5)) + "rank 1 step 5 loss 9.0\n",
        2: "rank 1 step 0 loss 9.0\n" + printed(range(5, 10)),
    }
    counted = with_printed_losses(tmp_path, logs).counted(1)
    assert {step: line.loss for step, line in counted.items()} == {step: step / 3 for step in range(10)}


def test_step_without_a_loss_fails_the_demo(tmp_path: Path) -> None:
    with pytest.raises(JobFailed, match="rank 1 gave no loss for step 9"):
        with_printed_losses(tmp_path, {1: printed(range(9)) + "rank 1 step 9 loss 3"})


def test_missing_example_suggests_reinstalling(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keepstep, "__file__", str(tmp_path / "site-packages" / "keepstep" / "__init__.py"))
    with pytest.raises(UsageError, match="reinstall Keepstep"):
        demo.find_example("gpt.py")


def test_demos_in_the_same_second_get_separate_folders(tmp_path: Path) -> None:
    assert demo.new_folder(tmp_path) != demo.new_folder(tmp_path)


@pytest.mark.parametrize(
    ("verification", "step", "is_due"),
    [
        ({"verified": False}, 50, False),
        ({"verified": True}, 50, True),
        (None, 50, True),
        ({"verified": False}, 80, True),
    ],
)
def test_kill_waits_for_the_drills_until_late_in_the_run(
    verification: dict[str, bool] | None, step: int, is_due: bool
) -> None:
    job = SimpleNamespace(
        console_lines=list,
        reader=SimpleNamespace(poll=list),
        spares=lambda: {4: "warm"},
        status=lambda: {"verification": verification},
        newest=lambda rank: SimpleNamespace(step=step),
    )
    watch = demo.JobWatcher(cast(Any, job), DemoView(Console(file=io.StringIO()), "", ranks=2, steps=100))
    watch.poll()
    assert watch.due(demo.DemoFault(seed=0, steps=100, rank=1, step=40, fraction=0.5), "warm") == is_due


def test_slow_job_is_tolerated_but_stalled_job_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0
    monkeypatch.setattr(demo.time, "monotonic", lambda: now_s)
    words = ["keepstep: running: step 1, 1 spare"]
    job = SimpleNamespace(
        console_lines=lambda: [words.pop()] if words else [],
        reader=SimpleNamespace(poll=list),
        spares=dict,
        status=dict,
        last_output=lambda: "the last line",
    )
    watch = demo.JobWatcher(cast(Any, job), DemoView(Console(file=io.StringIO()), "", ranks=2, steps=10))
    now_s = 1000.0
    assert watch.poll()
    now_s += demo.STALL_TIMEOUT_S
    assert watch.poll()
    now_s += 1.0
    with pytest.raises(JobFailed, match="the last line"):
        watch.poll()


@pytest.mark.parametrize("terminal", [True, False])
def test_view_shows_ranks_spares_and_the_incident(terminal: bool) -> None:
    out = io.StringIO()
    console = Console(file=out, force_terminal=terminal, width=120, height=40)
    faulted = reports(kill_after=4)
    with DemoView(console, "a demo", ranks=2, steps=10) as view:
        view.spares({2: "hot"})
        view.reported([line for line in faulted.lines[1] if line.generation == 0])
        view.signal_sent(SENT)
        for rank in (0, 1):
            view.reported(faulted.lines[rank])
        view.note("over", "green")
    text = out.getvalue()
    for part in ("a demo", "SIGKILL sent to rank 1: worker 1, pid 4242", "over", "hot"):
        assert part in text
    assert ("taken over from worker 1" in text) is terminal


def test_trend_spans_lowest_to_highest_bar() -> None:
    assert trend([]) == ""
    assert trend([1.0, 1.0]) == "▁▁"
    assert trend([3.0, 2.0, 1.0])[0] == "█"
    assert trend([3.0, 2.0, 1.0])[-1] == "▁"


@pytest.mark.slow
def test_chart_is_a_nonempty_png(tmp_path: Path) -> None:
    path = tmp_path / "deep" / "loss.png"
    draw_comparison(
        path,
        title="two runs",
        baseline=reports(),
        faulted=reports(kill_after=4),
        mark=IncidentMark(step=5, rank=1, lasted_s=0.75),
        identical=True,
    )
    assert path.read_bytes().startswith(b"\x89PNG")
    assert path.stat().st_size > 10_000
