"""Runs in a loader worker, between PyTorch's unchanged worker loop and its queues."""

from __future__ import annotations

import contextlib
import inspect
import itertools
import multiprocessing
import queue
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch._utils import ExceptionWrapper
from torch.utils.data import IterableDataset, get_worker_info
from torch.utils.data._utils.worker import _IterableDatasetStopIteration, _ResumeIteration

from keepstep.transparent import sandbox
from keepstep.transparent.loaders import scope, shared_values
from keepstep.transparent.loaders.checkpoints import Checkpoints, LoaderCheckpoint
from keepstep.transparent.loaders.checksums import batch_checksum
from keepstep.transparent.loaders.copies import LOAD_FAILED, MIN_WORK_S, CopyOffer, CopyPoint, CopySchedule
from keepstep.transparent.loaders.detaching import Buffer, WorkerStateError
from keepstep.transparent.loaders.packing import unpack
from keepstep.transparent.loaders.progress import (
    UNCHECKED,
    CaughtUp,
    Entry,
    Progress,
    Receipt,
    Repeating,
    RepeatMore,
    SeededRequest,
    StopRecording,
)
from keepstep.transparent.loaders.seeds import Seed, StreamSeeds
from keepstep.transparent.process import clocks
from keepstep.transparent.undo.tracker import tracker

CHECKPOINT_S, CHECKPOINT_MESSAGES = 0.25, 32  # a checkpoint is due after either
WORK_PER_COST = 30  # but checkpoints take at most about 3% of the worker's time
BYTES_PER_S = 50e6  # what a checkpoint is assumed to cost the rank, which stores and backs it up
FREE_COST_S = 0.002  # checkpoints that are cheaper than this are not rationed
REPORT_PAUSE_S = 0.25  # between a restarted worker's reports
QUEUES = slice(2, 5)  # the index queue, the result queue and the done event among the loop's arguments
_QUEUE_PARAMETERS = ["index_queue", "data_queue", "done_event"]
_HOLDER_PARAMETER = "dataset_holder"
_ROOT_NAMES = {1: "dataset", 3: "collate_fn", 6: "worker_init_fn"}


class WorkerStart(NamedTuple):
    """What a restarted worker gets: the state of its `Progress`, and the bytes of that one's copy if they exist."""

    progress: tuple[Any, ...]
    copy: list[Buffer]


def is_known_loop(loop: Callable[..., None]) -> bool:
    """Return whether a worker loop takes its dataset and its queues where this module expects them."""
    names = list(inspect.signature(loop).parameters)
    return names[QUEUES] == _QUEUE_PARAMETERS and names[1] in ("dataset", _HOLDER_PARAMETER)


def _takes_holder(loop: Callable[..., None]) -> bool:
    """Return whether the loop takes its dataset out of a list, as PyTorch 2.15's does."""
    return _HOLDER_PARAMETER in inspect.signature(loop).parameters


def arguments_to_keep(loop: Callable[..., None], given: Sequence[Any]) -> tuple[Any, ...]:
    """Return the arguments of a worker loop without its queues, and with the dataset itself."""
    kind, dataset = given[: QUEUES.start]
    return kind, dataset[0] if _takes_holder(loop) else dataset, *given[QUEUES.stop :]


def roots_of(arguments: Sequence[Any]) -> dict[str, object]:
    """Name the arguments of a worker loop, without its queues."""
    return {_ROOT_NAMES.get(number, f"argument{number}"): value for number, value in enumerate(arguments)}


def run_worker(
    loop: Callable[..., None],
    arguments: tuple[Any, ...],
    number: int,
    queues: Any,
    start: WorkerStart | None,
    declaring_functions: Sequence[Callable[[], None]],
    clock_offsets_ns: Mapping[int, int],
    name: str,
) -> None:
    """Run `loop`. With `start`, first repeat what an earlier worker had done. The undo log knows its loader by `name`."""
    scope.in_worker = True
    tracker.become_loader_worker()
    clocks.set_offsets(clock_offsets_ns)
    for declare in declaring_functions:
        declare()
    requests, results, done = queues
    channel = _Channel(number, requests, results, roots_of(arguments), start, name)
    kind, dataset, *others = arguments
    # Only a spawned worker shuts down its interpreter. A restore waits for the workers that it stops.
    is_spawned = multiprocessing.get_start_method() == "spawn"
    with contextlib.nullcontext() if is_spawned else scope.without_exit_waits():
        loop(kind, [dataset] if _takes_holder(loop) else dataset, channel, channel, done, *others)


def batch_names(loader: str, worker: int) -> Iterator[str]:
    """Yield the `LoggedChange.batch` of each of a worker's replies."""
    return (f"{loader}/{worker}-{count}" for count in itertools.count())


def _drop_rows(is_repeating: bool) -> None:
    """An earlier worker has written the rows of the batches that this one repeats."""
    tracker.divert = (lambda descriptor, data: None) if is_repeating else None


