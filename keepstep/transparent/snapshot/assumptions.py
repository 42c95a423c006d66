"""Decides which data a snapshot assumes to be constant, and whether that makes a restore unverified.

A rank asks after each capture, for the job's status. A replacement asks after its restore, for the incident.
Both answers come from `assumptions_of`, so a job that is verified stays so through a failure.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any

from keepstep.core.replicas.comparison import list_names
from keepstep.transparent.snapshot.images.comparison import paths
from keepstep.transparent.snapshot.images.fields import ArrayMeta, is_writeable_storage_view
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.nodes import HeapNode, links
from keepstep.transparent.snapshot.walker import HeapWalker

_MAX_SEPARATE_TENSORS = 8
_INNER_PART = re.compile(r"(?<=\w)(\[|\._|<).*")
_FIRST_LOOKUP_INTERVAL = 3  # captures
_LOOKUP_BACKOFF = 4
_DATA = (
    "{names} could not be checked in full at every step, so a recent change on this rank may be lost. "
    "Keep constant data in tensors or read-only arrays"
)
_HISTORIES = (
    "the old entries of {names} were too many to check at every step, and are assumed unchanged since their last "
    "check. That holds if the script only appends"
)


@dataclass(frozen=True, slots=True)
class Assumptions:
    """What a restore has taken on trust.

    Attributes:
        constant: The paths of the variables that were assumed constant, the least certain first.
        unverified: Why the restore is not known to be exact, or "". A tensor is no such reason, because its version
            counter shows every write that PyTorch's own checks would see, and nor is a read-only array.
    """

    constant: tuple[str, ...] = ()
    unverified: str = ""


def assumptions_of(image: Image, is_assumed: Callable[[Any], bool], compiler_reason: str) -> Assumptions:
    """Return the assumptions of `image`. `is_assumed` gets the description of a storage."""
    table = image.table
    storages = {key for key, node in table.items() if node.kind == "storage" and is_assumed(node.meta)}
    unguarded = set(image.header.unchecked) & table.keys()
    guarded = set[int]()
    for key, node in table.items():
        if node.kind == "array" and _views_assumed_memory(node, table.__getitem__, is_assumed):
            (unguarded if is_writeable_storage_view(node.meta) else guarded).add(key)
        elif node.kind == "tensor" and not storages.isdisjoint(links(node)):
            guarded.add(key)
    found = paths(image.header.root, table.__getitem__, unguarded | guarded)
    appended = {key for key in unguarded if table[key].kind == "history"}
    first, histories, second = (
        sorted({found[key] for key in keys if key in found})
        for keys in (unguarded - appended, appended, guarded)
    )
    if len(second) > _MAX_SEPARATE_TENSORS:  # such as the weights of a frozen model
        second = sorted({_INNER_PART.sub("", path) for path in second})
    reasons = [
        _DATA.format(names=list_names(first)) if first else "",
        _HISTORIES.format(names=list_names(histories)) if histories else "",
        compiler_reason,
    ]
    old_entries = [f"the old entries of {path}" for path in histories]
    return Assumptions((*first, *old_entries, *second), "; ".join(filter(None, reasons)))


def _views_assumed_memory(
    array: HeapNode, node_at: Callable[[int], HeapNode], is_assumed: Callable[[Any], bool]
) -> bool:
    meta = ArrayMeta.of(array)
    if meta.form == "tensor":
        return any(part.kind == "storage" and is_assumed(part.meta) for part in map(node_at, links(array)))
    return meta.form == "stored" and is_assumed(meta.storage)


class UncheckedData:
    """Follows the data that a rank's captures could not check.

    Whether there is any is exact for each capture. Finding its names means decoding the whole snapshot, and each new
    wording is reported to the user. So the names are looked up at once the first time, and then ever less often.
    """

    def __init__(self) -> None:
        self._named: tuple[int, ...] = ()  # the objects that `_reason` is about
        self._reason = ""
        self._next_lookup = 0
        self._lookup_interval = _FIRST_LOOKUP_INTERVAL

    def why_unverified(
        self,
        walker: HeapWalker,
        containers: tuple[int, ...],
        arrays: tuple[Hashable, ...],
        image: Callable[[], Image],
    ) -> str | None:
        """Return the reason that `assumptions_of` would give for the last capture, perhaps with earlier names.

        Args:
            containers: The keys of the containers that the capture has not checked whole.
            arrays: The descriptions of NumPy's storages in which it might have overlooked a write.
            image: Decodes the capture.
        """
        unchecked = containers + _writeable_views(walker, arrays)
        if not unchecked:
            return None
        if not self._reason or (unchecked != self._named and walker.number >= self._next_lookup):
            self._named = unchecked
            self._reason = assumptions_of(image(), set(arrays).__contains__, "").unverified
            self._next_lookup = walker.number + self._lookup_interval
            self._lookup_interval *= _LOOKUP_BACKOFF
        return self._reason or None


def _writeable_views(walker: HeapWalker, storages: tuple[Hashable, ...]) -> tuple[int, ...]:
    """Return the keys of the arrays through which the script can write to one of `storages`."""
    if not storages:
        return ()
    is_assumed = set(storages).__contains__
    return tuple(
        key
        for key in walker.writeable_arrays
        if _views_assumed_memory(walker.node(key), walker.node, is_assumed)
    )
