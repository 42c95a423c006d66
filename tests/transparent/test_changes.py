"""An unmodified script resumes after edits and with new settings, as if it had made those changes itself."""

from __future__ import annotations

import ast
import re
import shutil
import time
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.exit_codes import EXIT_USAGE
from tests.transparent.harness import (
    EXIT,
    Call,
    JobDescription,
    Kill,
    assert_continues,
    check,
    run_baseline,
    run_protected,
)
from tests.transparent.test_checkpoints import newest, resolutions, step_of, without_replacements
from tests.transparent.test_libraries import LIBRARIES, LIGHTNING

pytestmark = pytest.mark.timeout(900)

SCRIPTS = Path(__file__).parent / "scripts"
FLAG = "--resume-with-changes"


def editable(folder: Path, job: JobDescription) -> tuple[Path, JobDescription]:
    shutil.copytree(SCRIPTS, folder / "scripts")
    script = folder / "scripts" / job.script
    return script, replace(job, script=script, checkpoints=folder / "checkpoints")


def edit(script: Path, old: str, new: str) -> None:
    assert old in script.read_text()
    script.write_text(script.read_text().replace(old, new))


def check_resumes_after_changes(folder: Path, job: JobDescription) -> None:
    """Reformat months.py at step 5. At step 8, edit its evaluation, lower its learning rate and add steps."""
    script, job = editable(folder, job)
    longer = [*job.arguments, "--steps", "16"]
    baseline = run_baseline(folder / "baseline", replace(job, arguments=[*longer, "--by-hand", "8"]))
    first = run_protected(folder / "first", without_replacements(job), [Kill(5, at="reduced")])

    script.write_text(f"# A comment.\n{ast.unparse(ast.parse(script.read_text()))}")
    second = run_protected(folder / "second", without_replacements(job), [Kill(8, at="reduced")], after=first)
    assert step_of(newest(job)) == 8 and "bit-identical" not in second.console, second.describe()

    edit(
        script,
        "def evaluate(loss):\n    return",
        "SIGN = -1\ndef evaluate(loss, sign=SIGN):\n    return sign *",
    )
    job = replace(job, arguments=[*longer, "--lr", "0.005", "--emphasis", "3"], options=(*job.options, FLAG))
    began_s = time.time()
    third = run_protected(folder / "third", job, [Kill(11, at="reduced")], after=first)
    assert_continues(baseline, first, second, third)
    assert resolutions(third) == [("rebuilt", 0)]
    console = " ".join(third.console.split())
    assert "months.py has been edited, in evaluate()" in console
    assert "args.lr was 0.02 and is 0.005" in console
    assert min(map(float, re.findall(r"started at ([\d.]+)", console))) > began_s


@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_changed_job_equals_one_that_made_the_changes_by_hand(tmp_path: Path, layout: str) -> None:
    check_resumes_after_changes(tmp_path, JobDescription("months.py", [layout]))


def test_changes_that_cannot_be_merged_are_refused_by_name(tmp_path: Path) -> None:
    script, job = editable(tmp_path, without_replacements(JobDescription("months.py", ["ddp"])))
    first = run_protected(tmp_path / "first", job, [Kill(5, at="reduced")])
    original, job = script.read_text(), replace(job, options=(*job.options, FLAG))
    for number, (old, new, reason) in enumerate(
        [
            ("width[0]", "7", "params[0] in this process with sizes [7, 8]"),
            ("AdamW", "SGD", "main().optimizer was <AdamW>"),
            ("torch.manual_seed(0)", "dist.all_reduce(torch.ones(1))", "a collective is new"),
        ]
    ):
        script.write_text(original.replace(old, new))
        run = run_protected(tmp_path / f"refused-{number}", job, after=first)
        console = " ".join(run.console.split())
        assert run.exit_code == EXIT_USAGE and reason in console, run.describe()
        assert "keepstep checkpoint export" in console


def test_only_a_library_whose_objects_are_saved_must_keep_its_version(tmp_path: Path) -> None:
    packages = tmp_path / "site-packages"
    packages.mkdir()
    for name in ("called", "inherited"):
        (packages / f"{name}.py").write_text("__version__ = '1.0'\nclass Base: pass\ndef helper(): pass")
    script, job = editable(tmp_path, without_replacements(JobDescription("months.py", ["ddp"])))
    imports = (
        f"import sys; sys.path.append({str(packages)!r})\nfrom called import Base, helper\nimport inherited\n"
    )
    edit(script, "started =", f"{imports}class Meter(inherited.Base): pass\nargs.meter = Meter()\nstarted =")
    first = run_protected(tmp_path / "first", job, [Kill(5, at="reduced")])
    edit(packages / "called.py", "1.0", "1.10")
    second = run_protected(tmp_path / "second", job, after=first)
    assert second.exit_code == 0 and "called was 1.0 and is 1.10" in second.console, second.describe()
    edit(packages / "inherited.py", "1.0", "1.10")
    third = run_protected(tmp_path / "third", job, after=first)
    assert third.exit_code == EXIT_USAGE and "inherited was 1.0" in third.console, third.describe()