class _Channel:
    """Stands in for both queues of the worker loop."""

    def __init__(
        self,
        number: int,
        requests: Any,
        results: Any,
        roots: Mapping[str, object],
        start: WorkerStart | None,
        name: str,
    ) -> None:
        self._batches = batch_names(name, number)
        tracker.batch = next(self._batches)
        _drop_rows(start is not None)
        self._number, self._requests, self._results, self._roots = number, requests, results, roots
        self._repeated = self._counted(self._repeat(start)) if start else None
        self._loop: Mapping[str, Any] = {}
        self._checkpoints: Checkpoints | None = None
        self._checkpoint: bytes | None = None
        self._offer: CopyOffer | None = None
        self._schedule: CopySchedule | None = None  # while its checkpoints are optional
        self._obstacle = self._doubt = ""
        self._has_request = self._is_open = self._ended = self._opening_ended = False
        self._is_recording = True
        self._is_stream = isinstance(roots["dataset"], IterableDataset)
        self._seeds: StreamSeeds | None = None
        self._checksum: int | None = 0
        self._other_checksum: int | None = None
        self._started_s = time.monotonic()
        self._unsaved_s = self._rationed_s = 0.0
        self._unsaved_messages = self._epoch_batches = 0

    def get(self, timeout: float | None = None) -> Any:
        frame = sys._getframe(1)
        if self._has_request and self._is_recording and not self._is_open:
            self._open(frame.f_locals)
        message = None
        if self._repeated is not None:
            self._loop = frame.f_locals
            if (message := next(self._repeated, None)) is None:
                self._repeated, self._loop = None, {}
                _drop_rows(False)
                self._results.put((CaughtUp(self._number, self._doubt, self._other_checksum), None))
        if message is None:
            message = self._requests.get(timeout=timeout)
            if isinstance(message, RepeatMore):
                if message.left_shadow_root is not None:
                    sandbox.reopen_real_files(message.left_shadow_root)
                self._repeated = self._counted(self._repeat_entries(message.entries))
                _drop_rows(True)
                raise queue.Empty  # the loop asks again
            if isinstance(message, StopRecording):
                self._is_recording = False
                self._checkpoints = None
                message = self._requests.get(timeout=timeout)
            if self._is_checkpoint_due(message):
                self._save(frame.f_locals, isinstance(message, _ResumeIteration))
        recorded_seeds: tuple[Seed, ...] = ()
        if isinstance(message, SeededRequest):
            recorded_seeds = message.seeds
            message = unpack(message.request)
        self._watch_seeds(message, recorded_seeds)
        shared_values.merge(getattr(message, "shared", {}))
        self._has_request = self._has_request or isinstance(message, tuple)
        self._started_s = time.monotonic()
        return message

    def put(self, reply: tuple[Any, Any]) -> None:
        key, data = reply
        tracker.flush()
        seeds = self._finish_seeds()
        # torchdata sends (batch, worker, changes of the dataset's state).
        batch = (
            data[0] if "torchdata" in sys._getframe(1).f_globals["__name__"] and type(data) is tuple else data
        )
        self._ended = isinstance(batch, _IterableDatasetStopIteration)
        is_batch = isinstance(key, int) and not isinstance(batch, ExceptionWrapper)
        self._checksum = batch_checksum(batch) if is_batch and self._is_recording else 0
        work_s = time.monotonic() - self._started_s
        self._unsaved_s += work_s
        self._unsaved_messages += 1
        self._epoch_batches = self._epoch_batches + 1 if isinstance(key, int) else 0
        if self._repeated is None:
            checkpoint, self._checkpoint = self._checkpoint, None
            offer, self._offer = self._offer, None
            omission = None if self._checkpoints is None else self._checkpoints.omission_reason
            receipt = Receipt(
                self._number,
                key,
                self._checksum,
                work_s,
                self._ended,
                checkpoint,
                self._obstacle,
                omission or "",
                shared_values.export(),
                seeds,
                offer,
            )
            self._results.put((receipt, data))
            tracker.batch = next(self._batches)

    def cancel_join_thread(self) -> None:
        self._results.cancel_join_thread()

    def close(self) -> None:
        self._results.close()

    def _watch_seeds(self, message: object, recorded: Sequence[Seed]) -> None:
        self._finish_seeds()  # the loop does not answer every request
        # In later batches, a recorded seed would hide from the checksums that the state behind it was lost.
        if self._is_stream and self._is_recording and isinstance(message, tuple) and not self._epoch_batches:
            self._seeds = StreamSeeds(recorded)

    def _finish_seeds(self) -> tuple[Seed, ...]:
        seeds = () if self._seeds is None else self._seeds.finish()
        self._seeds = None
        return seeds

    def _open(self, loop: Mapping[str, Any]) -> None:
        self._is_open, self._opening_ended = True, self._ended
        try:
            self._checkpoints = Checkpoints(self._roots, loop)
        except Exception as error:  # an unusual object must not stop the training
            self._obstacle = f"its dataset could not be inspected ({error!r})"

    def _repeat(self, start: WorkerStart) -> Iterator[Any]:
        """Yield the earlier messages. Each is handled, and its reply dropped, before this continues."""
        progress = Progress.from_state(start.progress)
        is_loaded_later = progress.checkpoint is not None or bool(start.copy)
        for message, checksum in progress.opening:
            yield unpack(message)
            if not is_loaded_later:
                self._compare(checksum)
        skipped = self._load_copy(progress, start.copy)
        if skipped is None and progress.checkpoint is not None:
            try:
                if self._checkpoints is None:
                    raise WorkerStateError(self._obstacle)
                self._doubt = self._checkpoints.load(progress.checkpoint, self._loop) or ""
            except Exception as error:
                self._doubt = f"its checkpoint could not be loaded ({error!r})"
        yield from self._repeat_entries(progress.entries(skipped or 0))

    def _repeat_entries(self, entries: Iterable[Entry]) -> Iterator[Any]:
        for message, checksum in entries:
            yield unpack(message)
            self._compare(checksum)

    def _counted(self, messages: Iterator[Any]) -> Iterator[Any]:
        """Yield the messages, and tell the rank now and then how many have been handled."""
        next_report_s = time.monotonic() + REPORT_PAUSE_S
        count = 0
        for message in messages:
            yield message
            count += 1
            if time.monotonic() >= next_report_s:
                next_report_s = time.monotonic() + REPORT_PAUSE_S
                self._results.put((Repeating(self._number, count, self._doubt), None))
                count = 0

    def _load_copy(self, progress: Progress, copy: list[Buffer]) -> int | None:
        """Return how many entries the copy has made unnecessary, or None if it was not loaded."""
        if not copy or self._checkpoints is None or (state := progress.copy.state()) is None:
            return None
        try:
            self._doubt = self._checkpoints.load(copy.pop(), self._loop) or ""
        except Exception as error:
            print(LOAD_FAILED.format(error), file=sys.stderr, flush=True)
            return None
        # A lost node has taken one holder with it, so a new copy is due.
        self._unsaved_s = max(self._unsaved_s, MIN_WORK_S)
        return CopyPoint(*state).position

    def _compare(self, checksum: int | None) -> None:
        if self._doubt or checksum == UNCHECKED:
            return
        if checksum is None or self._checksum is None:
            self._doubt = "a batch that it repeated could not be compared"
        elif checksum != self._checksum:
            self._other_checksum = self._checksum
            self._doubt = (
                "a batch that it repeated came out differently. The dataset depends on an unseeded generator, the "
                "clock, changed files or the state of a library"
            )

    def _is_checkpoint_due(self, message: object) -> bool:
        if self._checkpoints is None:
            return False
        # An earlier epoch may depend on shared memory that has changed.
        if isinstance(message, _ResumeIteration):
            return True
        # The loop ignores requests after the end of a stream, and only a new epoch can clear that state.
        if not isinstance(message, tuple) or self._ended or self._opening_ended:
            return False
        if self._schedule is not None:
            position = message[0] // getattr(get_worker_info(), "num_workers", 1)
            return self._schedule.is_due(position, self._unsaved_s)
        # A stream's first batch often cannot be repeated, because it seeds a shuffle from the clock.
        if self._epoch_batches == 1 and self._is_stream:
            return True
        if self._unsaved_s < self._rationed_s:
            return False
        return self._unsaved_s >= CHECKPOINT_S or self._unsaved_messages >= CHECKPOINT_MESSAGES

    def _save(self, loop: Mapping[str, Any], epoch_ends: bool) -> None:
        assert self._checkpoints is not None
        start_s = time.monotonic()
        try:
            checkpoint = self._checkpoints.save(loop, epoch_ends=epoch_ends, repetition_s=self._unsaved_s)
        except Exception as error:
            self._obstacle = str(error) if isinstance(error, WorkerStateError) else repr(error)
            self._rationed_s = self._unsaved_s + WORK_PER_COST * (time.monotonic() - start_s)
            if self._schedule is not None:
                self._schedule.charge(start_s)
            return
        if checkpoint.is_optional:
            self._offer_copy(checkpoint, start_s)
            return
        self._checkpoint = b"".join(checkpoint.buffers)
        self._schedule = None
        cost_s = time.monotonic() - start_s + len(self._checkpoint) / BYTES_PER_S
        self._rationed_s = WORK_PER_COST * cost_s if cost_s > FREE_COST_S else 0.0
        self._unsaved_s, self._unsaved_messages, self._obstacle = 0.0, 0, ""

    def _offer_copy(self, checkpoint: LoaderCheckpoint, start_s: float) -> None:
        self._schedule = self._schedule or CopySchedule()
        self._schedule.charge(start_s)
        self._obstacle = ""
        # A restore repeats the first batch in any case.
        if self._epoch_batches != 1 and self._unsaved_s >= MIN_WORK_S:
            self._offer = self._schedule.offer(checkpoint.buffers, checkpoint.restart_s)
            self._unsaved_s = self._rationed_s = 0.0
