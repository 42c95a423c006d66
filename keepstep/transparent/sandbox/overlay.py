"""A copy-on-write view of all file systems, built from overlay mounts in a private mount namespace.

The view is a second tree, which the process enters with chroot. The namespace's original mounts are not
touched and still follow the host's, so leaving takes one more chroot, which applies to all threads.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import sys
from collections.abc import Iterable

from keepstep.transparent.sandbox import kernel, paths
from keepstep.transparent.sandbox.originals import posix
from keepstep.transparent.sandbox.places import Places

# An overlay would cut the connection to devices and to the sockets of system services.
_BOUND = ("/proc", "/sys", "/dev", "/run")
# Removing a mount point takes the view apart, also for children that use it for the rest of the job. Linux provides
# this empty directory for mounts, and no cleanup can remove it. Only this process's namespace sees the mount.
_PERMANENT_STAGE = "/proc/fs/nfsd"
_MAX_SPLIT_ENTRIES = 1000
_BIND = kernel.MS_BIND | kernel.MS_REC


def unsupported_reason(places: Places) -> str | None:
    """Return why this process cannot use overlays, or None.

    A child makes the attempt, because a user namespace cannot be left if a later step is denied.
    """
    effective, _ = kernel.capabilities()
    if effective and not effective & kernel.CAP_SYS_ADMIN:
        return "mounting is not permitted, and a user namespace would cost the process its privileges"
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            Overlay(places)
            os.write(writer, b"\0")
        except Exception as error:
            os.write(writer, str(error).encode(errors="replace")[:1000])
        finally:
            os._exit(0)
    os.close(writer)
    answer = os.read(reader, 1000)
    os.close(reader)
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)
    if answer != b"\0":
        return answer.decode(errors="replace") or "the attempt to mount was killed"
    # Other threads would stay outside. Checked last, because BLAS libraries stop theirs at a fork.
    return "the process already has threads" if len(os.listdir("/proc/self/task")) > 1 else None


class Overlay:
    """Builds the view and enters it. Raises OSError."""

    def __init__(self, places: Places) -> None:
        directory = os.getcwd()
        self._places = places
        # Directories in which the script is likely to write.
        likely = [directory, places.system_temporary, "/var/tmp", os.path.expanduser("~")]
        likely += [word.rpartition("=")[2] for word in sys.argv[1:] if "/" in word]
        self._likely = {os.path.realpath(path) for path in likely}
        self.unprivileged = not kernel.capabilities()[0] & kernel.CAP_SYS_ADMIN
        _unshare(user=self.unprivileged)
        try:
            self._enter(directory)
        finally:
            if self.unprivileged:  # the namespace's capabilities would override the user's file permissions
                kernel.set_capabilities(0, kernel.capabilities()[1])

    def _enter(self, directory: str) -> None:
        kernel.mount("none", "/", flags=kernel.MS_REC | kernel.MS_SLAVE)
        self._mounts = _mount_types()
        stage = self._stage = _mount_stage(self._places.stage)
        kernel.mount("none", stage, flags=kernel.MS_UNBINDABLE)
        self._descriptors = [os.open(path, os.O_PATH) for path in ("/", stage, self._places.data)]
        # These prefixes are valid on both sides of the chroot, and need no escaping in mount options.
        self._real, stage, disk = (f"/proc/self/fd/{descriptor}" for descriptor in self._descriptors)
        self._root, memory = f"{stage}/root", f"{stage}/memory"
        self._stores = (disk, memory)
        os.mkdir(memory)  # a mount of its own, because an unbindable one cannot hold an upper layer
        kernel.mount("tmpfs", memory, "tmpfs", options="size=25%,mode=700")
        self._uppers: dict[str, str | None] = {}  # by mount point; None where there is no overlay
        self._split: dict[str, int] = {}  # the device number of each directory that `_populate` fills
        self._layers = 0
        os.mkdir(self._root)
        self._build("/")
        if not any(self._uppers.values()):
            raise OSError("no file system accepts an overlay")
        for folder in sorted(self._places.own):
            self._bind(folder)
        for folder in self._places.caches():
            if os.path.isdir(folder):
                self.share(folder)
        os.stat(self._root + directory)
        os.chroot(self._root)
        self._root = ""
        os.chdir(directory)

    def _build(self, path: str) -> None:
        """Make `path` and everything under it appear in the view."""
        below = [point for point in self._mounts if point != path and paths.within(point, path)]
        automatic = self._mounts.get(path) == "autofs"
        if path in _BOUND:
            self._bind(path)
            return
        if automatic or not paths.is_directory(f"{self._real}{path}/") or not self._overlay(path):
            # In a user namespace, a directory with mounts under it cannot be the lower layer of an overlay.
            if below and not automatic and self._try_split(path):
                return
            self._bind(path)
            kernel.make_read_only(self._root + path)
            # Its subdirectories may still accept overlays.
            inside = (os.path.relpath(folder, path) for folder in self._likely if paths.within(folder, path))
            below += [os.path.join(path, folder.partition("/")[0]) for folder in inside if folder != "."]
        nested = {point for point in (*below, *_BOUND) if point != path and paths.within(point, path)}
        for point in sorted(nested):
            if paths.enclosing(point, nested - {point}) is None and paths.status(self._real + point):
                self._build(point)

    def _overlay(self, path: str) -> bool:
        try:
            lower = posix.open(self._real + path, os.O_PATH)
        except OSError:
            return False
        features = ["userxattr"] if self.unprivileged else ["redirect_dir=on,metacopy=on", "userxattr"]
        try:
            # Memory is the second choice, for a scratch directory that cannot hold an upper layer.
            for store, feature in ((store, feature) for store in self._stores for feature in features):
                self._layers += 1
                layer = f"{store}/layer-{os.getpid()}-{self._layers}"
                workdir = f"{layer}/workdir"
                try:
                    paths.make_directories(workdir)
                    self._make_upper(path, f"{layer}/upper")
                    # Without `volatile`, unmounting would wait for the whole scratch disk to be synced.
                    options = f"lowerdir=/proc/self/fd/{lower},upperdir={layer}/upper,workdir={workdir}"
                    kernel.mount("overlay", self._root + path, "overlay", 0, f"{options},{feature},volatile")
                except OSError:
                    continue
                with contextlib.suppress(OSError):  # lets the agent remove the directory that overlayfs made
                    posix.chmod(os.path.join(workdir, "work"), 0o700)
                    self._places.watch(os.path.join(workdir, "work"))
                self._places.watch(f"{layer}/upper")
                self._uppers[path] = f"{layer}/upper"
                return True
            return False
        finally:
            os.close(lower)

    def _make_upper(self, path: str, upper: str) -> None:
        found = posix.stat(self._real + path)
        posix.mkdir(upper)
        if not self.unprivileged:
            with contextlib.suppress(OSError):
                posix.chown(upper, found.st_uid, found.st_gid)
            posix.chmod(upper, stat.S_IMODE(found.st_mode))
            return
        # A user namespace cannot copy up the directories of other users and groups.
        for folder in self._likely:
            while paths.within(folder, path) and folder != path:
                if paths.is_directory(self._real + folder) and not _is_own(posix.stat(self._real + folder)):
                    paths.make_directories(f"{upper}/{os.path.relpath(folder, path)}")
                    break
                folder = os.path.dirname(folder)

    def _try_split(self, path: str) -> bool:
        """Rebuild a directory entry by entry."""
        try:
            if len(posix.listdir(self._real + path)) > _MAX_SPLIT_ENTRIES:
                return False
        except OSError:
            return False
        kernel.mount("tmpfs", self._root + path, "tmpfs", options="size=10%,mode=755")
        self._uppers[path], self._split[path] = None, posix.stat(self._root + path).st_dev
        self._populate(path)
        return True

    def _populate(self, folder: str) -> None:
        for name in posix.listdir(self._real + folder):
            path = os.path.join(folder, name)
            if paths.status(self._root + path) or not (found := paths.status(self._real + path)):
                continue
            if stat.S_ISLNK(found.st_mode):
                posix.symlink(posix.readlink(self._real + path), self._root + path)
                continue
            if stat.S_ISDIR(found.st_mode):
                posix.mkdir(self._root + path)
            else:
                os.close(posix.open(self._root + path, os.O_CREAT, 0o600))
            with contextlib.suppress(FileNotFoundError):  # removed meanwhile
                self._build(path)

    def _bind(self, path: str) -> None:
        kernel.mount(self._real + path, self._root + path, flags=_BIND)
        self._uppers[path] = None

    def real(self, path: str) -> str:
        """Return a name for the real `path`."""
        return self._real + path

    def share(self, folder: str) -> None:
        """Let writes to a directory, which exists, reach the real files."""
        with contextlib.suppress(OSError), kernel.privileged():  # otherwise they stay in the sandbox
            paths.make_directories(self._root + folder)
            self._bind(folder)
            # The mount would go on showing a directory that a cleanup has removed.
            if paths.within(folder, self._places.system_temporary):
                self._places.watch(self._real + folder)

    def _upper(self, path: str) -> str | None:
        point = paths.enclosing(path, tuple(self._uppers)) or "/"
        upper = self._uppers[point]
        return upper and f"{upper}/{path[len(point) :]}"

    def contains_writes(self, path: str) -> bool:
        """Whether `path` can be created, changed or removed in an overlay."""
        if self._upper(path) is None or path in self._uppers:
            return False
        if not self.unprivileged:
            return True
        try:
            posix.utime(os.path.dirname(path))  # copies the parents up, if that is possible
        except OSError:
            return False
        return (found := paths.status(path)) is None or _is_own(found)

    def has_written(self, path: str) -> bool:
        """Whether the sandbox has its own version of `path`."""
        if path in self._uppers:
            return False
        if (device := self._split.get(os.path.dirname(path))) is not None:
            return (found := paths.status(path)) is not None and found.st_dev == device
        return (upper := self._upper(path)) is not None and paths.status(upper) is not None

    def refresh(self) -> None:
        """Show what has changed in the real files since they were last looked up."""
        with kernel.privileged():
            for point in [point for point, upper in self._uppers.items() if upper]:
                with contextlib.suppress(OSError):  # a remount drops the cached directory entries
                    kernel.mount("overlay", point, flags=kernel.MS_REMOUNT)
            for folder in tuple(self._split):
                with contextlib.suppress(OSError):
                    self._populate(folder)

    def leave_in_child(self, directory: str) -> None:
        """Between fork and exec: continue in `directory`, in a copy of the namespace without the view."""
        with kernel.privileged():
            posix.fchdir(self._descriptors[0])
            posix.chroot(".")
            kernel.call("unshare", kernel.CLONE_NEWNS)
            kernel.call("umount2", self._stage, kernel.MNT_DETACH)
        posix.chdir(directory)

    def leave(self, *, in_use: bool) -> None:
        """Return to the real root directory.

        Args:
            in_use: Keeps the view for child processes, and makes its absolute paths lead to the real files.
        """
        with kernel.privileged():
            for name in posix.listdir("/") if in_use else ():
                if f"/{name}" not in _BOUND and paths.is_directory(f"/{name}"):
                    with contextlib.suppress(OSError):
                        self._bind(f"/{name}")
            posix.fchdir(self._descriptors[0])
            posix.chroot(".")
            with contextlib.suppress(OSError):
                if in_use:
                    kernel.mount("tmpfs", self._stage, "tmpfs", options="size=4k")  # covers it
                else:
                    kernel.call("umount2", self._stage, kernel.MNT_DETACH)
        if self.unprivileged:
            kernel.set_capabilities(0, 0)
        for descriptor in self._descriptors:
            os.close(descriptor)


def _mount_stage(fallback: str) -> str:
    """Mount the file system that holds the view, and return its mount point."""
    options = "size=4k,mode=700"
    with contextlib.suppress(OSError):
        kernel.mount("tmpfs", _PERMANENT_STAGE, "tmpfs", options=options)
        return _PERMANENT_STAGE
    kernel.mount("tmpfs", fallback, "tmpfs", options=options)
    return fallback


def _is_own(found: os.stat_result) -> bool:
    return (found.st_uid, found.st_gid) == (os.geteuid(), os.getegid())


def _unshare(*, user: bool) -> None:
    uid, gid = os.geteuid(), os.getegid()
    kernel.call("unshare", kernel.CLONE_NEWNS | (kernel.CLONE_NEWUSER if user else 0))
    settings: Iterable[tuple[str, str]] = (
        (("setgroups", "deny"), ("uid_map", f"{uid} {uid} 1"), ("gid_map", f"{gid} {gid} 1")) if user else ()
    )
    for name, text in settings:
        with open(f"/proc/self/{name}", "w", encoding="ascii") as file:
            file.write(text)


def _mount_types() -> dict[str, str]:
    """Return the file system type of each mount point."""
    types = {}
    with open("/proc/self/mountinfo", "rb") as file:
        for line in file:
            fields = line.split()
            point = re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), fields[4])
            types[os.fsdecode(point)] = fields[fields.index(b"-") + 1].decode()
    return types
