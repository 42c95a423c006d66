"""Walks the objects that a root leads to, and keeps a table of their nodes up to date.

Between two walks the table holds no reference to an object that could change, own a tensor or have a finalizer,
so the script's objects die when they would without Keepstep. It holds addresses instead, and an address is only
followed after its parent has been seen to still refer to it.

A walk has two phases. The early one reads only Python objects and the metadata of tensors, so it may run while a GPU
still copies to host memory. It postpones each object whose description may hold such memory to the late one.
"""

from __future__ import annotations

import functools
import operator
import sys
import weakref
from array import array
from collections.abc import Callable, Collection, Iterator
from itertools import chain, compress, repeat
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.images.fields import ProblemMeta, is_writeable_storage_view
from keepstep.transparent.snapshot.images.nodes import DETACHED, HeapNode, split_children
from keepstep.transparent.snapshot.images.pages import NodePages, pack, pack_all, unpack
from keepstep.transparent.snapshot.kinds.base import (
    UNREAD,
    CaptureContext,
    Description,
    ObjectKind,
    Scope,
    Validity,
)
from keepstep.transparent.snapshot.kinds.classify import KINDS, kind_for, kind_of, reduce_entry, reduce_record
from keepstep.transparent.snapshot.kinds.referents import ReferentCheck, with_held
from keepstep.transparent.snapshot.large_data.bulk import LARGE, Bulk
from keepstep.transparent.snapshot.large_data.histories import Histories
from keepstep.transparent.snapshot.modules import namespace_of, type_name
from keepstep.transparent.snapshot.rules import UncopyableError, rule_for
from keepstep.transparent.snapshot.sharing import identities_of
from keepstep.transparent.snapshot.storages import StorageStore
from keepstep.transparent.snapshot.traversal import (
    MAX_BATCH_OBJECTS,
    MIN_BATCH_OBJECTS,
    Batch,
    HeapTraversal,
    Visited,
)
from keepstep.transparent.snapshot.watch import (
    LifetimeWatch,
    NativeReferentWatch,
    ReferentWatch,
    StampWatch,
    StorageWatch,
    referents,
)
from keepstep.worker.process import native
from keepstep.worker.process.columns import assign, column

# Like a watched object, one of these kinds is described without reading the elements of a tensor or an array.
_EARLY_KINDS = frozenset(
    KINDS[name] for name in ("accumulator", "generator", "local", "scope", "tensor", "weak")
)
_STORAGES = KINDS["storage"]
_MAX_PATIENCE = 256  # captures
_REPORT_BUG = "Report this to Keepstep's maintainers."


class _Entry:
    """What is known of the object at an address.

    Attributes:
        signature: The addresses of its referents, if it is watched.
        stamping_kind: Its kind, if it has a stamp.
        stamp: Its result of `ObjectKind.stamps`.
        token: Returns the object while it lives, if its description holds for that long.
        pins: Objects that are kept alive so that their addresses are not reused.
        batchable_at: The capture from which it may join a batch. Each change multiplies the wait.
    """

    __slots__ = (
        "batchable_at",
        "born",
        "kind",
        "links",
        "name",
        "patience",
        "pinned",
        "pins",
        "signature",
        "stamp",
        "stamping_kind",
        "token",
        "type_address",
    )

    def __init__(self, name: str, born: int) -> None:
        self.name, self.born = name, born
        self.kind, self.type_address = "", 0
        self.links: list[int] = []
        self.signature: bytes | None = None
        self.token: Callable[[], object] | None = None
        self.stamping_kind: ObjectKind | None = None
        self.stamp: object = None
        self.pins: object = None
        self.pinned = False
        self.patience, self.batchable_at = 0, 0

    def delay_batching(self, number: int, *, has_changed: bool) -> None:
        self.patience = min(_MAX_PATIENCE, 4 * self.patience + 4 if has_changed else self.patience)
        self.batchable_at = number + 1 + self.patience