def test_script_that_has_used_up_its_own_time_limit_is_told_how_to_continue(tmp_path: Path) -> None:
    script, job = editable(tmp_path, without_replacements(JobDescription("months.py", ["ddp"])))
    (clock := tmp_path / "clock").write_text("0")
    job = replace(job, environment={"KEEPSTEP_RESUME_DESPITE": str(clock)})
    now = f"float(open({str(clock)!r}).read())"
    edit(script, "time.time()", now)
    edit(script, "scheduler.step()", f"if {now} - started > 100: break")
    first = run_protected(tmp_path / "first", job, [Kill(5, at="reduced")])
    clock.write_text("1000")
    second = run_protected(tmp_path / "second", job, after=first)
    assert "without training a step" in second.console and FLAG in second.console, second.describe()
    third = run_protected(tmp_path / "third", replace(job, options=(FLAG,)), after=first)
    assert " s: 12 steps, " in third.console, third.describe()


def test_evaluation_that_crashed_the_job_is_mended(tmp_path: Path) -> None:
    script, job = editable(
        tmp_path, JobDescription("months.py", ["ddp"], options=("--checkpoint-every", "2steps"))
    )
    (late := script.with_name("late.py")).write_text("LIMIT = 9\ndef check(step): assert step < LIMIT")
    edit(script, "scheduler.step()", "if step > 2: import late; late.check(step); time.sleep(0.2)")
    first = run_protected(tmp_path / "first", without_replacements(job))
    assert first.exit_code and "AssertionError" in first.console, first.describe()
    edit(late, "9", "99")
    second = run_protected(tmp_path / "second", replace(job, options=(FLAG,)), after=first)
    assert second.exit_code == 0 and "late.py has been edited" in second.console, second.describe()


@pytest.mark.parametrize(
    "job",
    [
        JobDescription("epochs.py", ["--workers", "1"]),
        JobDescription("gan.py"),
        JobDescription("nano.py"),
        JobDescription("phases.py"),
        JobDescription("several_optimizers.py"),
        JobDescription("preempted.py", ["zero"]),
        JobDescription("hf_trainer.py", preload=LIBRARIES),
        JobDescription("lightning_trainer.py", preload=LIGHTNING),
    ],
    ids=lambda job: job.script,
)
def test_merge_without_new_settings_leaves_the_training_unchanged(
    tmp_path: Path, job: JobDescription
) -> None:
    script, job = editable(tmp_path, job)
    baseline = run_baseline(tmp_path / "baseline", job)
    first = run_protected(tmp_path / "first", without_replacements(job), [Kill(11)])
    script.write_text(f"def unused(): pass\n{ast.unparse(ast.parse(script.read_text()))}")
    second = run_protected(tmp_path / "second", replace(job, options=(FLAG,)), [Kill(15)], after=first)
    assert resolutions(second) == [("rebuilt", 0)], second.describe()
    for rank in range(job.ranks):
        assert second.weights(rank, EXIT) == baseline.weights(rank, EXIT), second.describe()


def test_trainer_continues_with_more_steps_and_a_lower_rate(tmp_path: Path) -> None:
    script, job = editable(tmp_path, without_replacements(JobDescription("hf_trainer.py", preload=LIBRARIES)))
    script.write_text(f"{script.read_text()}\nprint('rate', trainer.lr_scheduler.base_lrs[0])")
    first = run_protected(tmp_path / "first", job, [Kill(11)])
    edit(script, "max_steps=25", "max_steps=40")
    edit(script, "learning_rate=3e-3", "learning_rate=1e-3")
    second = run_protected(tmp_path / "second", replace(job, options=(FLAG,)), after=first)
    assert " s: 40 steps, " in second.console and "rate 0.001" in second.console, second.describe()


def test_frozen_weights_that_only_rank_0_loads_stay_as_saved(tmp_path: Path) -> None:
    script, job = editable(tmp_path, JobDescription("months.py", ["ddp"]))
    frozen = "model[0].frozen = frozen = nn.Parameter(torch.full((4096,), 1.0 + rank), requires_grad=False)"
    edit(script, "    if args.layout", f"    {frozen}\n    if args.layout")
    edit(script, "    source, losses", "    copies = [frozen.clone()]\n    source, losses")
    edit(script, "* table[step]", "* frozen[0] * copies[0][0]")
    baseline = run_baseline(tmp_path / "baseline", job)
    first = run_protected(tmp_path / "first", without_replacements(job), [Kill(5, at="reduced")])
    second = run_protected(tmp_path / "second", replace(job, options=(FLAG,)), after=first)
    assert_continues(baseline, first, second)


def test_replacement_runs_the_script_as_it_was_before_an_edit(tmp_path: Path) -> None:
    script, job = editable(tmp_path, JobDescription("months.py", ["ddp"], spares=0))
    plan = [Call(3, lambda _: edit(script, "loss.item()", "-loss.item()")), Kill(9, at="reduced")]
    check(tmp_path, job, plan)
