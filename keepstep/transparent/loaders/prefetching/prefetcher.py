"""`Prefetcher`: follows one loader that has threads, and moves it to a recorded position through its own methods."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from keepstep.transparent.collectives.groups import collectives_forbidden
from keepstep.transparent.loaders import cells
from keepstep.transparent.loaders.packing import unpack
from keepstep.transparent.loaders.prefetching.positions import PositionLog, SavedPosition, repeat_entries
from keepstep.transparent.loaders.rereading import Pace, Rereading
from keepstep.transparent.snapshot import UncopyableError
from keepstep.transparent.snapshot.interpreter.thread_effects import class_attribute, is_iterator
from keepstep.transparent.snapshot.interpreter.threads import are_waiting
from keepstep.transparent.snapshot.modules import namespace_of, per_class
from keepstep.worker.tensors.generators import host_generators

CONVINCING_BATCHES = 4  # fewer may have equal checksums by chance
FIRST_BATCHES = 8  # until then, the first position may lie ahead of the script
CPU_SAMPLE_PAUSE_S = 1.0
_THREAD_CLOCK = 6  # CPUCLOCK_PERTHREAD_MASK | CPUCLOCK_SCHED


class PositionMethods(NamedTuple):
    save: str
    load: str


METHODS = (PositionMethods("state_dict", "load_state_dict"), PositionMethods("get_state", "set_state"))

#: By the identifier of a thread: the prefetcher in whose loader it is.
entered: dict[int, Prefetcher] = {}
#: By the address of a warm-up's iterator that the script still holds: the one that a restore has made in its place.
substitutes: dict[int, Iterator[Any]] = {}


@per_class
def methods_of(cls: type) -> PositionMethods | None:
    return next((pair for pair in METHODS if all(class_attribute(cls, name) for name in pair)), None)


def _read_epochs(loader: object) -> dict[str, int]:
    """By PyTorch's convention, the script calls `set_epoch` of the loader or its sampler, and no state holds that."""
    epochs = {}
    for name, holder in {"": loader, **namespace_of(loader)}.items():
        if class_attribute(type(holder), "set_epoch"):
            attributes = namespace_of(holder)
            if type(epoch := attributes.get("epoch", attributes.get("_epoch"))) is int:
                epochs[name] = epoch
    return epochs


class RelayIterator:
    """Stands for a loader's generator or native iterator, whose `__next__` cannot be patched."""

    def __init__(self, source: Iterator[Any]) -> None:
        self.source = source

    def __iter__(self) -> RelayIterator:
        return self

    def __next__(self) -> Any:
        return next(self.source)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "source"), name)


class _ThreadWork:
    """The CPU time that a loader's busiest thread takes for a batch. Its waits for storage look like idle time."""

    def __init__(self) -> None:
        self.batch_s = 0.0
        self._used_s: dict[int, float] = {}  # by thread, at the last sample
        self._batches = 0
        self._total_s = 0.0
        self._next_sample_s = 0.0

    def sample(self, threads: Callable[[], list[threading.Thread]], batches: int) -> None:
        now_s = time.monotonic()
        if now_s < self._next_sample_s or batches == self._batches:
            return
        used_s = {}
        for thread in threads():
            # The kernel's clock of a thread. `pthread_getcpuclockid` could crash for one that has just ended.
            with contextlib.suppress(OSError):
                if thread.native_id is not None:
                    used_s[thread.native_id] = time.clock_gettime(~thread.native_id << 3 | _THREAD_CLOCK)
        self._total_s += max((used_s[key] - self._used_s.get(key, 0.0) for key in used_s), default=0.0)
        self.batch_s = self._total_s / batches
        self._used_s = used_s
        self._batches = batches
        self._next_sample_s = now_s + CPU_SAMPLE_PAUSE_S


