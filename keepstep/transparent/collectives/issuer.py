"""What happens when the script calls a collective: it is faked in a warm-up, logged, or passed through."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor

from keepstep.errors import UsageError
from keepstep.trainer.cuda.group import NcclGroup, first_tensor
from keepstep.trainer.cuda.nccl import NcclFabric
from keepstep.trainer.cuda.work import DeviceWork
from keepstep.trainer.distributed import fake_collectives
from keepstep.trainer.distributed.barriers import BARRIER_TAG
from keepstep.trainer.distributed.process_group import IN_LOADER_WORKER
from keepstep.trainer.distributed.work import BatchWork, DoneWork
from keepstep.trainer.runtime.session import Session
from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.agreement import Agreement
from keepstep.transparent.collectives.calls import MESSAGES, Call, is_replayable, tensors_in
from keepstep.transparent.collectives.dispatcher import Dispatcher
from keepstep.transparent.collectives.groups import GroupTable, LoggedGroup, Mode, RawCall
from keepstep.transparent.collectives.log import Entry, Log
from keepstep.transparent.collectives.results import Results
from keepstep.transparent.collectives.scratch import Scratch, adopt_all, copy_all
from keepstep.transparent.collectives.work import PendingWork
from keepstep.transparent.problems import Problem

POLL_S = 0.05  # a failure does not notify the log's condition
_UNSET_TIMEOUT = torch.distributed.BarrierOptions().timeout

IN_THREAD = ("it runs in a thread of the script, which a replay cannot order", "Call it in the main thread.")
NOT_REPLAYABLE = (
    "it has no fixed source, or passes tensors by keyword to the group",
    "Use the functions of torch.distributed, and pass src= to recv().",
)
CAPTURED = ("it is captured in a CUDA graph", "Keep collectives outside the graph.")


class Tap:
    """Sees a live rank's collectives, or answers those of a drill."""

    def issued(self, channel: str, op: str, inputs: list[Tensor]) -> Callable[[list[Tensor]], None]:
        """Return a function that gets the valid outputs, before the script can see them."""
        return lambda outputs: None

    def answer(self, channel: str, op: str, inputs: list[Tensor], outputs: list[Tensor]) -> bool:
        """Fill `outputs` in a warm-up, or return False."""
        return False


class _FakedWork(DoneWork):
    def __init__(self, outputs: list[Tensor], source: int) -> None:
        super().__init__(outputs)
        self._source = source

    def _source_rank(self) -> int:
        return self._source


