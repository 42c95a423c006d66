"""The kind for memory maps and memory views.

A replacement keeps its own of the constant ones that the script's start-up has made. A later one may show another file
than the replacement's at the same path, as when a script maps one shard after another, so it is made again.
"""

from __future__ import annotations

import mmap
import os
import weakref
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.snapshot.images.image import ONCE_LOCAL
from keepstep.transparent.snapshot.kinds.base import (
    CaptureContext,
    Description,
    ObjectKind,
    process_local,
    reduced,
)
from keepstep.transparent.snapshot.modules import type_name
from keepstep.transparent.snapshot.rules import UncopyableError
from keepstep.transparent.snapshot.views.buffers import MemorySource, mapping_at, source_of, with_bases

_FIX = "Use a NumPy array or numpy.memmap instead."


def _mapped_file(obj: Any, address: int) -> tuple[str, int] | None:
    """Return the path and the offset of the file that `obj` maps at `address`, if a restore can open it by name."""
    if (mapping := mapping_at(address)) is None:
        return None
    if (path := process_inputs().kept_paths.get(obj)) is not None:
        return path, mapping.offset
    return (mapping.path, mapping.offset) if os.path.isfile(mapping.path) else None


def _map_file(cls: Any, path: str, offset: int, length: int) -> Any:
    inputs = process_inputs()
    with open(location := inputs.held_location(path), "rb") as file:
        mapped = mmap.mmap.__new__(cls, file.fileno(), length, access=mmap.ACCESS_READ, offset=offset)
    inputs.note_restored(mapped, path, location)
    return mapped


def _closed(cls: Any) -> Any:
    if cls is memoryview:
        with memoryview(b"") as view:
            return view
    mapping = mmap.mmap.__new__(cls, -1, 1)
    mapping.close()
    return mapping


def _view(exporter: Any, offset: int, size: int, item_format: Any, shape: Any, readonly: bool) -> Any:
    view = memoryview(exporter)
    if (view.nbytes, view.format, view.shape) != (size, item_format, shape):
        view = view.cast("B")[offset : offset + size]
        view = view.cast(item_format, shape) if size else view.cast(item_format)
    return view.toreadonly() if readonly else view


class Mappings(ObjectKind):
    """A read-only map of a file, or a contiguous memory view."""

    def __init__(self) -> None:
        self._files: weakref.WeakKeyDictionary[Any, tuple[str, int] | None] = weakref.WeakKeyDictionary()

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        cls = type(obj)
        try:
            view = memoryview(obj)
        except ValueError:
            return reduced(type_name(cls), _closed, cls)
        with view:
            if view.readonly and type(view.obj) is not bytes and capture.memory.is_from_setup(obj):
                if source_of(with_bases(obj)) is MemorySource.CONSTANT:
                    return process_local(obj)
                return self._describe_view(view)._replace(meta=ONCE_LOCAL)
            return self._describe_view(view) if cls is memoryview else self._describe_map(obj, view)

    def _describe_map(self, obj: Any, view: memoryview) -> Description:
        if not view.readonly:
            raise UncopyableError("this memory map is writable, and its changes cannot be followed", _FIX)
        if obj not in self._files:
            self._files[obj] = _mapped_file(obj, cpython.buffer_address(view))
        if (file := self._files[obj]) is None:
            return process_local(obj)._replace(
                omission="the file of this memory map has no name to open again"
            )
        process_inputs().reads.note_held(obj, file[0], file[0])
        return reduced(type_name(type(obj)), _map_file, type(obj), *file, view.nbytes)

    @staticmethod
    def _describe_view(view: memoryview) -> Description:
        exporter: Any = view.obj
        if exporter is None or not view.c_contiguous or not memoryview(exporter).c_contiguous:
            raise UncopyableError("this memoryview is not one block of an object's memory", _FIX)
        offset = cpython.buffer_address(view) - cpython.buffer_address(exporter)
        layout = (offset, view.nbytes, view.format, view.shape, view.readonly)
        return reduced("builtins.memoryview", _view, exporter, *layout)
