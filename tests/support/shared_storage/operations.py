"""A client's file operations, carried out on the server's directory. Each method returns the body of its reply."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import itertools
import os
import stat
import struct
import time
from dataclasses import dataclass, field

from tests.support.shared_storage.behavior import Behavior
from tests.support.shared_storage.protocol import MAX_WRITE_BYTES, Device, Request

_ROOT_NODE = 1
_FEATURES = 1 << 5 | 1 << 12 | 1 << 18  # large writes, page invalidation by mtime, parallel lookups
_LOCK_FEATURES = 1 << 1 | 1 << 10  # POSIX locks and flock
_OPEN_FLAGS = os.O_ACCMODE | os.O_APPEND
_END_OF_FILE = (1 << 63) - 1
_FLOCK = struct.Struct("hhqqi4x")
_SET_MODE = 1 << 0
_SET_UID = 1 << 1
_SET_GID = 1 << 2
_SET_SIZE = 1 << 3
_SET_MTIME = 1 << 5


@dataclass
class Node:
    """A file or directory that the kernel knows. Its descriptor keeps the inode number from being reused."""

    descriptor: int
    lookups: int = 0
    opens: int = 0
    #: The parent node and the name under which the kernel has cached this node.
    entry: tuple[int, str] | None = None
    #: For a directory: until when each name is cached as absent, and the mtime for which that holds.
    absent_until: dict[str, float] = field(default_factory=dict)
    mtime_ns: int = 0
    #: While there are cached writes, the size that is safe on the server.
    stored_bytes: int | None = None
    private_path: str | None = None
    silly_path: str | None = None
    #: A descriptor for each lock owner, which holds that owner's locks on the server.
    locks: dict[int, int] = field(default_factory=dict)

    @property
    def path(self) -> str:
        return f"/proc/self/fd/{self.descriptor}"


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


class Operations:
    """Node IDs are the server's inode numbers, and file handles are this process's descriptors."""

    def __init__(self, device: Device, root: str, behavior: Behavior) -> None:
        self._device = device
        self._behavior = behavior
        self._nodes = {_ROOT_NODE: Node(os.open(root, os.O_PATH), lookups=1)}
        self._private: dict[str, Node] = {}
        self._listings: dict[int, list[bytes]] = {}
        self._listing_handles = itertools.count()
        self._inode_offset = 0 if behavior.stable_inodes else os.getpid() << 32

    def init(self, request: Request) -> bytes:
        features = _FEATURES if self._behavior.locks == "local" else _FEATURES | _LOCK_FEATURES
        return struct.pack("4I2H2I36x", 7, 31, MAX_WRITE_BYTES, features, 12, 9, MAX_WRITE_BYTES, 1)

    def statfs(self, request: Request) -> bytes:
        disk = os.statvfs(self._nodes[_ROOT_NODE].path)
        counts = (disk.f_blocks, disk.f_bfree, disk.f_bavail, disk.f_files, disk.f_ffree)
        return struct.pack("5Q3I28x", *counts, disk.f_bsize, disk.f_namemax, disk.f_frsize)

    def lose_power(self) -> None:
        for node in self._nodes.values():
            if node.stored_bytes is not None and node.stored_bytes < os.stat(node.path).st_size:
                os.truncate(node.path, node.stored_bytes)
            while node.locks:
                os.close(node.locks.popitem()[1])

    # ---- names and attributes ----

    def lookup(self, request: Request) -> bytes:
        (name,) = request.names()
        absent_until = self._nodes[request.node].absent_until
        if time.monotonic() < absent_until.get(name, 0):
            raise _error(errno.ENOENT)
        try:
            return self._entry(request.node, name)
        except FileNotFoundError:
            absent_until[name] = time.monotonic() + self._behavior.cache_s
            raise

    def forget(self, request: Request) -> None:
        self._forget(request.node, *request.fields("Q"))

    def batch_forget(self, request: Request) -> None:
        for number, lookups in struct.iter_unpack("QQ", request.body[8:]):
            self._forget(number, lookups)

    def getattr(self, request: Request) -> bytes:
        return struct.pack("Q8x", self._behavior.cache_s) + self._attributes(self._existing(request.node))

    def setattr(self, request: Request) -> bytes:
        valid, size, mtime_s, mtime_ns, mode, uid, gid = request.fields("I12xQ16xQ12xI4xI4xII")
        path = self._nodes[request.node].path
        if valid & _SET_MODE:
            os.chmod(path, stat.S_IMODE(mode))
        if valid & (_SET_UID | _SET_GID):
            os.chown(path, uid if valid & _SET_UID else -1, gid if valid & _SET_GID else -1)
        if valid & _SET_SIZE:
            os.truncate(path, size)
        elif valid & _SET_MTIME:
            os.utime(path, ns=2 * (mtime_s * 10**9 + mtime_ns,))
        return self.getattr(request)

    def access(self, request: Request) -> None:
        if not os.access(self._nodes[request.node].path, *request.fields("I"), effective_ids=True):
            raise _error(errno.EACCES)

    def readlink(self, request: Request) -> bytes:
        return os.readlink(b"", dir_fd=self._nodes[request.node].descriptor)

    def symlink(self, request: Request) -> bytes:
        name, target = request.names()
        os.symlink(target, self._to_change(request.node, name))
        return self._entry(request.node, name)

    def mknod(self, request: Request) -> bytes:
        (name,) = request.names(16)
        os.mknod(self._to_change(request.node, name), *request.fields("II"))
        return self._entry(request.node, name)

    def mkdir(self, request: Request) -> bytes:
        (name,) = request.names(8)
        os.mkdir(self._to_change(request.node, name), *request.fields("I"))
        return self._entry(request.node, name)

    def link(self, request: Request) -> bytes:
        if not self._behavior.hard_links:
            raise _error(errno.ENOSYS)
        (source,) = request.fields("Q")
        (name,) = request.names(8)
        self._link(self._nodes[source], self._to_change(request.node, name))
        return self._entry(request.node, name)

    def unlink(self, request: Request) -> None:
        path = self._to_change(request.node, *request.names())
        if private := self._private.pop(path, None):
            private.private_path = None
        else:
            self._keep_if_open(path)
            os.unlink(path)

    def rmdir(self, request: Request) -> None:
        os.rmdir(self._to_change(request.node, *request.names()))

    def rename(self, request: Request) -> None:
        if not self._behavior.renames:
            raise _error(errno.ENOSYS)
        (new_parent,) = request.fields("Q")
        name, new_name = request.names(8)
        target = self._to_change(new_parent, new_name)
        with contextlib.suppress(FileNotFoundError):
            self._keep_if_open(target)
        os.rename(self._to_change(request.node, name), target)
        if node := self._nodes.get(os.lstat(target).st_ino):
            node.entry = (new_parent, new_name)

    # ---- files ----

    def create(self, request: Request) -> bytes:
        flags, mode = request.fields("II")
        (name,) = request.names(16)
        path = self._to_change(request.node, name)
        is_private = self._behavior.private_until_close and not os.path.lexists(path)
        if is_private:
            handle = os.open(os.path.dirname(path), os.O_TMPFILE | os.O_RDWR | flags & os.O_APPEND, mode)
        else:
            handle = os.open(path, flags & (_OPEN_FLAGS | os.O_EXCL | os.O_TRUNC) | os.O_CREAT, mode)
        node = self._node(os.open(f"/proc/self/fd/{handle}", os.O_PATH))
        node.opens += 1
        if is_private:
            node.private_path = path
            self._private[path] = node
        return self._entry(request.node, name, node) + struct.pack("Q8x", handle)

    def open(self, request: Request) -> bytes:
        (flags,) = request.fields("I")
        node = self._revalidate(request.node)
        handle = os.open(node.path, flags & _OPEN_FLAGS)
        node.opens += 1
        return struct.pack("Q8x", handle)

    def read(self, request: Request) -> bytes:
        handle, offset, size, flags = request.fields("QQI12xI")
        self._existing(request.node)
        if flags & os.O_NOATIME and not self._behavior.overlays:  # overlayfs adds this flag
            raise _error(errno.ESTALE)
        return os.pread(handle, size, offset)

    def write(self, request: Request) -> bytes:
        handle, offset = request.fields("QQ")
        node = self._existing(request.node)
        if self._behavior.write_back and node.stored_bytes is None:
            node.stored_bytes = os.fstat(handle).st_size
        return struct.pack("I4x", os.pwrite(handle, request.body[40:], offset))

    def fsync(self, request: Request) -> None:
        node = self._nodes[request.node]
        node.stored_bytes = None
        if path := node.private_path:
            node.private_path = None
            del self._private[path]
            try:
                self._link(node, path)
            except FileExistsError:
                raise _error(errno.ESTALE) from None

    def flush(self, request: Request) -> None:
        self._drop_locks(request)
        if self._behavior.flushes_at_close:
            self.fsync(request)

    def release(self, request: Request) -> None:
        os.close(*request.fields("Q"))
        self._drop_locks(request)
        node = self._nodes[request.node]
        node.opens -= 1
        if not node.opens and (path := node.silly_path):
            node.silly_path = None
            os.unlink(path)
        self._forget(request.node, 0)

    # ---- directories ----

    def opendir(self, request: Request) -> bytes:
        node = self._revalidate(request.node)
        node.absent_until.clear()
        rows = []
        for position, entry in enumerate(list(os.scandir(node.path)), 1):
            name = os.fsencode(entry.name)
            kind = stat.S_IFLNK if entry.is_symlink() else stat.S_IFDIR if entry.is_dir() else stat.S_IFREG
            header = struct.pack("QQII", entry.inode() + self._inode_offset, position, len(name), kind >> 12)
            rows.append(header + name + bytes(-len(name) % 8))
        handle = next(self._listing_handles)
        self._listings[handle] = rows
        return struct.pack("Q8x", handle)

    def outdated_names(self, parent: int) -> list[str]:
        """Return the cached names in a directory that another client has changed, and forget them."""
        names = []
        for number, node in self._nodes.items():
            if node.entry and node.entry[0] == parent and self._is_outdated(number):
                names.append(node.entry[1])
                node.entry = None
        return names

    def readdir(self, request: Request) -> bytes:
        handle, offset, size = request.fields("QQI")
        reply = b""
        for row in itertools.islice(self._listings[handle], offset, None):
            if len(reply) + len(row) > size:
                break
            reply += row
        return reply

    def fsyncdir(self, request: Request) -> None:
        """Names reach the server at once. The request exists so that a test can count or fail it."""

    def releasedir(self, request: Request) -> None:
        self._listings.pop(*request.fields("Q"))

    # ---- locks ----

    def getlk(self, request: Request) -> bytes:
        kind, _, start, length, _ = _FLOCK.unpack(self._lock(request, fcntl.F_OFD_GETLK))
        return struct.pack("QQII", start, start + length - 1 if length else _END_OF_FILE, kind, 0)

    def setlk(self, request: Request) -> None:
        self._lock(request, fcntl.F_OFD_SETLK)

    setlkw = setlk  # the daemon repeats it until it succeeds

    def _lock(self, request: Request, command: int) -> bytes:
        """As on NFS, `flock` locks the whole range, and an exclusive lock needs a file that is open for writing."""
        if not self._behavior.locks:
            raise _error(errno.ENOSYS)
        handle, owner, start, end, kind = request.fields("QQQQI")
        is_read_only = fcntl.fcntl(handle, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
        if command == fcntl.F_OFD_SETLK and kind == fcntl.F_WRLCK and is_read_only:
            raise _error(errno.EBADF)
        node = self._nodes[request.node]
        if owner not in node.locks:
            may_write = os.access(node.path, os.W_OK, effective_ids=True)
            node.locks[owner] = os.open(node.path, os.O_RDWR if may_write else os.O_RDONLY)
        self._device.invalidate_attributes(request.node)
        length = 0 if end == _END_OF_FILE else end - start + 1
        return fcntl.fcntl(node.locks[owner], command, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0))

    def _drop_locks(self, request: Request) -> None:
        (owner,) = request.fields("16xQ")
        if (descriptor := self._nodes[request.node].locks.pop(owner, None)) is not None:
            os.close(descriptor)

    # ---- the table of nodes ----

    def _node(self, descriptor: int) -> Node:
        node = self._nodes.setdefault(os.fstat(descriptor).st_ino, Node(descriptor))
        if node.descriptor != descriptor:
            os.close(descriptor)
        return node

    def _forget(self, number: int, lookups: int) -> None:
        node = self._nodes[number]
        node.lookups -= lookups
        if not node.lookups and not node.opens and node.stored_bytes is None:
            os.close(self._nodes.pop(number).descriptor)

    def _existing(self, number: int) -> Node:
        node = self._nodes[number]
        if self._behavior.stale_handles and not os.fstat(node.descriptor).st_nlink:
            raise _error(errno.ESTALE)
        return node

    def _child(self, parent: int, name: str) -> str:
        directory = self._nodes[parent]
        if not os.fstat(directory.descriptor).st_nlink:
            raise _error(errno.ESTALE)  # the kernel then looks the whole path up again
        return f"{directory.path}/{name}"

    def _to_change(self, parent: int, name: str) -> str:
        """Return a path on the server. The reply to a change tells a client that the directory has changed."""
        self._nodes[parent].absent_until.clear()
        return self._child(parent, name)

    def _is_outdated(self, number: int) -> bool:
        node = self._nodes[number]
        if not self._behavior.cache_s or node.entry is None or node.private_path:
            return False
        try:
            return os.lstat(self._child(*node.entry)).st_ino != number
        except (OSError, KeyError):
            return True

    def _revalidate(self, number: int) -> Node:
        """Provide close-to-open consistency."""
        node = self._existing(number)
        if self._is_outdated(number):
            node.entry = None
            raise _error(errno.ESTALE)
        self._device.invalidate_attributes(number)
        return node

    def _entry(self, parent: int, name: str, node: Node | None = None) -> bytes:
        path = self._child(parent, name)
        node = node or self._private.get(path) or self._node(os.open(path, os.O_PATH | os.O_NOFOLLOW))
        node.lookups += 1
        node.entry = (parent, name)
        cache_s = self._behavior.cache_s
        return struct.pack("4Q8x", os.fstat(node.descriptor).st_ino, 0, cache_s, cache_s) + self._attributes(
            node
        )

    def _attributes(self, node: Node) -> bytes:
        status = os.fstat(node.descriptor)
        if status.st_mtime_ns != node.mtime_ns:
            node.mtime_ns = status.st_mtime_ns
            node.absent_until.clear()
        mode = status.st_mode
        if self._behavior.fixed_mode is not None and stat.S_ISREG(mode):
            mode = stat.S_IFREG | self._behavior.fixed_mode
        times_ns = (status.st_atime_ns, status.st_mtime_ns, status.st_ctime_ns)
        return struct.pack(
            "6Q10I",
            *(status.st_ino + self._inode_offset, status.st_size, status.st_blocks),
            *(time_ns // 10**9 for time_ns in times_ns),
            *(0 if self._behavior.whole_seconds else time_ns % 10**9 for time_ns in times_ns),
            *(mode, 1 if node.private_path else status.st_nlink, status.st_uid, status.st_gid, 0, 4096, 0),
        )

    def _link(self, node: Node, path: str) -> None:
        # Python follows the link in /proc only if it is given a directory descriptor.
        os.link(node.path, path, src_dir_fd=self._nodes[_ROOT_NODE].descriptor)

    def _keep_if_open(self, path: str) -> None:
        if not self._behavior.silly_rename:
            return
        number = os.lstat(path).st_ino
        if (node := self._nodes.get(number)) and node.opens:
            if node.silly_path:
                raise _error(errno.EBUSY)
            node.silly_path = f"{os.path.dirname(path)}/.nfs{number:016x}"
            self._link(node, node.silly_path)
