"""Recognizes checkpoint files, and those that are incomplete because their writer is at work or was killed."""

from __future__ import annotations

import contextlib
import json
import os
import stat
import struct

from keepstep.transparent.sandbox.originals import files, posix

SUFFIXES = (".pt", ".pth", ".ckpt", ".bin", ".tar", ".safetensors", ".pkl", ".pickle", ".npz", ".json")
MAX_MARKER_BYTES = 256
_TABLE_SUFFIXES = (".csv", ".tsv", ".jsonl", ".log")
_ZIP_START, _ZIP_END, _ZIP_END_BYTES = b"PK\x03\x04", b"PK\x05\x06", 22
_MAX_JSON_BYTES = 16 << 20
_MAX_HEADER_BYTES = 100_000_000  # the limit of the safetensors format


def is_checkpoint(path: str) -> bool:
    """Whether a regular file has the name or the format of a checkpoint. Raises OSError."""
    if path.endswith(SUFFIXES):
        return True
    with files.open(path, "rb") as file:
        return file.read(4) == _ZIP_START


def may_be_marker(path: str, *, is_last: bool) -> bool:
    """Whether a file is empty, or short and the last that a lost rank has written. Checkpoints and tables are not."""
    with contextlib.suppress(OSError):
        found = posix.lstat(path)
        if stat.S_ISREG(found.st_mode) and found.st_size <= (MAX_MARKER_BYTES if is_last else 0):
            is_note = path.endswith(".json") and is_complete(path)
            return is_note or not (path.endswith(_TABLE_SUFFIXES) or is_checkpoint(path))
    return False


def is_numbered(path: str) -> bool:
    """Whether a file or directory may be one of a series, of which a script keeps the newest."""
    return any(map(str.isdigit, os.path.basename(path)))


def is_complete(path: str) -> bool:
    """Whether a checkpoint ends as its format requires. An unknown format passes. Raises OSError."""
    with files.open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        start = file.read(8)
        file.seek(max(0, size - _ZIP_END_BYTES))
        end = file.read()
        try:
            if start.startswith(_ZIP_START):
                return end.startswith(_ZIP_END)
            if path.endswith(".safetensors"):
                (length,) = struct.unpack("<Q", start)
                file.seek(8)
                tensors = json.loads(file.read(min(length, size, _MAX_HEADER_BYTES)))
                ends = (value["data_offsets"][1] for key, value in tensors.items() if key != "__metadata__")
                return bool(size == 8 + length + max(ends, default=0))
            if path.endswith((".pkl", ".pickle")) and start.startswith(b"\x80"):
                return end.endswith(b".")
            if path.endswith(".json") and size <= _MAX_JSON_BYTES:
                file.seek(0)
                json.JSONDecoder().raw_decode(file.read().decode().lstrip())  # may be the first of many lines
        except (ValueError, KeyError, TypeError, AttributeError, struct.error):
            return False
    return size > 0
