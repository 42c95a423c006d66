"""The anonymous file in which an agent shares a mirror's memory with writers and readers on its own node.

The file comes from memfd_create(2), so the size of /dev/shm does not limit it, and it ends with its last user.
This module calls libc, because portable builds of Python lack `os.memfd_create`, and because `mmap.mmap` would
keep one descriptor per mapping.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import resource
import weakref
from collections.abc import Callable, Sequence

from keepstep.system.linux import MADV_HUGEPAGE
from keepstep.wire.mirrors import MirrorExtent, MirrorFile

WINDOW_BYTES = 64 << 20  # the unit of mapping and pinning; no extent crosses a multiple of it
_FILE_NAME = "keepstep-mirror"
_MFD_CLOEXEC = 1
_MAP_FIXED = 0x10
_PROT_NONE = 0
_FALLOC_FL_KEEP_SIZE = 1
_FALLOC_FL_PUNCH_HOLE = 2

RequestFile = Callable[[str], int]  # returns the agent's descriptor for a path

_Memory = ctypes.c_ubyte * (1 << 46)  # one type for all sizes: only the garbage collector frees a type
_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_long


def create_file() -> int:
    """Return the descriptor of a new, empty file. Raises OSError."""
    if resource.getrlimit(resource.RLIMIT_FSIZE)[0] != resource.RLIM_INFINITY:
        raise OSError("the size of files is limited (ulimit -f)")
    if not hasattr(_libc, "memfd_create"):
        raise OSError("the C library has no memfd_create")
    return _call("memfd_create", _FILE_NAME.encode(), _MFD_CLOEXEC)


def describe_file(descriptor: int) -> MirrorFile:
    """Return the argument of `open_file`."""
    status = os.fstat(descriptor)
    return MirrorFile(pid=os.getpid(), descriptor=descriptor, device=status.st_dev, inode=status.st_ino)


def own_descriptor(path: str) -> int | None:
    """Return this process's descriptor for a path from `open_file`, or None if that is not a mirror's memory."""
    folder, _, number = path.rpartition("/")
    with contextlib.suppress(OSError, ValueError):
        if folder == f"/proc/{os.getpid()}/fd" and os.readlink(path).startswith(f"/memfd:{_FILE_NAME} "):
            return int(number)
    return None


def open_file(file: MirrorFile, request_file: RequestFile | None = None) -> int:
    """Open the file of another process of the same user, and return its descriptor. Raises OSError.

    /proc may deny that, for example to a worker in a user namespace. It then asks the agent through `request_file`.
    """
    path = f"/proc/{file.pid}/fd/{file.descriptor}"
    try:
        descriptor = _call("open", path.encode(), os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        if request_file is None:
            raise
        descriptor = request_file(path)
    status = os.fstat(descriptor)
    if (status.st_dev, status.st_ino) != (file.device, file.inode):
        os.close(descriptor)
        raise OSError(f"process {file.pid} has closed the mirror's memory")
    return descriptor


def free_file(file: MirrorFile) -> None:
    """Free a file's pages even if a writer still maps them, and close it."""
    if os.getpid() != file.pid:  # a forked child must not free its parent's mirror
        return
    descriptor = file.descriptor
    # Truncating the file would end the writer with SIGBUS.
    mode = _FALLOC_FL_PUNCH_HOLE | _FALLOC_FL_KEEP_SIZE
    _libc.fallocate(descriptor, mode, ctypes.c_long(0), ctypes.c_long(os.fstat(descriptor).st_size))
    os.close(descriptor)


def map_window(descriptor: int | None, index: int) -> memoryview:
    """Map a window of the file, or private memory without one, until its last view is gone. Raises OSError."""
    length = ctypes.c_size_t(WINDOW_BYTES)
    if descriptor is None:
        source = (mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, ctypes.c_long(0))
    else:
        source = (mmap.MAP_SHARED, descriptor, ctypes.c_long(index * WINDOW_BYTES))
    address = _call("mmap", None, length, mmap.PROT_READ | mmap.PROT_WRITE, *source)
    for advice in (mmap.MADV_DONTFORK, mmap.MADV_DONTDUMP, MADV_HUGEPAGE):
        _libc.madvise(ctypes.c_void_p(address), length, advice)
    return _owning_view(address, WINDOW_BYTES)


def map_entry(
    file: MirrorFile, extents: Sequence[MirrorExtent], size_bytes: int, request_file: RequestFile | None
) -> memoryview:
    """Map an entry's extents end to end, until the last view is gone. All but the last must be whole pages.

    The pages are read-only. The view does not say so, because PyTorch and ctypes want writable buffers.

    Raises:
        OSError: If the file cannot be opened or mapped, or the extents are not `size_bytes` of it.
    """
    descriptor = open_file(file, request_file)
    try:
        file_bytes = os.fstat(descriptor).st_size
        if sum(extent.size_bytes for extent in extents) != size_bytes or not all(
            0 < extent.size_bytes <= file_bytes - extent.offset for extent in extents
        ):
            raise OSError("the extents do not match the entry or exceed the file")
        length = ctypes.c_size_t(size_bytes)
        # Reserve the addresses, so that the fixed mappings replace nothing else.
        flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
        address = _call("mmap", None, length, _PROT_NONE, flags, -1, ctypes.c_long(0))
        view = _owning_view(address, size_bytes)
        start = address
        for extent in extents:
            place = (ctypes.c_void_p(start), ctypes.c_size_t(extent.size_bytes))
            source = (mmap.MAP_SHARED | _MAP_FIXED, descriptor, ctypes.c_long(extent.offset))
            _call("mmap", *place, mmap.PROT_READ, *source)
            start += extent.size_bytes
    finally:
        os.close(descriptor)
    # Unless the access is sequential, unmapping marks each page as recently used, which doubles its cost.
    for advice in (mmap.MADV_DONTFORK, mmap.MADV_DONTDUMP, mmap.MADV_SEQUENTIAL):
        _libc.madvise(ctypes.c_void_p(address), length, advice)
    return view


def _owning_view(address: int, size_bytes: int) -> memoryview:
    memory = _Memory.from_address(address)
    weakref.finalize(memory, _unmap, address, size_bytes, os.getpid()).atexit = False
    return memoryview(memory).cast("B")[:size_bytes]


def _unmap(address: int, size_bytes: int, owner_pid: int) -> None:
    # A forked child does not inherit the mapping, and may have something else at its address.
    if os.getpid() == owner_pid:
        _libc.munmap(ctypes.c_void_p(address), ctypes.c_size_t(size_bytes))


def _call(name: str, *arguments: object) -> int:
    result: int = getattr(_libc, name)(*arguments)
    if result == -1:
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")
    return result
