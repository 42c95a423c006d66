"""Each job of a wrapped command finds its own checkpoint directory, in whichever order the jobs start."""

from pathlib import Path

import pytest

from keepstep.checkpoint.layout import MANIFEST
from keepstep.core.checkpoints.types import TrainingProgress
from keepstep.errors import UsageError
from keepstep.launcher.wrapping.checkpoint_dirs import (
    RECORD,
    JobCommand,
    choose_number,
    command_digest,
    numbered,
    resumes_generated_script,
)
from keepstep.launcher.wrapping.context import UNFINISHED_COMMAND
from keepstep.ledger.checkpoint_progress import write_progress
from tests.support.archives import extract


def job(arguments="", **variables):
    return JobCommand.of(["train.py", *arguments.split()], ".", variables)


def sweep(folder, *jobs, last="ended", with_changes=False, interrupted=False):
    """Return the jobs' numbers. All but the last one finish."""
    numbers = []
    for position, command in enumerate(jobs, 1):
        number = choose_number(
            folder / "ck",
            command,
            position=position,
            with_changes=with_changes,
            claim=lambda number: number not in numbers,
            warn=print,
        )
        numbers.append(number)
        command.record(directory := numbered(folder / "ck", number))
        write_progress(
            directory, TrainingProgress(state=last if position == len(jobs) else "finished"), "run"
        )
    if interrupted:
        (folder / "ck" / UNFINISHED_COMMAND).touch()
    return numbers


@pytest.mark.parametrize("with_changes", [False, True])
@pytest.mark.parametrize("seeded", [lambda seed: job(f"--seed {seed}"), lambda seed: job(SEED=str(seed))])
def test_skipped_jobs_keep_their_directories(tmp_path, seeded, with_changes):
    assert sweep(tmp_path, seeded(1), seeded(2)) == [1, 2]
    assert sweep(tmp_path, seeded(2), seeded(3), last="finished", with_changes=with_changes) == [2, 3]
    assert sweep(tmp_path, seeded(4), with_changes=with_changes) == [4]


def test_equal_jobs_keep_their_order(tmp_path):
    assert sweep(tmp_path, job(), job()) == sweep(tmp_path, job(), job()) == [1, 2]


def test_only_job_can_be_changed_and_extended(tmp_path):
    sweep(tmp_path, job("--lr 1 --steps 5"))
    assert sweep(tmp_path, job("--lr 2 --steps 5"), last="finished", with_changes=True) == [1]
    assert sweep(tmp_path, job("--lr 2 --steps 9"), last="finished", with_changes=True) == [1]
    assert sweep(tmp_path, job("--lr 2 --steps 9", STARTED="noon")) == [1]


@pytest.mark.parametrize("seeded", [lambda seed: job(f"--seed {seed}"), lambda seed: job(SEED=str(seed))])
def test_next_job_is_not_taken_for_a_change_of_the_finished_one(tmp_path, seeded):
    sweep(tmp_path, seeded(1), last="finished", interrupted=True)
    with pytest.raises(UsageError, match="finished job with other arguments"):
        sweep(tmp_path, seeded(2), with_changes=True)
    assert sweep(tmp_path, seeded(2)) == [2]


def test_finished_job_of_release_0_3_0_continues_with_a_warning(tmp_path, capsys):
    extract(Path(__file__).parents[2] / "compat/v0_3_0/checkpoints.tar.gz", tmp_path)
    (tmp_path / "transparent-ddp/checkpoints").rename(tmp_path / "ck")
    write_progress(tmp_path / "ck", TrainingProgress(state="finished"), "run")
    assert sweep(tmp_path, job("ddp --lr 2"), with_changes=True) == [1]
    assert "continuing the finished job" in capsys.readouterr().out


def test_record_has_no_secrets(tmp_path):
    sweep(tmp_path, job("--token hunter2 --api-key=hunter2", PASSWORD="hunter2"))
    assert "hunter2" not in (tmp_path / "ck" / RECORD).read_text()


def test_directories_of_release_0_3_0_are_found_by_their_checkpoints(tmp_path):
    extract(Path(__file__).parents[2] / "compat/v0_3_0/checkpoints.tar.gz", tmp_path)
    for number, name in enumerate(["transparent-ddp", "transparent-fsdp", "model-aware"], 1):
        (tmp_path / name / "checkpoints").rename(numbered(tmp_path / "ck", number))
    assert sweep(tmp_path, job("fsdp"), job(), job("hsdp"), job("ddp")) == [2, 3, 4, 1]


def generated(path, text):
    path.write_text(text)
    return JobCommand.of([str(path)], ".", {})


@pytest.mark.parametrize("last", ["ended", "finished"])
def test_generated_scripts_are_found_by_their_contents(tmp_path, last):
    sweep(tmp_path, generated(tmp_path / "a.py", "f(1)"), generated(tmp_path / "b.py", "f(2)"), last=last)
    assert sweep(tmp_path, generated(tmp_path / "c.py", "f(2)"), generated(tmp_path / "d.py", "f(3)")) == [
        2,
        3,
    ]


@pytest.mark.parametrize(("text", "name", "number"), [("f()", "b.py", 2), ("f(__file__)", "c.py", 3)])
def test_copies_of_a_script_are_told_apart_by_name(tmp_path, text, name, number):
    sweep(tmp_path, generated(tmp_path / "a.py", text), generated(tmp_path / "b.py", text))
    assert sweep(tmp_path, generated(tmp_path / name, text)) == [number]


def naming_itself(path, command="tool lr=1", call="train"):
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"{call}('{path.with_suffix('.state')}')")
    return JobCommand.of([str(path)], ".", {}, command_digest(command.split()))


def saved(folder, command, last="ended"):
    sweep(folder, command, last=last)
    (folder / "ck/step-1").mkdir()
    (folder / "ck/step-1" / MANIFEST).touch()
    return folder / "ck"


@pytest.mark.parametrize(
    ("name", "call", "resumes"),
    [
        ("x/tmp2.py", "train", True),
        ("y/tmp1.py", "train", True),
        ("x/tmp1.py", "train", False),
        ("x/tmp2.py", "distill", False),
    ],
)
def test_only_a_new_temporary_name_implies_a_resume_with_changes(tmp_path, name, call, resumes):
    directory = saved(tmp_path, naming_itself(tmp_path / "x/tmp1.py"))
    assert resumes_generated_script(directory, naming_itself(tmp_path / name, call=call)) == resumes


@pytest.mark.parametrize(
    ("rate", "text", "last", "reason"),
    [
        (2, "old", "ended", "has changed"),
        (1, "new", "ended", "has changed"),
        (1, "old", "finished", "has finished"),
    ],
)
def test_generated_script_needs_the_flag_if_it_may_be_a_new_job(tmp_path, rate, text, last, reason):
    tool = tmp_path / "tool.py"
    tool.write_text("old")
    directory = saved(tmp_path, naming_itself(tmp_path / "tmp1.py", f"python {tool} lr=1"), last)
    tool.write_text(text)
    with pytest.raises(UsageError, match=f"{reason}. Pass --resume-with-changes"):
        resumes_generated_script(directory, naming_itself(tmp_path / "tmp2.py", f"python {tool} lr={rate}"))


def test_generated_script_without_checkpoints_may_change(tmp_path):
    sweep(tmp_path, naming_itself(tmp_path / "tmp1.py"))
    assert not resumes_generated_script(tmp_path / "ck", naming_itself(tmp_path / "tmp2.py", "tool lr=2"))