class Issuer:
    """The entry point of all groups' collectives.

    Attributes:
        dispatcher: None while entries must wait for the next generation. Guarded by the log's lock.
        agreement: The outcome of the last recovery, until the commit point after it.
        lasting_problems: Those that apply to all later segments too.
        timed_out: The error of each group whose timeout has expired. As with gloo, it cannot be used again.
        counts_unlogged: Commit barriers are in use, so misaligned ranks must be detected even without a log.
    """

    def __init__(
        self, session: Session, log: Log, table: GroupTable, results: Results, diverged: Callable[[str], None]
    ) -> None:
        self._groups = session.groups
        self._segment = session.segment
        self._log = log
        self._table = table
        self._results = results
        self._diverged = diverged
        self.dispatcher: Dispatcher | None = None
        self.agreement: Agreement | None = None
        self.lasting_problems: dict[str, Problem] = {}
        self.counts_unlogged = True
        self.timed_out: dict[str, str] = {}
        self.tap: Tap | None = None

    def is_recovering(self) -> bool:
        """Return whether a peer may be late because of a failure."""
        return self.dispatcher is None or self._groups.poisoned or self.agreement is not None

    @torch.compiler.disable
    def issue(self, group: LoggedGroup, calls: list[RawCall], mode: Mode) -> Any:
        """Start one collective or a batch, and return its work."""
        if not calls:
            return DoneWork([])
        groups, (name, arguments, _) = self._groups, calls[0]
        if groups.forked:
            raise UsageError(IN_LOADER_WORKER.format(name=name))
        sample = first_tensor(arguments)
        if sample is not None and (sample.is_meta or isinstance(sample, FakeTensor)):
            return DoneWork(tensors_in(arguments[0]))
        if groups.solo:
            groups.faked_collectives += len(calls)
            return _one_work([self._fake(group, mode, *call) for call in calls])
        if group.spec.key not in self._table.specs:
            raise RuntimeError(f"{name}: the process group was destroyed before the last optimizer step")
        if group.spec.key in self.timed_out:
            raise RuntimeError(self.timed_out[group.spec.key])
        if name == "barrier" and group.spec.uses_nccl:
            self._before_device_barrier(group, arguments[0].device_ids)
        if _is_script_thread():
            return self._pass_through(group, calls, mode, IN_THREAD)
        groups.collectives += len(calls)
        self._segment.collectives = groups.collectives  # shows which rank is missing in a hang
        if sample is not None and sample.is_cuda and torch.cuda.is_current_stream_capturing():
            self.lasting_problems["graph"] = Problem(name, *CAPTURED)
            return self._pass_through(group, calls, mode, CAPTURED)
        if not all(is_replayable(*call[:2]) for call in calls):
            return self._pass_through(group, calls, mode, NOT_REPLAYABLE)
        if not self._log.retains and self.agreement is None:
            return self._pass_through(group, calls, mode, None)
        return self._log_and_launch(group, calls, mode)

    def _before_device_barrier(self, group: LoggedGroup, device_ids: list[int]) -> None:
        """Wait for what NCCL's barrier would: the group's collectives and the current stream."""
        fabric = None if self.dispatcher is None else self.dispatcher.link.fabric
        if device_ids and isinstance(fabric, NcclFabric):
            fabric.device = torch.device("cuda", device_ids[0])
        if torch.cuda.is_initialized():
            self.wait_for_device(f"{group.spec.key}/cuda")
            torch.cuda.current_stream().synchronize()

    def wait_for_device(self, channel: str | None = None) -> None:
        """Wait for the NCCL entries of one channel or all. No stream knows when their results will arrive."""
        if not self._log.pending or threading.current_thread() is not threading.main_thread():
            return
        with self._log.lock:
            latest = [one.entries[-1] for one in self._log.channels.values() if one.completed < one.issued]
            chosen = [one for one in latest if channel in (None, one.channel.name)]
            works = [one.work for one in chosen if one.work is not None and one.call.device.type == "cuda"]
        for work in works:
            work.wait()

    # ---- logged ---------------------------------------------------------------------------------

    def _log_and_launch(self, group: LoggedGroup, calls: list[RawCall], mode: Mode) -> Any:
        log, batch = self._log, object() if mode is Mode.BATCH else None
        entries = [self._entry(group, call, mode is Mode.BUCKET, batch) for call in calls]
        works = [entry.work for entry in entries]
        mismatch = ""
        with log.lock:
            for entry in entries:
                log.append(entry)
                if self.agreement is not None and not mismatch:
                    mismatch = self.agreement.mismatch(entry)
            dispatcher = self.dispatcher
            launches = not mismatch and dispatcher is not None and dispatcher.enqueue(entries)
        if mismatch:
            self._diverged(mismatch)
            raise RuntimeError(mismatch)
        if launches and dispatcher is not None:
            dispatcher.launch(entries)
        return _one_work(works)

    def _entry(self, group: LoggedGroup, raw: RawCall, lends: bool, batch: object) -> Entry:
        log, call = self._log, Call(*raw, group.getRank(), nccl=group.spec.uses_nccl)
        name, on_device = _channel_name(group, call), call.device.type == "cuda"
        for_reducer = lends and not on_device  # an error of NCCL ends the process
        lends = lends and call.is_shared and call.outputs[0].device == call.device
        work = PendingWork(
            call.inputs if call.name == "send" else call.outputs,
            self._groups.waits,
            self.is_recovering,
            device=next((one.device for one in call.outputs if one.is_cuda), None),
            early_future=lends or not on_device or call.name in MESSAGES,
            for_reducer=for_reducer,
        )
        if call.name == "barrier":  # gloo's own timeout would run during a recovery
            options = raw[1][0]
            work.timeout_s, options.timeout = max(0.0, options.timeout.total_seconds()), _UNSET_TIMEOUT
        with log.lock:
            entry = Entry(log.channel(name), group.spec.key, call, work, lends=lends, batch=batch)
        if call.is_sparse:
            entry.inputs = Scratch(None, [one.detach().to(call.device, copy=True) for one in call.inputs])
        elif call.inputs and not (call.in_place and call.is_shared):  # those stay intact while it is pending
            entry.inputs = log.allocate(call.input_shapes, call.device)
            copy_all(entry.inputs.tensors, call.inputs)
        if on_device:
            entry.ready = torch.cuda.current_stream(call.device).record_event()
        elif any(one.is_cuda for one in call.outputs):  # another thread will copy them to or from the host
            torch.cuda.current_stream(call.outputs[0].device).synchronize()
        entry.observers = self._observers(entry)
        return entry

    def _observers(self, entry: Entry) -> list[Callable[[Scratch], None]]:
        observers: list[Callable[[Scratch], None]] = []
        call, results = entry.call, self._results
        key = None if entry.lends or not self._log.retains else results.key(call.name, call.output_bytes)
        if key is not None and results.reserve(key, call.output_bytes, call.outputs):
            entry.is_reusable = False
            observers.append(functools.partial(_record, results, key))
        if self.tap is not None:
            done = self.tap.issued(entry.channel.name, call.name, _sent(call))
            observers.append(lambda result: done(result.tensors))
        return observers

    # ---- passed through -------------------------------------------------------------------------

    def _pass_through(
        self, group: LoggedGroup, calls: list[RawCall], mode: Mode, problem: tuple[str, str] | None
    ) -> Any:
        """Run the calls on the script's own tensors, and return the backend's own work."""
        log, key = self._log, group.spec.key
        recorded = [call for call in calls if problem is not CAPTURED and is_replayable(*call[:2])]
        parsed = [Call(*call, group.getRank(), nccl=group.spec.uses_nccl) for call in recorded]
        with log.lock:
            if problem is None and self.counts_unlogged:
                log.unlogged.update([_channel_name(group, call) for call in parsed])
            if problem is not None:
                log.problems.setdefault(problem[0], Problem(calls[0][0], *problem))
            while (ready := self.dispatcher) is None or ready.has_backlog or key not in ready.link.inners:
                if self._groups.observing and self._groups.failed:
                    raise RuntimeError(self._groups.failed)
                log.lock.wait(POLL_S)
            is_final = not log.retains and self.agreement is None
            ready.link.note_unlogged(key, parsed, self._table.timeout_s(key) if is_final else None)
            inner = ready.link.inners[key]
        if isinstance(inner, NcclGroup) and problem is CAPTURED:
            inner = inner.unguarded
        batched = isinstance(inner, NcclGroup) and mode is Mode.BATCH
        with inner.batch() if batched else contextlib.nullcontext():
            works = [getattr(inner, name)(*arguments, **options) for name, arguments, options in calls]
        if isinstance(works[-1], DeviceWork):
            return works[-1].native or works[-1]  # without a native work, `wait` raises the launch's error
        return _one_work(works)

    # ---- faked ----------------------------------------------------------------------------------

    def _fake(
        self, group: LoggedGroup, mode: Mode, name: str, arguments: tuple[Any, ...], options: dict[str, Any]
    ) -> Any:
        size, rank = group.size(), group.getRank()
        if not is_replayable(name, arguments):
            return _FakedWork(tensors_in(arguments[:1]), (rank + 1) % size)
        call = Call(name, arguments, options, rank, nccl=group.spec.uses_nccl)
        if self.tap is not None and self.tap.answer(
            _channel_name(group, call), name, _sent(call), call.outputs
        ):
            return DoneWork(call.outputs)
        key = None if mode is Mode.BUCKET else self._results.key(name, call.output_bytes)
        recorded = self._results.lookup(key)
        if recorded is not None and len(recorded) == call.output_bytes:
            buffer = torch.frombuffer(recorded, dtype=torch.uint8).clone()  # the copy is aligned
            adopt_all(call.outputs, Scratch.over(buffer, call.output_shapes).tensors)
        elif not call.is_sparse:
            with torch.inference_mode():  # allows writing to any tensor, and `.data` hides that from autograd
                plain = call.arguments([one.data for one in call.outputs], [one.data for one in call.inputs])
                if call.in_place and isinstance(plain[0], Tensor):
                    plain[0] = [plain[0]]
                fake_collectives.fill_outputs(name, size, rank, plain)
        return DoneWork(call.outputs)


