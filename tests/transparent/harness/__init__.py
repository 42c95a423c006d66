"""Run an unmodified script with kills under `keepstep run`, and compare it with a baseline run.

    outcome = check(tmp_path, JobDescription("nano.py"), [Kill(5, ranks=(0,)), Kill(12, at="evaluation")])

See `JobDescription` for how a script is launched, and `Kill` and `Call` for what can happen to it.
"""

from tests.transparent.harness.checks import assert_continues, assert_equivalent, check
from tests.transparent.harness.job import JobDescription
from tests.transparent.harness.outcome import Outcome
from tests.transparent.harness.plan import (
    CATCH_UP,
    EXIT,
    RESTORE,
    STEP,
    WARM_UP,
    Call,
    Kill,
    Stop,
    random_kills,
)
from tests.transparent.harness.runs import run_baseline, run_protected, shared_baseline

__all__ = [
    "CATCH_UP",
    "EXIT",
    "RESTORE",
    "STEP",
    "WARM_UP",
    "Call",
    "JobDescription",
    "Kill",
    "Outcome",
    "Stop",
    "assert_continues",
    "assert_equivalent",
    "check",
    "random_kills",
    "run_baseline",
    "run_protected",
    "shared_baseline",
]
