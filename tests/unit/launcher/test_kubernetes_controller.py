"""What the controller's pod tells its Job, in the cases that need no running controller."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from keepstep.config.options import RunOptions, resolve_run_options
from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_FAILED, EXIT_JOB_FAILED
from keepstep.launcher.kubernetes import controller
from keepstep.launcher.kubernetes.controller import run_controller_pod
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger
from keepstep.platforms.kubernetes.api import JobsApi


@pytest.fixture(autouse=True)
def patches(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, Any]]:
    """Replace the API with one unfinished Job that has no pods, and return the changes made to it."""
    made: list[tuple[str, Any]] = []
    monkeypatch.setattr(
        JobsApi, "get", lambda self, name: {"metadata": {}, "spec": {"completions": 2}, "status": {}}
    )
    monkeypatch.setattr(JobsApi, "patch_spec", lambda self, name, spec: made.append((name, spec)))
    return made


def pod(folder: Path, **flags: str) -> Callable[[], int]:
    given = {"job": "train", "log_dir": str(folder), "kubernetes_pods": "2", **flags}

    def resolve() -> RunOptions:
        return resolve_run_options(
            given,
            script="t.py",
            args=(),
            launch="script",
            both=False,
            environ={},
            directory=folder,
            controller_only=True,
        )

    return partial(run_controller_pod, given, resolve, lambda message: None)


def test_bad_option_fails_a_new_job_and_ends_its_node_pods(tmp_path: Path, patches: list[Any]) -> None:
    assert pod(tmp_path, policy=str(tmp_path / "missing.toml"))() == EXIT_JOB_FAILED
    assert patches == [("train-nodes", {"activeDeadlineSeconds": 1})]


def test_locked_ledger_leaves_the_node_pods_training(tmp_path: Path, patches: list[Any]) -> None:
    ledger = Ledger(RunDirectory(tmp_path).ledger)
    try:
        with pytest.raises(UsageError):
            pod(tmp_path)()
    finally:
        ledger.close()
    assert not patches


@pytest.mark.parametrize(("recorded", "code"), [(0, 0), (1, EXIT_JOB_FAILED)])
def test_job_that_ended_in_an_earlier_pod_is_not_run_again(tmp_path: Path, recorded: int, code: int) -> None:
    ledger = Ledger(RunDirectory(tmp_path).ledger)
    ledger.append("end", {"exit_code": recorded, "reason": "it is over"})
    ledger.close()
    assert pod(tmp_path, checkpoint_dir="saves")() == code


@pytest.mark.parametrize(
    ("signal", "deleted", "code"),
    [("SIGTERM", False, EXIT_FAILED), ("SIGTERM", True, EXIT_JOB_FAILED), ("API", False, EXIT_JOB_FAILED)],
)
def test_only_a_preempted_job_gets_another_controller(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, signal: str, deleted: bool, code: int
) -> None:
    def stop(*arguments: object) -> int:
        with Ledger(RunDirectory(tmp_path).ledger) as ledger:
            ledger.append("note", {"signal": "SIGTERM"})
            ledger.append("end", {"exit_code": 143, "by": "stop", "signal": signal})
        return 143

    monkeypatch.setattr(controller, "launch", stop)
    if deleted:
        monkeypatch.setattr(JobsApi, "get", lambda self, name: None)
    assert pod(tmp_path, checkpoint_dir="saves")() == code
