"""Captures and restores the stack and heap of this process."""

from __future__ import annotations

from collections.abc import Sequence
from types import FrameType

from keepstep.transparent.snapshot.image import Image, Snapshot
from keepstep.transparent.snapshot.storages import StorageStore


class Heap:
    """The script's state in this process. Use it on the training thread only."""

    def __init__(self, storages: StorageStore) -> None:
        self._storages = storages

    def capture(self, stack: Sequence[FrameType], extra: object) -> Snapshot:
        """Capture `stack` (the `__main__` frame first; Keepstep's frames are skipped) and `extra`. Never raises."""
        raise NotImplementedError

    def mark_established(self) -> None:
        """Have the objects of the last capture restored in place."""

    def obstacles(self, image: Image) -> list[str]:
        """After a capture: return why `image` cannot be restored now."""
        raise NotImplementedError

    def restore(self, image: Image, stack: Sequence[FrameType]) -> object:
        """After a capture at the same commit point: take on `image` and return its `extra`."""
        raise NotImplementedError

    def adopt(self, module: str, name: str) -> None:
        """Make a library's global (`name`) or class attribute (`Class.name`) a root."""

    def covers(self, obj: object) -> bool:
        """Return whether the last capture holds the state of `obj`."""
        raise NotImplementedError

    def scan_all(self) -> list[str]:
        """Return the paths of changes that captures have missed."""
        raise NotImplementedError

    def image(self) -> Image:
        """Return the last capture, decoded."""
        raise NotImplementedError
