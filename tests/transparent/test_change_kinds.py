"""Each kind of change, in each kind of loop, equals a run that makes it by hand, or is refused by name."""

from __future__ import annotations

import io
import json
import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from keepstep.exit_codes import EXIT_USAGE
from tests.support.waiting import wait_until
from tests.transparent.harness import (
    Call,
    JobDescription,
    Kill,
    Outcome,
    assert_continues,
    run_baseline,
    run_protected,
)
from tests.transparent.test_changes import FLAG, edit, editable
from tests.transparent.test_checkpoints import newest, step_of, without_replacements
from tests.transparent.test_data import STREAM_INPUTS
from tests.transparent.test_libraries import LIBRARIES, LIGHTNING

pytestmark = pytest.mark.timeout(900)

GUIDE = Path(__file__).parents[2] / "docs/guides/resuming-with-changes.md"
PRELOAD = {"own": (), "trainer": LIBRARIES, "lightning": LIGHTNING}
SOURCES = {
    name: "\n".join(map(str, range(first, first + 100))).encode()
    for name, first in (("old.txt", 0), ("new.txt", 100))
}
WORKING = {"lr": 0.007, "decay": 0.3, "steps": 18, "log": 3, "evaluate": 6, "save": 7, "out": "new"}


def with_changes(job: JobDescription, **settings: object) -> JobDescription:
    words = [f"--{name}={value}" for name, value in settings.items()]
    return replace(job, arguments=[*job.arguments, *words], options=(*job.options, FLAG), inputs={})


def assert_refused(run: Outcome, reason: str) -> None:
    console = " ".join(run.console.split())
    assert run.exit_code == EXIT_USAGE and reason in console, run.describe()
    assert "Undo them to resume" in console and "keepstep checkpoint export" in console


def check_kinds_of_changes(folder: Path, loop: str, data: str, *more: str) -> None:
    """Resume one checkpoint with each change that is refused, and then with all others at once."""
    working = dict(WORKING)
    refused = [({"source": "new.txt"}, "args.source was 'old.txt' and is 'new.txt'")]
    if data == "indexed":
        refused = [
            ({"accumulation": 2}, "args.accumulation was 1 and is 2"),
            ({"rows": 28}, "samples and has"),
        ]
        if loop == "own":
            working["batch"] = 3
        else:
            refused.append(({"batch": 4}, "batch_size was 2 and is 4"))
    # The libraries' checkpoints hold times and settings. Their names show when and where they were saved.
    volatile = ("old/*", "new/*")
    job = JobDescription(
        "changing.py", [loop, data, *more], preload=PRELOAD[loop], inputs=SOURCES, volatile=volatile
    )
    script, job = editable(folder, job)
    by_hand = replace(job, arguments=[*job.arguments, "--by-hand", json.dumps(working)])
    baseline = run_baseline(folder / "baseline", by_hand)
    first = run_protected(folder / "first", without_replacements(job), [Kill(5, at="reduced")])
    assert step_of(newest(job)) == 5, first.describe()

    for number, (settings, reason) in enumerate(refused):
        changed = with_changes(without_replacements(job), **settings)
        assert_refused(run_protected(folder / f"refused-{number}", changed, after=first), reason)

    edit(script, "output.square()", "output.abs()")
    second = run_protected(
        folder / "second", with_changes(job, **working), [Kill(8, at="reduced")], after=first
    )
    assert_continues(baseline, first, second)
    events = (baseline.outputs / "events0.txt").read_text().splitlines()
    rates = [float(event.split()[1]) for event in events if event.startswith("rate")]
    assert f"rate was {rates[4]:.6g} in the saved step, and is {rates[5]:.6g} in the next" in second.console


@pytest.mark.parametrize("data", ["indexed", "stream"])
@pytest.mark.parametrize("loop", PRELOAD)
def test_change_equals_one_by_hand_or_is_refused(tmp_path: Path, loop: str, data: str) -> None:
    check_kinds_of_changes(tmp_path, loop, data, f"--workers={int(data == 'stream')}")


def test_hugging_face_stream_accepts_more_steps_but_no_other_files(tmp_path: Path) -> None:
    cache = {"HF_HOME": str(tmp_path / "cache")}
    job = JobDescription("streams.py", inputs=STREAM_INPUTS, preload=LIBRARIES, environment=cache)
    script, job = editable(tmp_path, without_replacements(job))
    first = run_protected(tmp_path / "first", job, [Kill(5)])
    edit(script, "44, 8", "45, 8")
    second = run_protected(tmp_path / "second", with_changes(job), after=first)
    assert " s: 45 steps, " in second.console, second.describe()
    edit(script, "rows-*", "rows-[12]")
    assert_refused(
        run_protected(tmp_path / "third", with_changes(job), after=first), "a stream that depends on it"
    )


