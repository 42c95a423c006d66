"""Walks the objects that a root leads to, and keeps a table of their nodes up to date.

Between two walks the table holds no reference to an object that could change, own a tensor or have a finalizer,
so the script's objects die when they would without Keepstep. It holds addresses instead, and an address is only
followed after its parent has been seen to still refer to it.
"""

from __future__ import annotations

import functools
import sys
import weakref
from array import array
from collections.abc import Callable, Collection
from typing import Any

from keepstep.transparent import cpython
from keepstep.transparent.snapshot.images.nodes import HeapNode, split_children
from keepstep.transparent.snapshot.images.pages import NodePages, pack, unpack
from keepstep.transparent.snapshot.kinds.base import (
    UNREAD,
    CaptureContext,
    Description,
    ObjectKind,
    Scope,
    Validity,
)
from keepstep.transparent.snapshot.kinds.classify import KINDS, kind_for, kind_of, reduce_record
from keepstep.transparent.snapshot.kinds.referents import ReferentCheck, with_held
from keepstep.transparent.snapshot.large_data.bulk import LARGE, Bulk
from keepstep.transparent.snapshot.modules import namespace_of, type_name
from keepstep.transparent.snapshot.rules import UncopyableError, rule_for
from keepstep.transparent.snapshot.sharing import identities_of
from keepstep.transparent.snapshot.storages import StorageStore
from keepstep.transparent.snapshot.watch import Batch, StampedBatch, WatchedBatch, referents

_MIN_BATCH, _MAX_BATCH = 4, 128
_MAX_FRAGMENTS = 16
_MAX_PATIENCE = 256  # captures
_REPORT_BUG = "Report this to Keepstep's maintainers."