def _record(results: Results, key: Any, result: Scratch) -> None:
    if result.buffer is not None:
        results.record(key, result.buffer)


def _sent(call: Call) -> list[Tensor]:
    """Return the inputs whose values count. A broadcast's receivers often pass uninitialized memory."""
    return [] if call.name == "broadcast" and not call.is_source else call.inputs


def _one_work(works: list[Any]) -> Any:
    return works[0] if len(works) == 1 else BatchWork(works)


def _channel_name(group: LoggedGroup, call: Call) -> str:
    key, ranks = group.spec.key, group.spec.ranks
    if call.name not in MESSAGES:
        return f"{key}/{call.device.type}"
    _, peer, tag = call.template[:3]
    if not 0 <= peer < len(ranks):
        raise ValueError(f"{call.name}: rank {peer} is not in the group of {len(ranks)} ranks")
    if tag == BARRIER_TAG:
        raise UsageError(f"{call.name}: tag {BARRIER_TAG} is reserved by Keepstep. Use a smaller one.")
    own, other = ranks[group.getRank()], ranks[peer]
    if call.device.type == "cuda":
        tag = "cuda"  # NCCL ignores tags
    if own == other:
        tag = f"{tag}-{call.name}"
    source, destination = (own, other) if call.name == "send" else (other, own)
    return channels.message_channel(key, source, destination, tag)


def _is_script_thread() -> bool:
    """Return whether the script started this thread. Those of autograd and gloo are dummy threads to Python."""
    thread = threading.current_thread()
    return not (
        thread is threading.main_thread()
        or isinstance(thread, threading._DummyThread)
        or thread.name.startswith("keepstep-")
    )
