"""`keepstep doctor --gpu`: run the test within its time limit, and write the archive however it ends."""

from __future__ import annotations

import contextlib
import os
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from keepstep.core.text import counted
from keepstep.errors import in_short
from keepstep.tools.doctor.checks import json_report
from keepstep.tools.doctor.gpu import gpu_archive
from keepstep.tools.doctor.gpu.gpu_nodes import GpuTestNodes, drop_job_settings
from keepstep.tools.doctor.gpu.gpu_schedule import GpuTest
from keepstep.tools.doctor.gpu.time_limit import GpuTestLimit, GpuTestStopped
from keepstep.tools.doctor.host import Check


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuTestOutcome:
    """All checks, the archive unless it could not be written, and the signal that stopped the test, if any."""

    checks: list[Check]
    archive: Path | None
    signal: int | None


def run_gpu_test(
    log_dir: Path,
    *,
    state_mb: int | None,
    kills_wait: bool,
    limit_s: float,
    show: Callable[[Check], None],
    progress: Callable[[str], None],
) -> GpuTestOutcome | None:
    """Run the test, and `show` each result as soon as it is known.

    Returns:
        The outcome on node 0, and None on the other nodes of a submitted test.

    Raises:
        UsageError: If `log_dir` cannot be written.
    """
    limit = GpuTestLimit(limit_s)
    checks: list[Check] = []

    def add(check: Check) -> None:
        checks.append(check)
        # The archive is still needed if the output has closed. On a broken pipe, rich exits.
        with contextlib.suppress(OSError, SystemExit):
            show(check)

    with limit.catching_signals():
        nodes = GpuTestNodes(log_dir, limit)
        redactor = gpu_archive.redactor_for(os.environ, nodes.token)
        drop_job_settings()

        if nodes.index:
            # An error here would end the submitted job, while node 0 writes the archive.
            with contextlib.suppress(GpuTestStopped):
                nodes.prepare(redactor)
                nodes.follow()
            return None

        test = GpuTest(nodes, limit, progress, state_mb=state_mb, kills_wait=kills_wait)
        try:
            nodes.prepare(redactor)
            for check in test.run():
                add(check)
        except GpuTestStopped as stop:
            fix = "" if limit.signal else "if the jobs were only slow, raise --time-limit"
            add(Check("completion", "failed", f"{stop} ({test.stage})", fix))
        except Exception:  # the logs so far are needed most when the test itself fails
            add(Check("completion", "failed", traceback.format_exc(), "report this as a bug"))
        for check in test.conclusion(checks):
            add(check)

        nodes.release()
        archive = nodes.folder.with_suffix(".tar.gz")
        try:
            left_out = gpu_archive.write_archive(archive, nodes.folder, json_report(checks), redactor)
        except OSError as error:
            add(
                Check(
                    "archive", "failed", f"cannot write {archive}: {in_short(error)}", "use another --log-dir"
                )
            )
            return GpuTestOutcome(checks=checks, archive=None, signal=limit.signal)
        if left_out:
            found = f"{counted(left_out, 'file')} did not fit, as its LEFT_OUT.txt lists"
            add(Check("archive", "warning", found, f"keep {nodes.folder}"))
        return GpuTestOutcome(checks=checks, archive=archive, signal=limit.signal)
