"""Reads and joins the transaction logs (`run-ID.wandb`) of Weights & Biases, which use LevelDB's log format."""

from __future__ import annotations

import glob
import os
import struct
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

from keepstep.system.paths import matching

_BLOCK_BYTES, _FILE_HEADER_BYTES = 32768, 7
_CHUNK = struct.Struct("<IHB")  # checksum, length, kind
_FULL, _FIRST, _MIDDLE, _LAST = 1, 2, 3, 4
_TAIL_BLOCKS = 8

#: Decodes a `Record` message.
Parser = Callable[[bytes], Any]


def read(path: str, first_block: int = 0) -> Iterator[bytes]:
    """Yield the records that start in `first_block` or later, up to the first damaged one."""
    pieces: list[bytes] | None = None
    with open(path, "rb") as file:
        file.seek(first_block * _BLOCK_BYTES)
        start = 0 if first_block else _FILE_HEADER_BYTES
        while block := file.read(_BLOCK_BYTES):
            while start + _CHUNK.size <= len(block):
                checksum, length, kind = _CHUNK.unpack_from(block, start)
                start += _CHUNK.size + length
                if checksum != _checksum(kind, data := block[start - length : start]):
                    return
                pieces = [] if kind in (_FULL, _FIRST) else pieces
                if pieces is not None:
                    pieces.append(data)
                    if kind in (_FULL, _LAST):
                        yield b"".join(pieces)
            start = 0


def append(file: IO[bytes], record: bytes) -> None:
    """Write a record to a log that already has its header."""
    first = True
    while first or record:
        if (room := _BLOCK_BYTES - file.tell() % _BLOCK_BYTES - _CHUNK.size) < 0:
            file.write(bytes(room + _CHUNK.size))
            continue
        data, record = record[:room], record[room:]
        kind = (_FIRST if record else _FULL) if first else (_MIDDLE if record else _LAST)
        file.write(_CHUNK.pack(_checksum(kind, data), len(data), kind) + data)
        first = False


def _checksum(kind: int, data: bytes) -> int:
    return zlib.crc32(data, zlib.crc32(bytes([kind])))


def earlier_parts(path: str) -> list[str]:
    """Return the logs that lost ranks wrote at `path`, oldest first. Raises OSError if the storage fails."""
    log = Path(path)
    return [str(part) for part in matching(log.parent, f"{glob.escape(log.stem)}.part*.wandb")]


def set_aside(path: str) -> None:
    """Make room for a new log. The old one keeps its suffix, so that `wandb sync` finds it after a crash."""
    if os.path.exists(path):
        os.rename(path, f"{path.removesuffix('.wandb')}.part{len(earlier_parts(path)):05}.wandb")


def next_step(path: str, parse: Parser) -> int:
    """Return the step after the last row of history in the earlier parts."""
    for part in reversed(earlier_parts(path)):
        for first_block in dict.fromkeys((max(0, os.path.getsize(part) // _BLOCK_BYTES - _TAIL_BLOCKS), 0)):
            records = map(parse, read(part, first_block))
            if steps := [record.history.step.num for record in records if record.HasField("history")]:
                return int(max(steps)) + 1
    return 0


def join(path: str, parse: Parser) -> None:
    """Merge the earlier parts into the finished log at `path`."""
    if not (parts := earlier_parts(path)):
        return
    with open(path, "rb") as last, open(f"{path}.joined", "wb") as file:
        file.write(last.read(_FILE_HEADER_BYTES))
        count = 0
        for part in (*parts, path):
            for record in map(parse, read(part)):
                kind = record.WhichOneof("record_type")
                if not (kind == "header" and count) and not (
                    kind in ("exit", "final", "footer") and part != path
                ):
                    record.num = count = count + 1
                    append(file, record.SerializeToString())
    os.replace(file.name, path)
    for part in parts:
        os.remove(part)
