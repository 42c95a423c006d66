"""Schedule the checks for unregistered state and report what they find."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterator
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.model_aware.loaders.generators import PipelineGenerators
from keepstep.model_aware.state.variables import LOST_IN_RECOVERY
from keepstep.model_aware.unregistered.detector import Detector, SuspectedValue
from keepstep.system import private_files
from keepstep.worker.process.output import log_thread

if TYPE_CHECKING:
    from keepstep.model_aware.session import ModelAwareSession
    from keepstep.model_aware.step import Step

FIRST_ITERATIONS = 4
MAX_WARNINGS = 10  # per check


def watch_unregistered(steps: Iterator[Step], session: ModelAwareSession, loader: Any) -> Iterator[Step]:
    """Yield `steps`, checking the caller's loop in the first iterations, at powers of two, and after recoveries."""
    detector: Detector | None = None
    # As the cursor found them, before the first batch.
    restored = list(PipelineGenerators(loader).found.values())
    # The first step's record must have the loop's variables already.
    try:
        detector = Detector(sys._getframe(1), session.protected, loader, restored)
    except Exception as error:  # a diagnostic that inspects arbitrary objects must not stop training
        _log_failure(session, error)
    iteration, generation = 0, -1
    for step in steps:
        due = iteration < FIRST_ITERATIONS or iteration.bit_count() == 1
        if (
            detector is not None
            and not session.warming_up
            and (due or generation != session.generation_number)
        ):
            generation = session.generation_number
            try:
                _report(session, detector.check(sys._getframe(1)))
            except Exception as error:
                detector = None
                _log_failure(session, error)
        iteration += not session.warming_up
        yield step


def _log_failure(session: ModelAwareSession, error: Exception) -> None:
    session.log(f"cannot check the loop for unregistered state: {type(error).__name__}: {error}")


def _report(session: ModelAwareSession, suspects: list[SuspectedValue]) -> None:
    for suspect in sorted(suspects, key=lambda one: (not one.is_known, not one.affects_training))[
        :MAX_WARNINGS
    ]:
        effect = "its value will be wrong after a recovery (it appears to be used only for logging)"
        if suspect.is_known:
            effect = "a replacement would train differently, and no failed rank can be recovered"
            session.protected.inexact.mark(f"{LOST_IN_RECOVERY}{suspect.name}")
        elif suspect.affects_training:
            effect = "a recovery can change the training result"
            session.protected.inexact.mark(f"unregistered state: {suspect.name}")
        session.log(
            f"warning: `{suspect.name}` carries state across iterations of the loop at {suspect.location} "
            f"but is not registered, so {effect}. {suspect.fix}"
        )
        path = Path(session.identity.run_dir, "reports", f"unregistered-{session.rank}.jsonl")
        log_thread.run(partial(_append_line, path, json.dumps(asdict(suspect))))  # for `keepstep prove`


def _append_line(path: Path, line: str) -> None:
    with contextlib.suppress(OSError), open(path, "a", opener=private_files.opener) as file:
        file.write(line + "\n")
