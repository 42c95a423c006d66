"""How a drill ends, and how it tells the spare that started it. Must not import torch."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import re
import signal
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from typing import NoReturn

from keepstep.core.events.verification import DrillOutcome
from keepstep.inputs.storage_errnos import FULL_ERRNOS
from keepstep.worker.process.errors.storage_errors import storage_error

LOG_NAME = "drill.log"  # the latest drill's output, beside the workers' logs
MAX_DETAIL = 1800  # characters; the controller keeps 2,000
MAX_OUTCOME_BYTES = 1 << 15  # JSON needs up to 12 bytes for a character
_ADDRESS_IN_USE = re.compile("address (already )?in use|failed to bind to address", re.I)
_OUT_OF_MEMORY = re.compile(
    "out of memory|can(no|')t allocate memory|killed by signal: (killed|bus error)", re.I
)


@dataclass(frozen=True, slots=True)
class DrillReport:
    """The result of a drill. One that was "skipped" proves nothing either way, and is tried again."""

    result: DrillOutcome
    detail: str = ""
    step: int = 0
    segment_kinds: tuple[int, ...] = ()

    def to_bytes(self) -> bytes:
        """Serialize the outcome."""
        detail, half = self.detail, MAX_DETAIL // 2
        if len(detail) > MAX_DETAIL:  # the advice is at its end
            detail = f"{detail[:half]} ... {detail[-half:]}"
        return json.dumps(asdict(self) | {"detail": detail}).encode()

    @classmethod
    def from_bytes(cls, data: bytes) -> DrillReport | None:
        """Parse the output of `to_bytes`. Returns None if it is incomplete."""
        try:
            # Two threads may have reported at once.
            report = cls(**json.JSONDecoder().raw_decode(data.decode())[0])
            return replace(report, segment_kinds=tuple(report.segment_kinds))
        except (ValueError, TypeError):
            return None


def causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception and those that it was raised from."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def lacks_resources(error: BaseException | None) -> bool:
    """Return whether an exception comes from a lack of memory or disk space, which a replacement need not share."""
    return any(
        isinstance(cause, MemoryError)
        or (isinstance(cause, OSError) and cause.errno in (errno.ENOMEM, *FULL_ERRNOS))
        or (isinstance(cause, RuntimeError) and _OUT_OF_MEMORY.search(str(cause)) is not None)
        for cause in causes(error)
    )


def of_error(error: BaseException | None, when: str) -> DrillReport:
    """Return the outcome of a drill whose script has raised `error`."""
    what = "an error" if error is None else f"{type(error).__name__} ({error})"
    detail = f"the script raised {what} {when} (see logs/{LOG_NAME} on the spare's node)"
    # The live rank has an address that the drill could not make private. A replacement would find it free.
    if any(_ADDRESS_IN_USE.search(str(cause)) for cause in causes(error)):
        return DrillReport("uses_service", f"it listens on an address that a drill cannot share: {detail}")
    if storage_error(error):
        return DrillReport("storage_failed", detail)
    return DrillReport("skipped" if lacks_resources(error) else "crashed", detail)


def log(text: str) -> None:
    """Write a line to the drill's log, unless its disk is full."""
    line = f"keepstep [drill, {time.process_time():.1f} s of CPU]: {text}\n"
    with contextlib.suppress(OSError):
        os.write(2, line.encode(errors="replace"))


class Reporter:
    """The drill's end of the socket that connects it to the spare."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._pid = os.getpid()

    def finish(self, outcome: DrillReport) -> NoReturn:
        """Report `outcome` and end the drill. The script's exit handlers and finalizers must not run."""
        try:
            os.write(self._descriptor, outcome.to_bytes())
        finally:
            self._kill()

    def exit_with_spare(self) -> NoReturn:
        """Block until the spare has exited, and end the drill."""
        try:
            os.read(self._descriptor, 1)
        finally:
            self._kill()

    def _kill(self) -> NoReturn:
        os.killpg(self._pid, signal.SIGKILL)  # the drill leads a process group, with its loader workers
        os._exit(1)
