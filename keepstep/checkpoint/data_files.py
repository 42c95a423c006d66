"""Write and decode data files: tensors in `torch.distributed.checkpoint`'s encoding, then a table of contents.

A file is named after its content. Replicas therefore arrive at the same name, and only one of them writes it.
"""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import io
import json
import os
import struct
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch import Tensor
from torch.distributed.checkpoint import DefaultSavePlanner, FileSystemWriter
from torch.distributed.checkpoint.filesystem import FileSystem

from keepstep.checkpoint.manifest import FileSum

Range = tuple[int, int]  # offset and length in a file
_TABLE_LENGTH = struct.Struct("<Q")


class ChecksumStream(io.RawIOBase):
    """Writes to a file and hashes what it writes."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._hasher = hashlib.sha256()
        self._size_bytes = 0
        self.error: OSError | None = None  # torch.save replaces it with one that does not name the cause

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        try:
            written = self._file.write(data)
        except OSError as error:
            self.error = self.error or error
            raise
        self._hasher.update(data)
        self._size_bytes += written
        return written

    def tell(self) -> int:
        return self._size_bytes

    def close(self) -> None:
        """Stay open for the table of contents. The file's owner closes it."""

    def finish(self) -> FileSum:
        """Flush the file to the disk and return its checksum."""
        self._file.flush()
        os.fsync(self._file.fileno())
        return FileSum(self._size_bytes, self._hasher.hexdigest())


class _OneStream(FileSystem):
    """Directs PyTorch's writer to a file that is already open."""

    def __init__(self, stream: ChecksumStream) -> None:
        self._stream = stream

    @contextlib.contextmanager
    def create_stream(self, path: Any, mode: str) -> Iterator[io.IOBase]:
        yield self._stream


def content_digest(tensor: Tensor) -> str:
    """Return a hash of the dtype, shape and bytes of a contiguous host tensor."""
    hasher = hashlib.sha256(f"{tensor.dtype} {tuple(tensor.shape)}\n".encode())
    if tensor.nbytes:
        hasher.update((ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr()))
    return hasher.hexdigest()[:32]


def file_name(digests: Iterable[str]) -> str:
    """Return the name of the file that holds tensors with these content digests."""
    return hashlib.sha256(" ".join(digests).encode()).hexdigest()[:32] + ".distcp"


def write_tensors(file: BinaryIO, tensors: Sequence[Tensor]) -> tuple[FileSum, list[Range]]:
    """Write host tensors durably into an empty file. Returns its checksum and their ranges. Raises OSError."""
    stream = ChecksumStream(file)
    planner = DefaultSavePlanner(flatten_state_dict=False, flatten_sharded_tensors=False)
    planner.set_up_planner({str(at): tensor for at, tensor in enumerate(tensors)})
    writer = FileSystemWriter(Path(file.name).parent, sync_files=False, per_thread_copy_ahead=0)
    writer.fs = _OneStream(stream)
    (plan,) = writer.prepare_global_plan([planner.create_local_plan()])
    try:
        results = writer.write_data(plan, planner).wait()
    finally:
        if stream.error is not None:
            raise stream.error from None
    stored = {int(result.index.fqn): result.storage_data for result in results}
    ranges = [(stored[at].offset, stored[at].length) for at in range(len(tensors))]
    table = json.dumps(ranges).encode()
    stream.write(table + _TABLE_LENGTH.pack(len(table)))
    return stream.finish(), ranges


def table_of(data: bytes) -> list[Range]:
    """Return the ranges of the tensors in a verified data file."""
    end = len(data) - _TABLE_LENGTH.size
    (length,) = _TABLE_LENGTH.unpack_from(data, end)
    return [(offset, size) for offset, size in json.loads(data[end - length : end])]


def decode_tensor(data: bytes, where: Range) -> Tensor:
    """Decode one tensor of a verified data file. `weights_only` restricts PyTorch's decoder to tensors."""
    offset, length = where
    return torch.load(io.BytesIO(data[offset : offset + length]), map_location="cpu", weights_only=True)