class _Entry:
    """What is known of the object at an address.

    Attributes:
        signature: The addresses of its referents, if it is watched.
        stamp: Its kind and its result of `ObjectKind.stamps`, if it has one.
        token: Returns the object while it lives, if its description holds for that long.
        pins: Objects that are kept alive so that their addresses are not reused.
        batchable_at: The capture from which it may join a batch. Each change doubles the wait.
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
        "token",
        "type_address",
    )

    def __init__(self, name: str, born: int) -> None:
        self.name, self.born = name, born
        self.kind, self.type_address = "", 0
        self.links: list[int] = []
        self.signature: bytes | None = None
        self.token: Callable[[], object] | None = None
        self.stamp: tuple[ObjectKind, list[Any]] | None = None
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
        data_pages: The pages of bulk data that each node needs.
        known: Addresses that are not entered, because another walker has them.
        added: The addresses that have entered the table since this set was last cleared.
    """

    def __init__(self, storages: StorageStore, *, isolated: bool) -> None:
        self._entries: dict[int, _Entry] = {}
        has_grown = functools.partial(_has_grown, self._entries)  # a method would make a reference cycle
        self.capture = CaptureContext(
            storages, Bulk(None if isolated else reduce_record), isolated, has_grown
        )
        self.nodes = NodePages()
        self.number = 0
        self.problems: dict[int, tuple[str, str]] = {}
        self.omissions: dict[int, str] = {}
        self.uncopyable_held: dict[tuple[str, str], str] = {}
        self.native: dict[int, str] = {}
        self.data_pages: dict[int, tuple[bytes, ...]] = {}
        self.known: Collection[int] = ()
        self.added: set[int] = set()
        self._referent_check = ReferentCheck()
        self._batches: dict[int, list[Batch]] = {}  # by distance from the root

    def keys(self) -> Any:
        return self._entries.keys()

    def node(self, key: int) -> HeapNode:
        return HeapNode(*unpack(self.nodes.get(key) or b""))

    def kind_at(self, obj: object) -> str | None:
        """Return the kind of the node of `obj`, if it has one."""
        entry = self._entries.get(id(obj))
        return entry.kind if entry is not None and entry.type_address == id(type(obj)) else None

    def tensors_born_after(self, number: int) -> list[int]:
        return [key for key, entry in self._entries.items() if entry.kind == "tensor" and entry.born > number]

    def walk(self, root: object, births: dict[int, int] | None = None) -> object:
        """Bring the table up to date. All its objects stay alive for as long as the result does.

        Args:
            births: `HeapNode.born` for the objects that a restore has built.
        """
        self.capture.held = alive = [root]
        try:
            self._rename(dict(self.capture.storages.named()))
            self._walk(id(root), births or {})
        except BaseException:
            self._batches.clear()
            raise
        finally:
            self.capture.held = []
            self.capture.viewers.clear()
        return alive

    def _walk(self, root: int, births: dict[int, int]) -> None:
        seen: set[int] = set()
        wave, found, depth = {root}, [root], 0
        batches, self._batches = self._batches, {}
        while wave:
            seen |= wave
            reached: set[int] = set()
            kept = self._batches[depth] = []
            for batch in _without_fragments(batches.get(depth, [])):
                if batch.members <= wave and (checked := batch.check(self.capture)) is not None:
                    self.capture.held.append(checked)
                    wave -= batch.members
                    reached |= batch.links
                    kept.append(batch)
            # The first walk has the same order in every process, so that all of them form the same pools.
            keys = array("Q", wave if batches else filter(wave.__contains__, dict.fromkeys(found)))
            found = self._visit(keys, kept, births)
            reached.update(found)
            wave, depth = reached - seen, depth + 1
        self._remove(self._entries.keys() - seen)

    def _visit(self, keys: array[int], batches: list[Batch], births: dict[int, int]) -> list[int]:
        """Check objects one by one, and batch those that have been quiet. Returns what they refer to."""
        found: list[int] = []
        quiet: list[tuple[int, Any, _Entry, list[Any]]] = []
        stamped: dict[tuple[ObjectKind, int], list[int]] = {}
        entries, alive, number = self._entries, self.capture.held, self.number
        for key, obj in zip(keys, cpython.objects_at(keys), strict=True):
            entry = entries.get(key)
            if entry is None:
                self.added.add(key)
                entry = self._describe(key, obj, None, births)
            elif entry.pinned:
                quiet.append((key, obj, entry, []))
            elif (
                entry.signature is not None
                and cpython.item_addresses(now := referents(obj)) == entry.signature
            ):
                alive.append(now)
                if number >= entry.batchable_at:
                    quiet.append((key, obj, entry, now))
            elif entry.stamp is not None and entry.type_address == id(type(obj)):
                kind, stamps = entry.stamp
                if kind.stamps([obj], self.capture) != stamps:
                    entry = self._describe(key, obj, entry, births)
                elif number >= entry.batchable_at:
                    stamped.setdefault((kind, entry.type_address), []).append(key)
            elif entry.token is None or entry.token() is not obj:
                entry = self._describe(key, obj, entry, births)
            found += entry.links
        batches += filter(None, map(_batch, _portions(quiet)))
        for (kind, type_address), members in stamped.items():
            batches += [self._stamped_batch(kind, type_address, portion) for portion in _portions(members)]
        return found

    def _stamped_batch(self, kind: ObjectKind, type_address: int, keys: list[int]) -> StampedBatch:
        entries = {key: self._entries[key] for key in keys}
        stamps = {key: entry.stamp[1][0] for key, entry in entries.items() if entry.stamp is not None}
        return StampedBatch(
            kind, type_address, stamps, {link for entry in entries.values() for link in entry.links}
        )

    def _describe(self, key: int, obj: Any, entry: _Entry | None, births: dict[int, int]) -> _Entry:
        watched: list[Any] | None = None
        stamp = None
        try:
            if key in self.capture.named:
                description = self._describe_stored(obj)
            # A scope is made for one walk, often at the address of an earlier one.
            elif key in self.known and type(obj) is not Scope:
                description = Description("local", "known")
            else:
                kind = kind_for(obj)
                # Before the description, so that a change by another thread is noticed by the next walk.
                if kind.watches(obj, self.capture) and rule_for(type(obj)) is None:
                    watched = referents(obj)
                if entry is not None and (value := kind.stamps([obj], self.capture)) is not None:
                    stamp = kind, value
                description = self._completed(obj, kind.describe(obj, self.capture))
            if entry is None or entry.name != description.name:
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
            entry, stored, links, stamp = _Entry(description.name, self.number), [], [], None
            node = pack(("problem", description.name, why, [], entry.born, None))
        self._entries[key], entry.links, entry.stamp = entry, links, stamp
        entry.kind, entry.type_address = description.kind, id(type(obj))
        self.nodes.put(key, node)
        self.capture.held += description.children, description.held
        self._note(key, description)
        self._set_validity(entry, obj, description, stored, watched)
        return entry

    def _completed(self, obj: Any, description: Description) -> Description:
        """Add what the kind has left out of `description`, or else name it as an omission."""
        description = with_held(obj, description)
        omission = description.omission or self._referent_check.omission(obj, description)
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
            self.problems[key] = description.meta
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
        if description.pages:
            self.data_pages[key] = description.pages
        else:
            self.data_pages.pop(key, None)

    def _set_validity(
        self, entry: _Entry, obj: Any, description: Description, stored: list[Any], watched: list[Any] | None
    ) -> None:
        validity, changed = description.validity, entry.signature is not None
        entry.signature = entry.token = entry.pins = None
        if entry.stamp is not None:
            entry.pins = description.children if entry.stamp[0].makes_children else stored
            entry.delay_batching(self.number, has_changed=True)
        if validity is Validity.CAPTURE:
            return
        if validity is Validity.PINNED:
            entry.pinned, entry.pins = True, (obj, description.children, description.held)
        elif validity in (Validity.LIFETIME, Validity.ATTRIBUTES):
            entry.pins = description.children
            if type(obj).__weakrefoffset__:
                entry.token = _reference_to(obj)
                if validity is Validity.ATTRIBUTES:
                    entry.token = functools.partial(_if_unextended, entry.token, len(namespace_of(obj)))
        elif watched is not None and set(map(id, watched)).issuperset(entry.links):
            entry.signature, entry.pins = cpython.item_addresses(watched), (stored, description.meta)
            entry.delay_batching(self.number, has_changed=changed)

    def _rename(self, named: dict[int, Any]) -> None:
        if named != self.capture.named:
            self.invalidate(named.keys() - self.capture.named.keys())
            self.capture.named = named

    def invalidate(self, keys: set[int]) -> None:
        """Have the objects at `keys` described again."""
        for key in keys & self._entries.keys():
            entry = self._entries[key]
            entry.signature, entry.stamp, entry.token, entry.pinned = None, None, None, False
        for batches in self._batches.values():
            batches[:] = [batch for batch in batches if batch.members.isdisjoint(keys)]

    def _remove(self, keys: set[int]) -> None:
        self.nodes.remove(keys)
        self.capture.bulk.forget(keys)
        tables: tuple[dict[int, Any], ...] = (
            self.problems,
            self.omissions,
            self.native,
            self.data_pages,
            self.capture.class_dicts,
            self.capture.array_tensors,
        )
        for table in tables:
            for key in table.keys() & keys:
                del table[key]
        for key in keys:
            del self._entries[key]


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


def _portions(members: list[Any]) -> list[list[Any]]:
    starts = range(0, len(members), _MAX_BATCH) if len(members) >= _MIN_BATCH else ()
    return [members[start : start + _MAX_BATCH] for start in starts]


def _without_fragments(batches: list[Batch]) -> list[Batch]:
    """Drop the small batches that a growing container leaves behind, so that their members form a large one."""
    large = [batch for batch in batches if len(batch.members) >= _MAX_BATCH // 2]
    return large if len(batches) - len(large) > _MAX_FRAGMENTS else batches


def _batch(members: list[tuple[int, Any, _Entry, list[Any]]]) -> WatchedBatch | None:
    watched = [obj for _, obj, entry, _ in members if not entry.pinned]
    batch = WatchedBatch(
        [key for key, *_ in members], watched, {link for *_, entry, _ in members for link in entry.links}
    )
    # Another thread may have changed a member since it was checked.
    unchanged = all(
        entry.pinned or cpython.same_items(referents(obj), before) for _, obj, entry, before in members
    )
    return batch if unchanged else None
