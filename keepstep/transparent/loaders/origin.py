"""Remembers the dataset as the workers inherited it, so that restarted workers inherit the same.

A worker does not see what the script changes after starting it, such as `dataset.epoch` with persistent workers.
"""

from __future__ import annotations

import contextlib
import ctypes
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from keepstep.transparent.loaders import cells
from keepstep.transparent.loaders.checksums import memory_checksum, memory_of
from keepstep.transparent.loaders.inventory import Inventory

COPY_ITEMS = 4_000_000
NEAR_CELLS = 1000  # checked at every capture
FAR_CELLS_PER_CAPTURE = 200  # the others are checked in rotation

# The cells that have changed with their earlier contents, the shared tensors, and why the first is incomplete.
Rewind = tuple[tuple[tuple[Any, str, cells.Contents], ...], tuple[Any, ...], str]


class Origin:
    """The objects that were handed to the workers, as they were then."""

    def __init__(
        self,
        roots: Mapping[str, object],
        doubt: str = "",
        ignored: Callable[[cells.Cell], bool] = lambda cell: False,
    ) -> None:
        self._cells: list[cells.Cell] = []
        self._shared: tuple[Any, ...] = ()
        self._shared_values: list[Any] = []
        self._doubt = doubt
        self._far: deque[cells.Cell] = deque()
        try:
            inventory = Inventory(roots, copy_items=COPY_ITEMS)
            found = [cell for cell in inventory.cells if not ignored(cell)]
            self._cells, self._far = found[:NEAR_CELLS], deque(found[NEAR_CELLS:])
            self._doubt = doubt or inventory.omission
            self._shared, self._shared_values = tuple(inventory.shared), inventory.shared_values
        except Exception as error:  # an unusual object must not stop the training
            self._doubt = f"its dataset could not be inspected ({error!r})"

    def shared_checksums(self) -> list[int]:
        """Return checksums of the memory that the workers share with this process."""
        values = [(ctypes.addressof(value), ctypes.sizeof(value)) for value in self._shared_values]
        return [memory_checksum(*memory) for memory in (*map(memory_of, self._shared), *values) if memory]

    def rewind(self) -> Rewind:
        """Return what `rewound` needs to go back from the present."""
        changes, doubt = [], self._doubt
        for _ in range(min(len(self._far), FAR_CELLS_PER_CAPTURE)):
            cell = self._far.popleft()
            (self._cells if cell.has_changed(exactly=False) else self._far).append(cell)
        for cell in self._cells:
            if not cell.has_changed(exactly=False):
                continue
            if cell.contents is None or cell.sampled:
                doubt = doubt or f"the script changed {cell.path}, which is large, while it was being read"
            else:
                changes.append((cell.target, cell.name, cell.contents))
        return tuple(changes), self._shared, doubt


@contextlib.contextmanager
def rewound(rewind: Rewind) -> Iterator[None]:
    """Put the earlier contents back for the duration of the block."""
    changes, shared, _ = rewind
    for tensor in shared:
        tensor.share_memory_()
    with contextlib.ExitStack() as undo:
        for target, name, contents in changes:
            undo.callback(cells.write, target, name, cells.read(target, name))
            cells.write(target, name, contents)
        yield
