"""Runs the log's entries on one generation's inner groups: first the replay, then new collectives.

gloo's and NCCL's entries are each launched in the order of issue. The caller launches its own entry unless others
are waiting, and then a thread does. Each launch has its own buffers, so one that a failure leaves behind can do no
harm. Only a few of DDP's buckets have buffers on the GPU at once: a bucket holds its input until it gets its result.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from keepstep.core.worker.replay_plan import ReplayPlan
from keepstep.exit_codes import EXIT_PEER_LOST
from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.connections.agreement import was_received
from keepstep.transparent.collectives.connections.completion import DeviceWatcher, HostWatcher
from keepstep.transparent.collectives.connections.link import GenerationGroups
from keepstep.transparent.collectives.operations.buckets import BucketResult
from keepstep.transparent.collectives.operations.calls import MESSAGES
from keepstep.transparent.collectives.operations.log import CollectiveLog, Finished, LoggedCollective
from keepstep.transparent.collectives.operations.scratch import Scratch, adopt_all, copy_all
from keepstep.worker.groups.cuda_work import DeviceWork
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.groups.rejections import is_rejection
from keepstep.worker.process.cuda_graphs import select_gpu, side_stream
from keepstep.worker.tensors.checksums import as_bytes
from keepstep.worker.tensors.device_budget import budget_of

# Beyond this, a replay only runs entries at the same time that originally did, and needs no more memory.
REPLAY_WINDOW_BYTES, REPLAY_WINDOW_ENTRIES = 64 << 20, 64
MAX_RUNNING_BUCKETS = 3


@dataclass(eq=False, slots=True)
class _Launch:
    """One attempt at an entry. `is_repeat` if the entry is complete, and only runs for the other members."""

    entry: LoggedCollective
    name: str
    arguments: list[Any]
    result: Scratch
    is_repeat: bool
    is_adopted: bool = False
    position: int = 0  # in the flight recorder
    error: Exception | None = None


@dataclass(slots=True)
class _Queue:
    """The entries of one backend that wait for their launch, and whether some thread is launching."""

    batches: deque[list[LoggedCollective]] = field(default_factory=deque)
    is_launching: bool = False

    @property
    def is_busy(self) -> bool:
        return self.is_launching or bool(self.batches)


class Dispatcher:
    """Create it under the log's lock. `eager` names NCCL groups that need their communicator before any entry."""

    def __init__(
        self, link: GenerationGroups, log: CollectiveLog, plan: ReplayPlan, eager: Iterable[str] = ()
    ) -> None:
        self.link = link
        link.has_dispatched = True
        self.plan = plan
        self._log = log
        self._eager = sorted(eager)
        self._queues = {transport: _Queue() for transport in channels.TRANSPORTS}
        self._buckets: set[_Launch] = set()  # that are running
        self._repeats: set[_Launch] = set()
        self._ended: dict[LoggedCollective, _Launch] = {}  # before earlier entries of their channel
        self._host = HostWatcher()
        self._device: DeviceWatcher | None = None
        self._stream: Any = None
        for entry in log.entries():
            if entry.index >= plan.channel(entry.channel.name).start:
                entry.is_reusable = False  # a launch of an earlier generation may still read its buffers
                batches = self._queue_of(entry).batches
                if entry.batch is not None and batches and batches[-1][0].batch is entry.batch:
                    batches[-1].append(entry)
                else:
                    batches.append([entry])
        for transport, queue in self._queues.items():
            if queue.batches or (self._eager and transport == "cuda"):
                self._start_thread(queue)

    def _queue_of(self, entry: LoggedCollective) -> _Queue:
        return self._queues[entry.call.device.type]

    @property
    def has_backlog(self) -> bool:
        """Whether an entry has yet to be launched. Hold the log's lock."""
        return self._queues["cpu"].is_busy or self._queues["cuda"].is_busy

    @property
    def is_idle(self) -> bool:
        """Whether this rank has nothing left to replay or to launch. Hold the log's lock."""
        return not (self.has_backlog or self._repeats)

    def stop(self) -> None:
        """End the threads, after the link was closed or at exit."""
        if self._device is not None:
            self._device.stop()

    # ---- launching ------------------------------------------------------------------------------

    def enqueue(self, entries: list[LoggedCollective]) -> bool:
        """Accept new entries, under the log's lock. If this returns True, the caller must call `launch`."""
        queue = self._queue_of(entries[0])
        if not queue.is_busy and entries[0].group in self.link.inners and self._has_room(entries[0]):
            queue.is_launching = True
            return True
        queue.batches.append(entries)
        if not queue.is_launching:
            self._start_thread(queue)
        return False

    def launch(self, entries: list[LoggedCollective]) -> None:
        """Launch entries on the thread that issued them. Raises what the backend rejects."""
        try:
            self._launch(entries)
        except BaseException as error:
            with self._log.lock:
                stuck = [entry for entry in reversed(entries) if not self._log.retract(entry)]
                self._log.note_rejection()
            if isinstance(error, Exception):
                self._end_unlaunched(stuck, error)
            raise
        finally:
            with self._log.lock:
                queue = self._queue_of(entries[0])
                queue.is_launching = False
                if queue.batches:
                    self._start_thread(queue)
                self._log.lock.notify_all()

    def _start_thread(self, queue: _Queue) -> None:
        queue.is_launching = True
        threading.Thread(target=self._run, args=(queue,), name="keepstep-replay", daemon=True).start()

    def _run(self, queue: _Queue) -> None:
        try:
            if queue is self._queues["cuda"]:
                self._create_communicators()
            while entries := self._next(queue):
                try:
                    with self._on_own_stream(entries):
                        self._launch(entries)
                except Exception as error:
                    if any(entry.completed_at is not None for entry in entries):
                        raise
                    self._end_unlaunched(entries, error)
        except Exception:  # the peers would wait forever
            self.link.session.log_exception()
            self.link.session.terminate("a collective could not be replayed", status=EXIT_PEER_LOST)

    def _next(self, queue: _Queue) -> list[LoggedCollective]:
        link, lock, batches = self.link, self._log.lock, queue.batches
        with lock:
            lock.wait_for(lambda: link.is_closed or not batches or self._may_launch(batches[0][0]))
            if batches and not link.is_closed:
                return batches.popleft()
            queue.is_launching = False
            lock.notify_all()
            return []

    def _has_room(self, entry: LoggedCollective) -> bool:
        if not (entry.is_bucket and self._buckets):
            return True
        needed_bytes = entry.call.output_bytes + sum(one.result.nbytes for one in self._buckets)
        fits = needed_bytes <= budget_of(entry.call.device).size_bytes
        return fits and len(self._buckets) < MAX_RUNNING_BUCKETS

    def _may_launch(self, entry: LoggedCollective) -> bool:
        if entry.group not in self.link.inners or not self._has_room(entry):
            return False
        repeats = self._repeats
        if (
            len(repeats) < REPLAY_WINDOW_ENTRIES
            and sum(one.result.nbytes for one in repeats) < REPLAY_WINDOW_BYTES
        ):
            return True
        return all((one.entry.completed_at or 0) > entry.issued_at for one in repeats)

    def _create_communicators(self) -> None:
        """All members take part in creating a communicator, but a batch of sends involves only some."""
        link, (keys, self._eager) = self.link, (self._eager, [])
        for key in keys:
            with self._log.lock:
                self._log.lock.wait_for(functools.partial(self._is_decided, key))
            try:
                if not link.is_closed and isinstance(link.fabric, NcclFabric):
                    select_gpu(link.fabric.device)
                    link.inners[key].create_communicator()
            except RuntimeError as error:
                link.fail(f"creating a communicator: {error}")

    def _is_decided(self, key: str) -> bool:
        return self.link.is_closed or key in self.link.inners

    @contextlib.contextmanager
    def _on_own_stream(self, entries: Sequence[LoggedCollective]) -> Iterator[None]:
        """Order this thread's GPU work after the kernels that produced the inputs."""
        device = entries[0].call.device
        if device.type != "cuda":
            yield
            return
        select_gpu(device)
        self._stream = self._stream or side_stream(device)
        with torch.cuda.stream(self._stream):
            for entry in entries:
                entry.ready.wait(self._stream)
            yield

    def _launch(self, entries: list[LoggedCollective]) -> None:
        link = self.link
        inner = link.inners.get(entries[0].group)
        if link.is_broken or inner is None:
            return
        if entries[0].batch is not None or entries[0].call.name in MESSAGES:
            received = [entry for entry in entries if was_received(self.plan, entry)]
            self._end_unlaunched([entry for entry in received if entry.completed_at is None], None)
            entries = [entry for entry in entries if entry not in received]
        launches = [launch for entry in entries if (launch := self._prepare(entry)) is not None]
        if not launches:
            return
        on_device = entries[0].call.device.type == "cuda"
        try:
            with inner.batch() if on_device and entries[0].batch is not None else contextlib.nullcontext():
                works = [getattr(inner, one.name)(*one.arguments) for one in launches]
        except RuntimeError as error:
            if not self._is_failure(launches[0], error):
                raise
            link.fail(f"{launches[0].name}: {error}")
            if link.session.groups.observing:
                raise
            return
        with self._log.lock:
            link.operations.update(dict.fromkeys(launches, entries[0].group))
            self._repeats.update(one for one in launches if one.is_repeat)
            self._buckets.update(one for one in launches if one.entry.is_bucket)
            self._record_start(launches)
        if isinstance(works[-1], DeviceWork):  # a batch is one operation
            assert isinstance(link.fabric, NcclFabric)
            self._device = self._device or DeviceWatcher(link.fabric)
            self._device.watch(works[-1], functools.partial(self._on_end, launches))
            return
        for one, work in zip(launches, works, strict=True):
            self._host.watch(work, one.name, one.entry.channel.name, functools.partial(self._on_end, [one]))

    def _record_start(self, launches: list[_Launch]) -> None:
        if (recorder := self.link.recorders.get(launches[0].entry.group)) is not None:
            for one in launches:
                one.position = one.entry.call.enter(recorder)

    def _prepare(self, entry: LoggedCollective) -> _Launch | None:
        """Return the next attempt at `entry`, with its buffers filled."""
        call, plan = entry.call, self.plan.channel(entry.channel.name)
        with self._log.lock:  # a newer generation may complete the entry at any time
            if self.link.is_closed:
                return None
            is_repeat, inputs, outputs = entry.completed_at is not None, entry.inputs, call.outputs
        if call.is_shared and entry.index < plan.held:
            # Some member has acted on this result, so it stands, whatever the replacement would contribute.
            assert plan.holder is not None
            is_holder = plan.holder == self.link.rank
            result = entry.result if is_holder and not entry.is_bucket else self._take(entry, outputs)
            assert result is not None
            if is_holder and entry.is_bucket:
                assert (
                    entry.result is not None and entry.result.buffer is not None and result.buffer is not None
                )
                result.buffer.copy_(entry.result.buffer)
            options = dist.BroadcastOptions()
            options.rootRank = channels.group_ranks(entry.group).index(plan.holder)
            return _Launch(entry, "broadcast", [[result.buffer], options], result, is_repeat, True)
        sources = outputs if inputs is None else inputs.tensors
        if call.is_sparse:
            result = Scratch(None, [one.clone() for one in sources])
        else:
            result = self._take(entry, outputs)
            # gloo leaves the rest of a buffer unchanged if the message is shorter.
            is_host_receive = call.name == "recv" and not is_repeat and call.device.type == "cpu"
            if is_host_receive or (call.in_place and (call.name != "broadcast" or call.is_source)):
                copy_all(result.tensors, sources)
        arguments = call.arguments(result.tensors, () if inputs is None else inputs.tensors)
        return _Launch(entry, call.name, arguments, result, is_repeat)

    def _take(self, entry: LoggedCollective, outputs: list[Tensor]) -> Scratch:
        """Return buffers for a result. If the GPU is full, those are the script's own `outputs`."""
        try:
            return self._log.pool.take(entry.call.output_shapes, entry.call.device)
        except torch.OutOfMemoryError:
            with self._log.lock:
                if self.link.is_closed or len(outputs) != 1 or not outputs[0].is_contiguous():
                    raise
                self._log.is_replayable = False
            return Scratch(as_bytes(outputs[0].detach()), [outputs[0].detach()])

    def _is_failure(self, launch: _Launch, error: Exception) -> bool:
        """Return whether a lost peer may have caused `error`, as opposed to the script's arguments."""
        if not isinstance(error, RuntimeError):
            return False
        if self.link.is_broken or launch.is_repeat or launch.name == "barrier":
            return True
        entry = launch.entry
        inner = self.link.inners.get(entry.group)
        return not is_rejection(error, inner, on_gpu=entry.call.device.type == "cuda")

    # ---- completing -----------------------------------------------------------------------------

    def _end_unlaunched(self, entries: Sequence[LoggedCollective], error: Exception | None) -> None:
        """Complete sends that have arrived already, or entries whose arguments the backend has rejected."""
        if entries:
            self._settle([_Launch(entry, "", [], Scratch(None, []), False) for entry in entries], error)

    def _on_end(self, launches: list[_Launch], error: Exception | None) -> None:
        link = self.link
        with self._log.lock:
            for launch in launches:
                link.operations.pop(launch, None)
            if error is not None:
                link.failed.append(launches)
        if not link.is_closed and (recorder := link.recorders.get(launches[0].entry.group)) is not None:
            for one in launches:
                (recorder.ended if error is None else recorder.failed)(one.position)
        if error is not None and not launches[0].is_repeat and launches[0].entry.completed_at is not None:
            return  # a timeout has given it up, so it fails when a healthy peer destroys the group
        if error is not None and self._is_failure(launches[0], error):
            link.fail(f"{launches[0].name} on {launches[0].entry.channel.name[:100]}: {error}")
            if not link.session.groups.observing:
                return
        self._settle(launches, error)

    def _settle(self, launches: Sequence[_Launch], error: Exception | None) -> None:
        log = self._log
        finished: Finished = []
        with log.lock:
            if self.link.is_broken:  # the log is frozen, and NCCL may have produced garbage
                return
            for launch in launches:
                if launch.is_repeat:
                    self._buckets.discard(launch)
                    self._repeats.discard(launch)
                    log.lock.notify_all()
                    continue
                launch.error, self._ended[launch.entry] = error, launch
                while (entry := launch.entry.channel.next_pending()) in self._ended:
                    assert entry is not None
                    self._complete(self._ended.pop(entry), finished)
        log.finish(finished)

    def _complete(self, launch: _Launch, finished: Finished) -> None:
        entry, error = launch.entry, launch.error
        assert entry.work is not None
        if error is None:
            is_on_gpu = any(output.is_cuda for output in entry.call.outputs)
            try:
                with self._log.delivering() if is_on_gpu else contextlib.nullcontext():
                    _deliver(launch)
            except Exception as raised:
                error = raised
        if entry.is_bucket:
            self._buckets.discard(launch)
            self._log.lock.notify_all()
        if entry.completed_at is not None:  # a timeout has failed it during the delivery
            return
        if error is not None:
            self._log.note_rejection()
        finished.append((entry.work, error, launch.result.tensors if entry.lends else None))
        self._log.complete(entry, launch.result if error is None else None)


def _deliver(launch: _Launch) -> None:
    """Copy a valid result to the script's tensors."""
    entry, call = launch.entry, launch.entry.call
    if call.is_source:
        if launch.is_adopted:
            adopt_all(call.outputs, launch.result.tensors)
    elif not entry.lends:
        copy_all(call.outputs, launch.result.tensors)
    if entry.is_bucket:
        entry.in_bucket = BucketResult.of(call.outputs[0])
    if call.outputs and call.outputs[0].is_cuda:
        # Once the host has seen the copy end, every stream may use or free the tensors.
        torch.cuda.current_stream(call.outputs[0].device).synchronize()
    for observer in entry.observers:
        observer(launch.result)
    entry.observers = ()
