"""Keeps the sources that a migration's target has moved to a recent position, for the next restore to continue.

Such a source was started from an earlier snapshot, without the rank's large tensors, and in the sandbox. It is continued
only if none of that can matter. Otherwise it is discarded, and the restore reads as it would have without it.

Threads: only the training thread.
"""

from __future__ import annotations

import ctypes
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol, Self, runtime_checkable

from keepstep.transparent.loaders import cells
from keepstep.transparent.loaders.checksums import is_array, memory_of
from keepstep.transparent.loaders.inventory import Inventory
from keepstep.transparent.loaders.origin import COPY_ITEMS, Rewind


class HeldSource(Protocol):
    """A source that can continue from where an earlier copy of it stands."""

    def continue_from(self, earlier: Self) -> bool:
        """In place of `resume`, take over what `earlier` runs and read on. Returns False if that is not safe."""

    def start_over(self) -> None:
        """Stop what it runs, so that `resume` would start from the saved state."""


@runtime_checkable
class ReadsAhead(HeldSource, Protocol):
    """Such a `DataSource`. The script's own must stay dormant, in case the warm-up goes on, so a copy of it reads."""

    def copy_to_read_ahead(self) -> Any:
        """After a restore, return a dormant copy that will read no further than the recorded position."""

    def hold(self) -> None:
        """Call once a copy has read. It then outlasts the next restore."""


_held: list[HeldSource] = []
#: The readers that have moved to their position within the last restore, and so can be held as they are.
restored_readers: list[HeldSource] = []


def hold(source: HeldSource) -> None:
    _held.append(source)


def continue_held(source: Any) -> bool:
    """Let a restored source continue the held one that is an earlier copy of it. Returns whether there was one."""
    for earlier in _held:
        if type(earlier) is type(source) and source.continue_from(earlier):
            _held.remove(earlier)
            return True
    return False


def discard_held() -> None:
    while _held:
        _held.pop().start_over()


class SeenObjects:
    """The objects that a source can reach, as they are now. Compare them with those after the next restore.

    Args:
        ignored: Selects the cells that belong to the source itself.
    """

    def __init__(
        self, roots: Mapping[str, object], ignored: Callable[[cells.Cell], bool] = lambda cell: False
    ) -> None:
        inventory = Inventory(roots, copy_items=COPY_ITEMS)
        self.objects = inventory.objects
        self._cells = [cell for cell in inventory.cells if not ignored(cell)]
        self._is_complete = not inventory.omission
        # `objects` keeps these addresses from being reused.
        self._shared = [
            *(tensor.data_ptr() for tensor in inventory.shared),
            *map(ctypes.addressof, inventory.shared_values),
        ]
        # Batches confirm only the elements that they have used, so every byte counts here.
        self._arrays = dict(_array_checksums(self._cells))

    def has_memory_of(self, later: SeenObjects) -> bool:
        """Return whether the arrays have the same contents as in `later`, and the shared memory is the same."""
        return self._is_complete and (self._arrays, self._shared) == (later._arrays, later._shared)

    def rewind_from(self, later: SeenObjects) -> Rewind | None:
        """Return what brings these objects back to their earlier contents, or None if `later` has other objects."""
        targets = [[(cell.path, id(cell.target)) for cell in seen._cells] for seen in (self, later)]
        if targets[0] != targets[1]:
            return None
        changes = []
        for cell in self._cells:
            if cell.has_changed(exactly=True):
                if cell.contents is None or cell.sampled:
                    return None
                changes.append((cell.target, cell.name, cell.contents))
        return tuple(changes), (), ""


def _array_checksums(found: list[cells.Cell]) -> Iterator[tuple[str, int]]:
    for cell in found:
        if not cell.name and is_array(cell.target) and (memory := memory_of(cell.target)) and memory[1]:
            address, size_bytes = memory
            yield cell.path, zlib.crc32((ctypes.c_char * size_bytes).from_address(address))