@pytest.mark.parametrize("form", ["pt", "json"])
def test_nothing_from_the_jobs_own_file_is_a_setting(tmp_path: Path, form: str) -> None:
    torch.save(2, start := io.BytesIO())
    inputs = {"last.pt": start.getvalue(), "last.json": b"2"}
    job = JobDescription("own_progress.py", [form], inputs=inputs, checkpoints=tmp_path / "saved")
    job = without_replacements(job)
    baseline = run_baseline(tmp_path / "baseline", job)
    first = run_protected(tmp_path / "first", job, [Kill(8, at="reduced")])

    longer = with_changes(job, steps=24)
    refused = run_protected(tmp_path / "refused", longer, after=first)
    assert_refused(refused, f"start was 2 and is 8, but it may come from last.{form}")

    second = run_protected(tmp_path / "second", with_changes(job), after=first)
    assert_continues(baseline, first, second)
    assert "the same run" not in second.console and "stay in effect" not in second.console, second.describe()

    advised = run_protected(
        tmp_path / "advised", replace(longer, checkpoints=tmp_path / "other"), after=first
    )
    assert " s: 4 steps, " in advised.console, advised.describe()


def test_replicas_that_a_change_has_split_are_not_saved(tmp_path: Path) -> None:
    script, job = editable(tmp_path, without_replacements(JobDescription("months.py", ["ddp"])))
    first = run_protected(tmp_path / "first", job, [Kill(5, at="reduced")])
    edit(script, 'mark("reduced")', "model.module[0].bias.grad += rank * (step > 6); time.sleep(0.2)")
    job = replace(job, options=(*job.options, FLAG, "--checkpoint-every", "8steps"))
    second = run_protected(tmp_path / "second", job, after=first)
    assert "cannot save step 8: replicas differ" in second.console, second.describe()
    assert step_of(newest(job)) == 5


def test_new_rate_that_is_a_tensor_is_refused(tmp_path: Path) -> None:
    script, job = editable(tmp_path, without_replacements(JobDescription("months.py", ["ddp"])))
    edit(script, "lr=args.lr", "lr=torch.tensor(args.lr)")
    first = run_protected(tmp_path / "first", job, [Kill(5, at="reduced")])
    second = run_protected(tmp_path / "second", with_changes(job, lr=0.005), after=first)
    assert_refused(second, "args.lr was 0.02 and is 0.005, but a learning rate that is a tensor")


def test_guide_shows_the_real_output(tmp_path: Path) -> None:
    """Run its script three times, and then follow its advice for a refused change."""
    guide = GUIDE.read_text()
    source, loading = re.findall(r"```python\n(.*?)```", guide, re.S)
    (script := tmp_path / "train.py").write_text(source)
    saved = tmp_path / "checkpoints"
    runs: list[Outcome] = []
    for session in re.findall(r"```console\n\$ (.*?)```", guide, re.S):
        command, *shown = session.splitlines()
        options, arguments = command.partition(" --checkpoint-dir checkpoints")[2].split("train.py")
        job = JobDescription(script, arguments.split(), spares=0, options=options.split(), checkpoints=saved)
        plan = (
            [] if runs else [Call(1, lambda _: wait_until(lambda: any(saved.glob("*/manifest.json")), 120))]
        )
        runs.append(
            run := run_protected(tmp_path / f"run-{len(runs)}", job, plan, after=runs[0] if runs else None)
        )
        for line in shown:
            assert re.search(".*".join(map(re.escape, line.split("..."))), run.console), run.describe()
        listed = [line for line in run.console.splitlines() if line.startswith("keepstep: warning:  ")]
        assert set(listed) <= set(shown)
    assert [run.exit_code for run in runs] == [0, 0, EXIT_USAGE]

    loading = loading.replace("checkpoints/step-...", str(newest(job)))
    edit(script, "model = torch.nn.parallel", f"{loading}model = torch.nn.parallel")
    new_run = run_protected(tmp_path / "new", replace(job, checkpoints=tmp_path / "other"))
    assert new_run.exit_code == 0, new_run.describe()
    assert new_run.weights(0, "step")[0] == runs[0].weights(0, "step")[20]
