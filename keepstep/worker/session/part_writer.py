"""Write this rank's part of a checkpoint while training continues, in either mode."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator

from keepstep import clock
from keepstep.checkpoint.background import BackgroundWriter, WriteResult, describe_error
from keepstep.checkpoint.manifest import CheckpointError
from keepstep.checkpoint.writer import CheckpointPart
from keepstep.system.host_memory import has_room_for_copies, read_host_memory
from keepstep.wire.memory.shared_memory import Phase
from keepstep.worker.process import overhead
from keepstep.worker.session.session import Session

POLL_S = 0.1

#: Returns the part, or a function that builds it on the writer's thread. Its argument takes the size of the rank's
#: tensors, and returns whether to copy them.
Stage = Callable[[Callable[[int], bool]], CheckpointPart | Callable[[], CheckpointPart]]


class PartWriter:
    """Stages a part on the training thread, writes it in the background and reports the result.

    Args:
        phase: What the watchdog sees during a save, so that a long copy or write does not look like a hang.
    """

    def __init__(self, session: Session, phase: Phase) -> None:
        self._phase = phase
        self._session = session
        self._control = session.checkpoints
        self._writer = BackgroundWriter()
        self._deadline_s = 0.0  # of the running write
        self._copies = False  # whether the running write reads a copy of the tensors
        self._warned_of_memory = False

    @overhead.UNCOUNTED
    def save(self, stage: Stage) -> None:
        """Start the save that is due, and block if the job stops after it. A failure is reported, not raised."""
        session = self._session
        control = self._control
        rank = self._session.rank
        assert rank is not None
        name = control.begin(session.machine.step_count, session.machine.lineage.digest)
        with self._in_phase(self._phase):
            started_s = time.monotonic()
            try:
                self._start(name, rank, stage, started_s)
            except Exception as error:
                control.written(name, rank, stall_s=time.monotonic() - started_s, error=describe_error(error))
            control.hold()

    def _start(self, name: str, rank: int, stage: Stage, started_s: float) -> None:
        control = self._control
        if control.stopping:
            self.join()
        if self._writer.busy:  # saves must not queue up, each with a copy of the state
            raise CheckpointError("the previous checkpoint is still being written")
        part = stage(self._should_copy)
        staged_s = time.monotonic()
        copies = self._copies
        self._deadline_s = deadline_s = clock.running_s() + control.timeout_s

        def report(result: WriteResult) -> None:
            now_s = time.monotonic()
            error = result.error
            if not copies and clock.running_s() >= deadline_s:
                error = error or "training went on before the write had ended"
            stall_s = (staged_s if copies else now_s) - started_s
            control.written(name, rank, bytes=result.size_bytes, stall_s=stall_s, error=error or "")

        self._writer.start(control.directory / name, part, report)
        if not copies:
            self.join()

    def _should_copy(self, size_bytes: int) -> bool:
        """Return whether training continues, and all ranks on this node can copy this much to host memory."""
        self._copies = not self._control.stopping and has_room_for_copies(size_bytes)
        if not (self._copies or self._control.stopping or self._warned_of_memory):
            self._warned_of_memory = True
            self._session.log(
                f"warning: training pauses while checkpoints are written, because a copy needs {size_bytes >> 20} "
                f"MiB of host memory per rank and {read_host_memory().available_bytes >> 20} MiB are free"
            )
        return self._copies

    def join(self, until: Callable[[], bool] = lambda: False) -> None:
        """Wait for the running write, until the checkpoint timeout or `until`. Any thread."""
        while not (self._writer.wait(POLL_S) or until() or clock.running_s() >= self._deadline_s):
            pass

    def wait(self, until: Callable[[], bool] = lambda: False) -> None:
        """Like `join`, on the training thread."""
        if not self._writer.wait(0):
            with self._in_phase(Phase.WAITING):
                self.join(until)

    @contextlib.contextmanager
    def _in_phase(self, phase: Phase) -> Iterator[None]:
        segment = self._session.segment
        before = self._session.segment.phase
        segment.enter(phase)
        try:
            yield
        finally:
            segment.enter(before)
