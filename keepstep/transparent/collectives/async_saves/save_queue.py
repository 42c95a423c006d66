"""The thread that runs one group's asynchronous saves in order, and starts one again if a failure interrupts it."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import io
import pickle
import sys
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any

import torch
import torch.distributed as dist

from keepstep import clock
from keepstep.core.process_status import RANKS_MISSING
from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.connections.link import GenerationGroups
from keepstep.transparent.collectives.groups import GroupSpec, GroupTable, LoggedGroup
from keepstep.transparent.collectives.issuer import POLL_S, Issuer
from keepstep.transparent.collectives.operations.log import CollectiveLog
from keepstep.transparent.journal import interception
from keepstep.transparent.snapshot.interpreter import threads
from keepstep.worker.groups.store import StoreAborted
from keepstep.worker.groups.work import DoneWork, flattened
from keepstep.worker.tensors.buffers import memory_of

PackedArguments = tuple[bytes, tuple[torch.Tensor, ...]]
SaveOutcome = tuple[Any, BaseException | None]

_MIN_POLL_S, _JOIN_S = 0.0005, 5.0


def pack(arguments: dict[str, Any], groups: Mapping[str, LoggedGroup]) -> PackedArguments:
    """Pickle the arguments of `dcp.save`, except for their tensors and process groups.

    A snapshot cannot hold them as they are: the save changes its writer, and staging has copied device meshes.
    """
    packer = _Packer(file := io.BytesIO(), groups)
    packer.dump(arguments)
    return file.getvalue(), tuple(packer.tensors)


class _Packer(pickle.Pickler):
    def __init__(self, file: io.BytesIO, groups: Mapping[str, LoggedGroup]) -> None:
        super().__init__(file)
        self._groups = groups
        self.tensors: list[torch.Tensor] = []

    def persistent_id(self, obj: Any) -> int | str | None:
        if isinstance(obj, LoggedGroup) and obj.spec.key in self._groups:
            return obj.spec.key
        if type(obj) is not torch.Tensor:
            return None
        self.tensors.append(obj.detach())
        return len(self.tensors) - 1


class _Unpacker(pickle.Unpickler):
    def __init__(self, packed: PackedArguments, groups: Mapping[str, LoggedGroup]) -> None:
        super().__init__(io.BytesIO(packed[0]))
        self._tensors = packed[1]
        self._groups = groups

    def persistent_load(self, pid: int | str) -> torch.Tensor | LoggedGroup:
        return self._groups[pid] if isinstance(pid, str) else self._tensors[pid]


class SaveFuture(Future[Any]):
    """The result of `dcp.async_save`. Checkpoints store this class by name.

    Attributes:
        is_settled: It is done, and its callbacks have returned.
    """

    def __init__(self) -> None:
        super().__init__()
        self.is_settled = False
        self.set_running_or_notify_cancel()

    def settle(self, outcome: SaveOutcome) -> None:
        """Set the result or the error, and run the callbacks."""
        result, error = outcome
        try:
            if error is None:
                self.set_result(result)
            else:
                self.set_exception(error)
        finally:
            self._done_callbacks: list[Any] = []
            self.is_settled = True

    def outcome(self) -> SaveOutcome:
        """Return what `settle` was given."""
        return self._result, self._exception


class SaveQueue:
    """The saves of one group, numbered alike on all members. The log's lock guards it.

    Their collectives use connections of their own, so they need no order relative to those of the training thread.

    Attributes:
        saves: Those from number `released` on. One that has finished may have lost its arguments.
    """

    def __init__(self, group: LoggedGroup, log: CollectiveLog, table: GroupTable, issuer: Issuer) -> None:
        self._group, self._log, self._table, self._issuer = group, log, table, issuer
        self._spec = GroupSpec(f"{group.spec.key}/saves")
        self.released = 0
        self.saves: list[tuple[SaveFuture, PackedArguments | None]] = []
        self._arguments: dict[int, dict[str, Any]] = {}  # the script's own objects, for the first attempt
        self._adopted: dict[int, SaveOutcome] = {}  # of saves that have finished on another member
        self._joined = -1  # the last generation in which the members have compared their progress
        self._error: BaseException | None = None  # why the connections cannot be used again
        self._thread: threading.Thread | None = None

    @property
    def begun(self) -> int:
        with self._log.lock:
            return self.released + len(self.saves)

    @property
    def finished(self) -> int:
        with self._log.lock:
            return self.released + sum(future.is_settled for future, _ in self.saves)

    @property
    def is_running(self) -> bool:
        return self.finished < self.begun

    def submit(self, future: SaveFuture, arguments: dict[str, Any], packed: PackedArguments | None) -> None:
        """Begin a save. Without `packed`, every attempt uses `arguments`."""
        with self._log.lock:
            if not self._log.retains:  # there may be no more commit points
                self.release(self.finished)
            self._arguments[self.begun] = arguments
            self.saves = [(earlier, None if earlier.done() else kept) for earlier, kept in self.saves]
            self.saves.append((future, packed))
            self.start()

    def release(self, count: int) -> None:
        """Forget the saves with numbers below `count`."""
        with self._log.lock:
            if count > self.released:
                self.saves, self.released = self.saves[count - self.released :], count

    def start(self) -> None:
        """Start the thread if it is needed. It ends when it has nothing to do."""
        with self._log.lock:
            if self._thread is None and self.saves:
                self._thread = threading.Thread(target=self._run, name="async_save", daemon=True)
                self._thread.start()

    def close(self) -> None:
        """End the thread at its next wait."""
        self._error = RuntimeError("dcp.async_save(): the process is exiting")
        if (thread := self._thread) is not None:
            thread.join(_JOIN_S)

    # ---- the thread -----------------------------------------------------------------------------

    def _run(self) -> None:
        while self._has_work():
            number, link = self.finished, None
            try:
                self._wait(None, lambda: self._link() is not None)
                if (link := self._link()) is None:
                    continue
                if self._joined != link.generation.number:
                    self._join(link)
                    continue
                outcome = self._adopted.pop(number, None) or (self._save(link, number), None)
            except BaseException as error:  # CheckpointException is no Exception
                if link is not None and isinstance(error, StoreAborted):
                    link.fail(f"dcp.async_save(): {error}")
                if link is not None and link.is_broken:
                    continue
                if link is None or self._joined != link.generation.number:
                    self._error = error
                outcome = None, error
            self._settle(number, outcome)

    def _link(self) -> GenerationGroups | None:
        dispatcher = self._issuer.dispatcher
        return None if dispatcher is None or dispatcher.link.is_broken else dispatcher.link

    def _has_work(self) -> bool:
        with self._log.lock:
            link = self._link()
            must_join = link is not None and self._joined != link.generation.number
            if self.is_running or (must_join and self.saves and self._error is None):
                return True
            self._thread = None
            return False

    def _settle(self, number: int, outcome: SaveOutcome) -> None:
        with self._log.lock:
            if number >= self.begun:
                return
            self._arguments.pop(number, None)
            future = self.saves[number - self.released][0]
            if not self._log.retains:
                self.saves[number - self.released] = (future, None)
        with contextlib.suppress(BaseException):  # a callback's `result()` raises the save's own error again
            future.settle(outcome)

    def _save(self, link: GenerationGroups, number: int) -> Any:
        with self._log.lock:
            packed = self.saves[number - self.released][1]
        if packed is None:
            arguments = self._arguments[number]
        elif not (arguments := self._arguments.pop(number, {})):
            link.session.log("repeating a dcp.async_save() that was interrupted")
            arguments = _Unpacker(packed, {self._group.spec.key: self._group}).load()
        save = sys.modules["torch.distributed.checkpoint.state_dict_saver"].save
        route = (threading.get_ident(), self._group.spec.key)
        self._issuer.redirected[route] = functools.partial(self._collective, link)
        try:
            with threads.repeated_after_failure(), interception.bypassed():
                return save(**arguments, process_group=self._group)
        finally:
            del self._issuer.redirected[route]

    def _join(self, link: GenerationGroups) -> None:
        """Connect, and get the outcomes that some member has: its script may have moved those files already."""
        link.recorders[self._spec.key] = None  # a rank that waits here does not hold up the step
        link.connect_in_background(self._spec)
        self._wait(link, lambda: self._spec.key in link.inners)
        counts = torch.zeros(len(self._spec.ranks), dtype=torch.int64, device="cpu")
        counts[self._group.getRank()] = self.finished
        self._collective(link, "allreduce", [counts])
        self._adopted = {}
        if (least := int(counts.min())) < int(counts.max()):
            with self._log.lock:
                saves = enumerate(self.saves, self.released)
                own = {at: future.outcome() for at, (future, _) in saves if least <= at < self.finished}
            outcomes = self._broadcast(link, own, int(counts.argmax()))
            self._adopted = {at: outcomes[at] for at in range(self.finished, int(counts.max()))}
        self._joined = link.generation.number

    def _broadcast(self, link: GenerationGroups, value: Any, root: int) -> Any:
        """Unlike `dist.broadcast_object_list`, this works after the script has destroyed the group."""
        options = dist.BroadcastOptions()
        options.rootRank = root
        pickled = pickle.dumps(value) if root == self._group.getRank() else b""
        digest_key = f"saved/{channels.digest(self._spec.key)}"  # the store is authenticated, and gloo is not
        if pickled:
            link.store.set(digest_key, hashlib.sha256(pickled).digest())
        size = torch.tensor([len(pickled)], device="cpu")
        self._collective(link, "broadcast", [size], options)
        data = torch.frombuffer(bytearray(pickled or int(size)), dtype=torch.uint8).clone()
        self._collective(link, "broadcast", [data], options)
        if hashlib.sha256(memory_of(data)).digest() != link.store.get(digest_key):
            raise RuntimeError("dcp.async_save(): its result was corrupted on the way from another rank")
        return pickle.loads(memory_of(data))  # noqa: S301

    def _collective(self, link: GenerationGroups, name: str, *arguments: Any) -> DoneWork:
        """Run a collective to its end. gloo's own wait might never return after a failure."""
        self._wait(link, lambda: True)
        work = getattr(link.inners[self._spec.key], name)(*arguments)
        link.operations[work] = self._spec.key
        self._wait(link, work.is_completed)
        del link.operations[work]
        try:
            work.wait()
        except RuntimeError as error:
            link.fail(f"dcp.async_save(): {error}")
            raise
        return DoneWork(flattened(arguments[:1]))

    def _wait(self, link: GenerationGroups | None, condition: Callable[[], bool]) -> None:
        """Raise if `link` breaks, or if a save waits for longer than the group's timeout outside a recovery."""
        began_s = since_s = clock.running_s()
        limit_s = self._table.timeout_s(self._group.spec.key)
        while self._error is None:
            if link is not None and link.is_broken:
                raise RuntimeError("dcp.async_save(): a rank has failed")
            if condition():
                return
            self._issuer.check_recoverable()
            now_s = clock.running_s()
            if self._issuer.is_recovering() or not self.is_running:
                since_s = now_s
            if now_s - since_s > limit_s:
                self._error = RuntimeError(
                    f"Timed out after {limit_s:g} s in dcp.async_save(): {RANKS_MISSING}"
                )
            time.sleep(min(POLL_S, _MIN_POLL_S + (now_s - began_s) / 10))
        raise self._error