class HeapWalker:
    """The table of the last walk.

    Attributes:
        number: The number of the capture in progress.
        problems: The reason and the fix for each object that cannot be captured.
        omissions: What a restore would lose, for each object that is captured only in part.
        uncopyable_held: Why an entry of `HeapNode.held` is left out, by the names of the node and of the entry.
        native: The name of each object that a restore cannot build.
        writeable_arrays: The keys of the arrays that can write to a storage. The values are unused.
        data_pages: The pages of bulk data that each node needs.
        known: Addresses that are not entered, because another walker has them.
        added: The addresses that have entered the table, or got another name, since this set was last cleared.
    """

    def __init__(self, storages: StorageStore, *, isolated: bool) -> None:
        self._entries: dict[int, _Entry] = {}
        has_grown = functools.partial(_has_grown, self._entries)  # a method would make a reference cycle
        histories = Histories(None if isolated else reduce_entry, self._entries)
        self.capture = CaptureContext(
            storages, Bulk(None if isolated else reduce_record, histories), isolated, has_grown
        )
        self.nodes = NodePages()
        self.number = 0
        self.problems: dict[int, ProblemMeta] = {}
        self.omissions: dict[int, str] = {}
        self.uncopyable_held: dict[tuple[str, str], str] = {}
        self.native: dict[int, str] = {}
        self.writeable_arrays: dict[int, None] = {}
        self.data_pages: dict[int, tuple[bytes, ...]] = {}
        self.known: Collection[int] = ()
        self.added: set[int] = set()
        self._referent_check = ReferentCheck()
        self._traversal = HeapTraversal()
        self._is_early = False
        self._postponed: list[int] = []

    def keys(self) -> Any:
        return self._entries.keys()

    def node(self, key: int) -> HeapNode:
        return HeapNode(*unpack(self.nodes.get(key) or b""))

    def kind_at(self, obj: object) -> str | None:
        """Return the kind of the node of `obj`, if it has one."""
        entry = self._entries.get(id(obj))
        return entry.kind if entry is not None and entry.type_address == id(type(obj)) else None

    def instances(self, is_wanted: Callable[[type], bool]) -> list[Any]:
        """Return the objects of the wanted classes. Call it while the result of the walk is alive."""
        classes = cpython.objects_at(array("Q", {entry.type_address for entry in self._entries.values()}))
        wanted = {id(cls) for cls in classes if is_wanted(cls)}
        keys = [key for key, entry in self._entries.items() if entry.type_address in wanted]
        return cpython.objects_at(array("Q", keys))

    def tensors_born_after(self, number: int) -> list[int]:
        return [key for key, entry in self._entries.items() if entry.kind == "tensor" and entry.born > number]

    def walk(
        self,
        root: object,
        births: dict[int, int] | None = None,
        between_phases: Callable[[], None] | None = None,
    ) -> object:
        """Bring the table up to date. All its objects stay alive for as long as the result does.

        Args:
            births: `HeapNode.born` for the objects that a restore has built.
            between_phases: Called once, before any element of a tensor or an array is read.
        """

        def begin_late_phase() -> list[int]:
            if between_phases is not None:
                between_phases()
            self._is_early = False
            return self._postponed

        self.capture.held = alive = [root]
        self._is_early = True
        self._postponed = []
        self.capture.memory.clear()
        try:
            self._rename(dict(self.capture.storages.named()))
            visit = functools.partial(self._visit, births or {})
            self._remove(self._traversal.walk(id(root), visit, begin_late_phase))
        except BaseException:
            self._traversal = HeapTraversal(self._entries)
            raise
        finally:
            self.capture.held = []
            self.capture.viewers.clear()
        return alive

    def _visit(self, births: dict[int, int], keys: list[int]) -> Visited:
        """Check objects one by one, describe those that have changed, and batch those that have been quiet."""
        entries = self._entries
        # The order of the first walk decides which pools are formed, and checkpoints store their digests.
        # So all of it is one phase.
        if self._is_early and not entries:
            self._postponed += keys
            return Visited([], [])
        links: list[int] = []
        quiet: dict[int, Any] = {}
        for key, obj in zip(keys, cpython.objects_at(array("Q", keys)), strict=True):
            entry = entries.get(key)
            if entry is None:
                self.added.add(key)
            elif (
                self._is_early and entry.stamping_kind is not None and entry.stamping_kind not in _EARLY_KINDS
            ):
                self._postponed.append(key)
                continue
            if entry is None or not (self._refresh_storage(obj, entry) or self._is_unchanged(obj, entry)):
                entry = self._describe(key, obj, entry, births)
            elif self.number >= entry.batchable_at:
                quiet[key] = obj
            if entry is None:
                self._postponed.append(key)
            else:
                links += entry.links
        return Visited(links, list(self._batches_of(quiet)) if len(quiet) >= MIN_BATCH_OBJECTS else [])

    def _refresh_storage(self, obj: object, entry: _Entry) -> bool:
        """Update the node of a known storage, and return True. Such a storage counts as quiet, whatever its bytes do."""
        if entry.stamping_kind is not _STORAGES or entry.type_address != id(type(obj)):
            return False
        if (stamps := _STORAGES.stamps([obj], self.capture)) is None:
            return False
        if stamps != [entry.stamp]:
            _update_storages(self._entries, self.nodes, [id(obj)], stamps)
        return True

    def _is_unchanged(self, obj: object, entry: _Entry) -> bool:
        if entry.pinned:
            return True
        if entry.signature is not None:
            self.capture.held.append(found := referents(obj))
            return cpython.item_addresses(found) == entry.signature
        if (kind := entry.stamping_kind) is not None:
            return entry.type_address == id(type(obj)) and kind.stamps([obj], self.capture) == [entry.stamp]
        return entry.token is not None and entry.token() is obj

    def _batches_of(self, quiet: dict[int, Any]) -> Iterator[Batch]:
        """Yield batches whose checks are those of `_is_unchanged`, for objects that have just passed it."""
        entries = self._entries
        watched: dict[int, Any] = {}
        stamped: dict[tuple[ObjectKind, int], dict[int, Any]] = {}
        tokens: dict[int, Any] = {}
        for key, obj in quiet.items():
            entry = entries[key]
            if entry.pinned or entry.signature is not None:
                watched[key] = obj
            elif entry.stamping_kind is not None:
                stamped.setdefault((entry.stamping_kind, entry.type_address), {})[key] = entry.stamp
            else:
                tokens[key] = entry.token
        for portion in _portions(watched):
            watch = self._watch_of({key: obj for key, obj in portion.items() if not entries[key].pinned})
            # Another thread may have changed a member since it was checked.
            if all(self._is_unchanged(obj, entries[key]) for key, obj in portion.items()):
                yield self._batch(portion, watch.holds)
        for (kind, type_address), stamps in stamped.items():
            for portion in _portions(stamps):
                if kind is _STORAGES:
                    put = functools.partial(_update_storages, self._entries, self.nodes)
                    yield self._batch(portion, StorageWatch(type_address, portion, self.capture, put).holds)
                else:
                    yield self._batch(portion, StampWatch(kind, type_address, portion, self.capture).holds)
        for portion in _portions(tokens):
            yield self._batch(portion, LifetimeWatch(portion).holds)

    def _watch_of(self, objects: dict[int, Any]) -> ReferentWatch | NativeReferentWatch:
        if native.fast_checks is None:
            return ReferentWatch(list(objects.values()), self.capture)
        links = chain.from_iterable(self._entries[key].links for key in objects)
        return NativeReferentWatch(list(objects.values()), links, self.capture)

    def _batch(self, keys: Collection[int], check: Callable[[], bool]) -> Batch:
        return Batch(keys, chain.from_iterable(self._entries[key].links for key in keys), check)

    def _describe(self, key: int, obj: Any, entry: _Entry | None, births: dict[int, int]) -> _Entry | None:
        """Update the object's node and entry. Returns None if that must wait for the late phase."""
        watched: list[Any] | None = None
        stamping_kind = None
        stamp = None
        if entry is not None and entry.type_address != id(type(obj)) and key not in self.capture.bulk.tracked:
            self.capture.bulk.exact.discard(key)  # that was about a dead object at this address
        try:
            if key in self.capture.named:
                description = self._describe_stored(obj)
            elif self.capture.detach is not None and (name := self.capture.detach(obj)) is not None:
                description = Description("stored", DETACHED, (name, None))
            # A scope is made for one walk, often at the address of an earlier one.
            elif key in self.known and type(obj) is not Scope:
                description = Description("local", "known")
            else:
                kind = kind_for(obj)
                # Before the description, so that a change by another thread is noticed by the next walk.
                if kind.watches(obj, self.capture) and rule_for(type(obj)) is None:
                    watched = referents(obj)
                is_plain = watched is not None or kind in _EARLY_KINDS
                # A pool is checked between the phases, even if its container has since become small.
                if self._is_early and (not is_plain or key in self.capture.bulk.tracked):
                    return None
                if entry is not None and (stamps := kind.stamps([obj], self.capture)) is not None:
                    stamping_kind = kind
                    [stamp] = stamps
                description = self._completed(obj, kind.describe(obj, self.capture))
            if entry is None or entry.name != description.name:
                self.added.add(key)  # an object with another class is no longer restored in place
                entry = _Entry(description.name, births.get(key, self.number))
            stored, links = split_children(description.children)
            fields = (
                description.kind,
                description.name,
                description.meta,
                stored,
                entry.born,
                description.owning_global,
            )
            identities = identities_of(description.kind, stored)
            if description.held:
                held, held_links = split_children(description.held.values())
                node = pack((*fields, dict(zip(description.held, held, strict=True)), identities))
                stored, links = stored + held, links + held_links
            else:
                node = pack((*fields, None, identities) if identities else fields)
        except Exception as error:
            known = isinstance(error, UncopyableError)
            why = (error.reason, error.fix) if known else (f"it cannot be captured ({error!r})", _REPORT_BUG)  # type: ignore[attr-defined]
            description = Description("problem", type_name(type(obj)), why)
            entry = _Entry(description.name, self.number)
            stored, links = [], []
            stamping_kind = stamp = None
            node = pack(("problem", description.name, why, [], entry.born, None))
        self._entries[key] = entry
        entry.links = links
        entry.stamping_kind = stamping_kind
        entry.stamp = stamp
        entry.kind, entry.type_address = description.kind, id(type(obj))
        self.nodes.put(key, node)
        self.capture.held += description.children, description.held
        self._note(key, description)
        self._set_validity(entry, obj, description, stored, watched)
        return entry

    def _completed(self, obj: Any, description: Description) -> Description:
        """Add what the kind has left out of `description`, or else name it as an omission."""
        description = with_held(obj, description)
        omission = description.omission or self._referent_check.omission_reason(obj, description)
        if description.held and self.uncopyable_held:
            for name in description.held:
                if reason := self.uncopyable_held.get((description.name, name)):
                    description.held[name], omission = UNREAD, f"its {name} is left out, because {reason}"
        return description._replace(omission=omission) if omission else description

    def _describe_stored(self, obj: Any) -> Description:
        is_tensor = kind_of(type(obj)) is KINDS["tensor"]
        return Description(
            "stored", "stored", (self.capture.named[id(obj)], obj.requires_grad if is_tensor else None)
        )

    def _note(self, key: int, description: Description) -> None:
        if description.kind == "problem":
            self.problems[key] = ProblemMeta.of(description)
        elif self.problems:
            self.problems.pop(key, None)
        if description.omission:
            self.omissions[key] = description.omission
        elif self.omissions:
            self.omissions.pop(key, None)
        if description.native:
            self.native[key] = description.name
        else:
            self.native.pop(key, None)
        if description.kind == "array" and is_writeable_storage_view(description.meta):
            self.writeable_arrays[key] = None
        elif self.writeable_arrays:
            self.writeable_arrays.pop(key, None)
        if description.pages:
            self.data_pages[key] = description.pages
        else:
            self.data_pages.pop(key, None)

    def _set_validity(
        self, entry: _Entry, obj: Any, description: Description, stored: list[Any], watched: list[Any] | None
    ) -> None:
        validity = description.validity
        changed = entry.signature is not None or entry.token is not None
        entry.signature = entry.token = entry.pins = None
        if entry.stamping_kind is not None:
            entry.pins = (
                description.children if entry.stamping_kind.makes_children else _inline_values(stored)
            )
            entry.delay_batching(self.number, has_changed=True)
        if validity is Validity.CAPTURE:
            return
        if validity is Validity.PINNED:
            entry.pinned, entry.pins = True, (obj, description.children, description.held)
        elif validity in (Validity.LIFETIME, Validity.ATTRIBUTES):
            entry.pins = description.children, description.held
            if type(obj).__weakrefoffset__:
                entry.token = _reference_to(obj)
                entry.delay_batching(self.number, has_changed=changed)
                if validity is Validity.ATTRIBUTES:
                    entry.token = functools.partial(_if_unextended, entry.token, len(namespace_of(obj)))
        elif watched is not None and set(map(id, watched)).issuperset(entry.links):
            entry.signature = cpython.item_addresses(watched)
            entry.pins = _inline_values(stored), description.meta
            entry.delay_batching(self.number, has_changed=changed)

    def _rename(self, named: dict[int, Any]) -> None:
        if named != self.capture.named:
            self.invalidate(named.keys() - self.capture.named.keys())
            self.capture.named = named

    def invalidate(self, keys: set[int]) -> None:
        """Have the objects at `keys` described again."""
        for key in keys & self._entries.keys():
            entry = self._entries[key]
            entry.signature = entry.stamping_kind = entry.stamp = entry.token = None
            entry.pinned = False
        self._traversal.invalidate(keys)

    def _remove(self, keys: set[int]) -> None:
        self.nodes.remove(keys)
        self.capture.bulk.forget(keys)
        tables: tuple[dict[int, Any], ...] = (
            self.problems,
            self.omissions,
            self.native,
            self.writeable_arrays,
            self.data_pages,
            self.capture.class_dicts,
            self.capture.array_tensors,
        )
        for table in tables:
            for key in table.keys() & keys:
                del table[key]
        for key in keys:
            del self._entries[key]


