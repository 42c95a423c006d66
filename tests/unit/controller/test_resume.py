"""Which runs another controller can resume, and the errors for those it cannot."""

from __future__ import annotations

import dataclasses
import sqlite3
from pathlib import Path

import pytest

from keepstep import clock
from keepstep.controller import resume
from keepstep.core.actions import Announce, Persist, StartWorker
from keepstep.core.events import AgentJoined, Ticked, WorkerIdle
from keepstep.core.job.machine import JobMachine
from keepstep.core.state.job_config import JobConfig
from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger
from keepstep.wire.messages import JobSpec

SPEC = JobSpec(
    job="j-1", script="train.py", args=("--lr", "1"), world_size=2, working_dir="/w", env={"A": "b"}
)
CONFIG = JobConfig(world_size=2, job="j-1")


@pytest.fixture
def run(tmp_path: Path) -> RunDirectory:
    """Create a run with two ranks whose controller was killed after both had started."""
    run_dir = RunDirectory(tmp_path / "run")
    run_dir.make()
    run_dir.publish_address("http://127.0.0.1:7", "j-1", "secret")
    resume.save_job_file(run_dir, SPEC, "127.0.0.1", 7)
    machine = JobMachine(CONFIG)
    actions = machine.step(AgentJoined(node="n", slots=2), 1.0)
    actions += machine.step(WorkerIdle(worker=0, readiness="warm"), 2.0)
    actions += machine.step(WorkerIdle(worker=1, readiness="warm"), 3.0)
    assert sum(isinstance(action, StartWorker) for action in actions) == 2
    assert any(isinstance(action, Announce) for action in actions)
    with Ledger(run_dir.ledger) as ledger:
        ledger.append_all([(a.kind, a.body) for a in actions if isinstance(a, Persist)])
    return run_dir


def test_resume_restores_ranks_token_address_and_spec(run: RunDirectory) -> None:
    described = dataclasses.replace(
        SPEC, job="another-name-by-default", working_dir="/elsewhere", spares=3, env={}
    )
    resumed = resume.open_run(run, described)
    assert (resumed.host, resumed.port, resumed.token) == ("127.0.0.1", 7, "secret")
    assert resumed.spec == dataclasses.replace(SPEC, spares=3), "only the adjustable settings change"
    machine = resumed.machine(dataclasses.replace(CONFIG, spares=3))
    machine.step(Ticked(), 1.0)
    assert [row["worker"] for row in machine.snapshot()["ranks"]] == [0, 1]
    resumed.ledger.append("note", {"text": "the chain goes on"})
    assert resumed.ledger.verify().flaw is None
    resumed.ledger.close()


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"script": "other.py"}, "its script is 'train.py', not 'other.py'"),
        ({"args": ()}, r"its args is \('--lr', '1'\), not \(\)"),
        ({"world_size": 4}, "its world_size is 2, not 4"),
    ],
)
def test_different_job_is_rejected(run: RunDirectory, changed: dict[str, object], reason: str) -> None:
    with pytest.raises(UsageError, match=reason):
        resume.open_run(run, dataclasses.replace(SPEC, **changed))  # type: ignore[arg-type]
    with pytest.raises(UsageError, match="its job is 'j-1', not 'j-2'"):
        resume.open_run(run, SPEC, job="j-2")
    resume.open_run(run, SPEC, job="j-1").ledger.close()  # the failed attempts released the lock


def test_ended_job_is_not_resumed(run: RunDirectory) -> None:
    with Ledger(run.ledger) as ledger:
        ledger.append("end", {"exit_code": 3, "reason": "over"})
        ledger.append("note", {"text": "late diagnostics"})
        assert resume.has_ended(ledger)
    with pytest.raises(UsageError, match=r"that has ended \(exit code 3\): choose another --log-dir"):
        resume.open_run(run, SPEC)


def test_two_controllers_never_write_one_ledger(run: RunDirectory) -> None:
    first = resume.open_run(run, SPEC)
    with pytest.raises(UsageError, match="is being written by another controller"):
        resume.open_run(run, SPEC)
    first.ledger.close()


def test_altered_ledger_is_not_resumed(run: RunDirectory) -> None:
    with sqlite3.connect(run.ledger) as db:
        db.execute("DROP TRIGGER entries_are_never_changed")
        db.execute("UPDATE entries SET body = '{}' WHERE sequence = 2")
    with pytest.raises(UsageError, match="is damaged and cannot be resumed: entry 2"):
        resume.open_run(run, SPEC)


def test_resume_requires_the_token_and_the_job_file(run: RunDirectory) -> None:
    run.token_file.unlink()
    with pytest.raises(
        UsageError, match=r"cannot read the token of the run in .*: pass it with --token-file"
    ):
        resume.open_run(run, SPEC)
    resume.open_run(run, SPEC, token="given").ledger.close()
    run.job_file.write_text("{}")
    with pytest.raises(UsageError, match=r"already holds a run that cannot be resumed \(job.json"):
        resume.open_run(run, SPEC, token="given")


def test_job_file_is_private(run: RunDirectory) -> None:
    assert run.job_file.stat().st_mode & 0o777 == 0o600


def test_clock_of_a_controller_that_was_paused_is_aligned_without_an_incident(run: RunDirectory) -> None:
    with Ledger(run.ledger) as ledger:
        ledger.append("note", {"about": "retry", "at_s": clock.running_s() - 86400})
    resumed = resume.open_run(run, SPEC)
    resumed.ledger.close()
    (retried_s,) = resumed.machine(CONFIG).state.exception_retries.times_s
    assert retried_s == pytest.approx(clock.running_s(), abs=3600)