class Prefetcher:
    """A `DataSource`. It keeps neither the loader nor its iterator alive, because their finalizers stop the threads.

    Attributes:
        iterator: Returns the newest iterator that the script has got, which may be the loader itself.
        threads: Those that the loader has started, also indirectly, by address.
        parts: The stages and datasets within the loader that have a position, by address.
        settings: The plain public attributes that were last assigned from outside the loader's iteration.
        counters: The public integers that were last assigned by its `__next__`, except for `threads_attributes`.
        start_site: A hash of the stack that has started its first thread.
        is_starting: The call in which it was found may still be running.
        has_unseen_batches: The script has got an iterator whose batches are not seen.
        is_successor: The script has made it in place of an earlier loader.
        pace: How long the script has waited for its batches.
    """

    def __init__(self, loader: Callable[[], Any], methods: PositionMethods) -> None:
        self.loader = loader
        self.methods = methods
        self.iterator: Callable[[], Any] = loader if is_iterator(loader()) else lambda: None
        self.threads: weakref.WeakValueDictionary[int, threading.Thread] = weakref.WeakValueDictionary()
        self.parts: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self.log = PositionLog()
        self.last_checksum: int | None = None
        self.settings: dict[str, object] = {}
        self.counters: dict[str, int] = {}
        self.threads_attributes: set[str] = set()
        self.start_site: int | None = None
        self.has_had_threads = False
        self.is_starting = False
        self.has_unseen_batches = False
        self.is_successor = False
        self.is_in_next = False
        self.pace = Pace()
        self._thread_work = _ThreadWork()
        self._restored: dict[str, Any] | None = None  # until the loader has been moved there
        self._inexact_reason: str | None = None
        self.other_checksum: int | None = None
        self._reread: list[int] = []  # the entries of the last attempt at a position

    @property
    def finished(self) -> bool:
        return self.loader() is None

    @contextlib.contextmanager
    def entering(self) -> Iterator[None]:
        """Count the calls and new threads within this block as the loader's own."""
        ident = threading.get_ident()
        outer = entered.get(ident)
        entered[ident] = self
        try:
            yield
        finally:
            if outer is None:
                del entered[ident]
            else:
                entered[ident] = outer

    def running_threads(self) -> list[threading.Thread]:
        return [thread for thread in threading.enumerate() if id(thread) in self.threads]

    def set_iterator(self, iterator: object) -> None:
        self.iterator = weakref.ref(iterator)
        substitutes.pop(id(iterator), None)
        self.has_unseen_batches = False

    def save_if_due(self) -> None:
        if self._restored is None and self.log.is_save_due():
            with self.entering():
                self.log.save(getattr(self.loader(), self.methods.save))

    def note_commit(self) -> None:
        def may_fill() -> bool:
            idents = {thread.ident or 0 for thread in self.running_threads()}
            return self.last_checksum is not None and not are_waiting(idents)

        if not self.log.positions:
            self.save_if_due()
        if self._restored is None:
            self.log.epochs = _read_epochs(self.loader())
            with self.entering():
                self.log.note_commit(getattr(self.loader(), self.methods.save), may_fill)

    def capture(self) -> dict[str, Any]:
        if self._restored is not None:
            return self._restored
        if self.log.moves_unseen:
            raise UncopyableError(
                "it prefetches in a thread, and its position changes without a call of next()",
                "Take its batches with next() or a for loop.",
            )
        if self.log.failure and not self.log.positions:
            raise UncopyableError(
                f"it prefetches in a thread, and its {self.methods.save}() gives no position: {self.log.failure}",
                "Let that method return a small picklable value promptly and without collectives, or use a "
                "DataLoader with workers.",
            )
        return {
            "count": self.log.count,
            "last checksum": self.last_checksum,
            "log": self.log.stored(),
            "settings": dict(sorted(self.settings.items())),
            "counters": dict(sorted(self.counters.items())),
            "is successor": self.is_successor,
        }

    def omission_reason(self) -> str | None:
        batches = self.log.batches_after(self.log.positions[0]) if self.log.positions else []
        if len(batches) >= CONVINCING_BATCHES and len(set(batches)) == 1:
            return (
                "its batches are on a GPU or look all alike, so a recovery cannot check its position. Let each "
                "batch hold its indices on the CPU"
            )
        if self.is_successor:
            return (
                "the script makes this prefetching loader anew, and a recovery uses the first one instead. Make "
                "one for all epochs, if they differ in more than their state"
            )
        return None

    def rereading(self) -> Rereading | None:
        """Return about how long `resume` would read. A loader that keeps up shows its pace only by its CPU time."""
        log = self.log
        if not log.positions:
            return None
        checkable = (
            saved for saved in reversed(log.positions) if log.count - saved.count_before >= CONVINCING_BATCHES
        )
        batches = log.count - next(checkable, log.positions[0]).count_before
        self._thread_work.sample(self.running_threads, self.pace.items)
        seconds = max(self.pace.seconds_for(batches), self._thread_work.batch_s * batches)
        reason = log.failure and f"its {self.methods.save}() has failed: {log.failure}"
        return Rereading(seconds, self._name(), reason or "")

    def restore(self, state: dict[str, Any]) -> None:
        self._restored = state
        self.has_had_threads = True
        self.has_unseen_batches = False

    def resume(self) -> None:
        """After a restore, move the loader. Raises what its methods raise, unless another attempt succeeds."""
        if (state := self._restored) is None:
            return
        self.other_checksum = None  # that of a warm-up's waypoint
        log = PositionLog(state["count"], state["log"])
        generators = [(rng, cells.read(rng, "")) for rng in host_generators().values()]
        try:
            with self.entering(), collectives_forbidden():
                reason = self._seek(log, state)
                self._assign(state["settings"])
            if any(cells.read(rng, "") != before for rng, before in generators):
                reason = "it draws from a global random number generator, which training also advances"
                # The generator has moved on, so other batches say nothing about the position.
                self.other_checksum = None
        finally:
            for rng, before in generators:
                cells.write(rng, "", before)
        for name, value in state["counters"].items():
            if namespace_of(self.loader()).get(name, value) != value:
                reason = reason or f"its {self.methods.save}() leaves out its attribute {name}"
        self._inexact_reason = reason
        self._restored = None
        self.log = log
        self.last_checksum = state["last checksum"]
        self.settings = dict(state["settings"])
        self.counters = dict(state["counters"])
        self.is_successor = state["is successor"]

    def catch_up(self) -> str | None:
        return self._inexact_reason and f"{self._name()} may not continue exactly: {self._inexact_reason}"

    def _name(self) -> str:
        return f"the {type(self.loader()).__name__}"

    def _seek(self, log: PositionLog, state: dict[str, Any]) -> str | None:
        """Try the positions until the batches after one repeat. Return why the result may differ, or None."""
        # A flag such as `stopped` could keep the loader from repeating its batches.
        settings = {name: value for name, value in state["settings"].items() if type(value) is not bool}
        self._assign(settings)
        with contextlib.suppress(Exception):
            if self._reads_on(log, state):
                return _lost_call(log, self.log.count)
        checkable = [saved for saved in reversed(log.positions) if saved.is_given or log.batches_after(saved)]
        checkable.sort(key=lambda saved: len(log.batches_after(saved)) < CONVINCING_BATCHES)
        # Some loaders advance the epochs themselves, so setting them is the second choice.
        epoch_choices: list[dict[str, int]] = [{}, log.epochs] if log.epochs else [{}]
        # Most loaders apply a state in their next `__iter__`, but some start again there.
        for iterates_first, epochs, position in itertools.product((False, True), epoch_choices, checkable):
            with contextlib.suppress(Exception):
                if self._repeat(log, position, settings, epochs, iterates_first=iterates_first):
                    return _lost_call(log, position.count_before)
        self._repeat(log, log.positions[-1], settings, {}, iterates_first=False)
        if not checkable:
            return "it had given no batch by which its saved position could be checked"
        self.other_checksum = hash(tuple(self._reread))
        return (
            f"the batches that it repeated came out differently. Its {self.methods.save}() is incomplete, or it "
            "depends on timing, an unseeded generator or changed files"
        )

    def _reads_on(self, log: PositionLog, state: dict[str, Any]) -> bool:
        """While the first position has few batches after it, continue from the warm-up. Return whether that fits."""
        oldest = log.positions[0]
        entries = log.entries_since(self.log.count)
        is_early = len(log.batches_after(oldest)) <= FIRST_BATCHES
        if entries is None or not is_early or oldest.is_given or state["is successor"]:
            return False
        if not repeat_entries(entries, self._present_iterator(), self._iterate, self._name()):
            return False
        if any(entry >= 0 for entry in entries):
            return True
        if self.last_checksum is not None:
            return bool(self.last_checksum == state["last checksum"])
        self.log.save(getattr(self.loader(), self.methods.save))
        return any(own.pieces == oldest.pieces for own in self.log.positions)

    def _repeat(
        self,
        log: PositionLog,
        position: SavedPosition,
        settings: dict[str, object],
        epochs: dict[str, int],
        *,
        iterates_first: bool,
    ) -> bool:
        iterator = None
        if position.is_given and not iterates_first:
            iterator = self._present_iterator()
        elif type(relay := self.iterator()) is RelayIterator:
            relay.source = iter(())  # now, or a generator's clean-up could stop the threads that start next
        self._assign(settings)
        self._set_epochs(epochs)
        if iterates_first:
            iterator = self._iterate()
        getattr(self.loader(), self.methods.load)(unpack(b"".join(position.pieces)))
        self._assign(settings)
        self._set_epochs(epochs)
        entries = log.entries_after(position)
        if not entries and iterator is None and self.iterator() is not None:
            self._iterate()
        self._reread = []
        return repeat_entries(entries, iterator, self._iterate, self._name(), self._reread.append)

    def _present_iterator(self) -> Any:
        return substitutes.get(id(self.iterator()), self.iterator())

    def _iterate(self) -> Iterator[Any]:
        """Begin an iteration, which the script's iterator continues."""
        loader = self.loader()
        is_iterated = class_attribute(type(loader), "__iter__") is not None
        iterator = iter(loader) if is_iterated else loader
        if type(held := self.iterator()) is RelayIterator:
            held.source = iterator
        elif held is not None and held is not iterator:
            substitutes[id(held)] = iterator
            weakref.finalize(held, substitutes.pop, id(held), None)
        return iterator

    def _assign(self, settings: dict[str, object]) -> None:
        for name, value in settings.items():
            setattr(self.loader(), name, value)

    def _set_epochs(self, epochs: dict[str, int]) -> None:
        loader = self.loader()
        for name, epoch in epochs.items() - _read_epochs(loader).items():
            (getattr(loader, name) if name else loader).set_epoch(epoch)


def _lost_call(log: PositionLog, repeated_from: int) -> str | None:
    method = log.unchecked_call(repeated_from)
    return method and f"the script has called its {method}() since the last batch, which may have moved it"