def _update_storages(
    entries: dict[int, _Entry], nodes: NodePages, keys: list[int], descriptions: list[Any]
) -> None:
    """Do what `_describe` would do for known storages, such as a batch norm's statistics, whose bytes have changed."""
    changed = list(map(entries.__getitem__, keys))
    assign(changed, "stamp", descriptions)
    kinds = repeat("storage")
    children: Iterator[list[Any]] = repeat([])
    fields = zip(kinds, kinds, descriptions, children, column(changed, "born"), repeat(None), strict=False)
    nodes.replace_all(keys, pack_all(fields))


def _inline_values(stored: list[Any]) -> tuple[Any, ...]:
    """Leave out the list that stands for each link. Kept in every step, these would bring on full garbage collections."""
    return tuple(compress(stored, map(operator.is_not, map(type, stored), repeat(list))))


def _has_grown(entries: dict[int, _Entry], key: int) -> bool:
    return key in entries and len(entries[key].links) >= LARGE // 4


def _reference_to(obj: object) -> Callable[[], object]:
    """Return a weak reference, or a strong one to a stream or an event.

    PyTorch 2.11 frees CUDA's streams and events without clearing their weak references, whose use then crashes the
    process. They own no tensor, so it is harmless that they live until the next walk.
    """
    torch = sys.modules.get("torch")
    if torch is not None and issubclass(type(obj), (torch.Stream, torch.Event)):
        return lambda: obj
    return weakref.ref(obj)


def _if_unextended(reference: Callable[[], object], attribute_count: int) -> object:
    obj = reference()
    return obj if len(namespace_of(obj)) == attribute_count else None


def _portions(members: dict[int, Any]) -> list[dict[int, Any]]:
    items = list(members.items())
    starts = range(0, len(items), MAX_BATCH_OBJECTS) if len(items) >= MIN_BATCH_OBJECTS else ()
    return [dict(items[start : start + MAX_BATCH_OBJECTS]) for start in starts]
