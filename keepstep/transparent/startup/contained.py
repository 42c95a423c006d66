"""Start a worker of a model-aware job that may repeat the script's setup. Must not import torch.

It runs in the sandbox from the script's first line. `model_aware/sandboxing.py` takes over in `keepstep.init()`.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from keepstep.transparent import sandbox
from keepstep.transparent.integrations import catalog
from keepstep.worker.process import script_runner
from keepstep.worker.process.inputs import input_recorder
from keepstep.worker.process.output import print_own
from keepstep.worker.session import rank_environment
from keepstep.worker.session.startup import spare_start


def enter() -> None:
    """Enter the sandbox, with the integrations' native file functions, some of which bypass the C library."""
    catalog.declare()
    sandbox.enter(hides=False)


def run(command: Sequence[str]) -> None:
    """Run `[python, -u, ...]` in this process. It has a rank already if it is to resume from a checkpoint."""
    try:
        enter()
    except OSError:  # as during a cleanup, which must not count as this spare's failure
        spare_start.report_storage_failure(succeeded=False)
        raise
    if "RANK" in os.environ:
        sandbox.share_new_files()
    else:
        rank_environment.guard_rank_variables(_wait_for_rank)
        if sandbox.why_uncontained():
            rank_environment.await_final()
    input_recorder.begin(command)
    script_runner.run(command, on_end=_on_script_end)


def _wait_for_rank() -> int:
    print_own("keepstep: the rank is needed before keepstep.init(): waiting for one")
    waiter = spare_start.RankWaiter()
    waiter.uncontained_reason = sandbox.why_uncontained()
    rank = waiter.wait()
    if (generation := waiter.generation) is not None and generation.fresh:
        if generation.checkpoint:
            sandbox.share_new_files()
        else:
            _leave()
    return rank


def _on_script_end(succeeded: bool) -> None:
    spare_start.report_storage_failure(succeeded)
    if succeeded and sandbox.shares_new_files():
        print_own(
            "keepstep: warning: the script has ended before run.steps() could resume it, so its changes to existing "
            "files are dropped. Run it without --checkpoint-dir to keep them"
        )
        _leave()


def _leave() -> None:
    for warning in sandbox.leave(keeps_own_names=True):
        print_own(f"keepstep: warning: {warning}")
