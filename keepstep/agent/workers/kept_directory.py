"""A private directory that is restored after a cleanup of /tmp or /dev/shm.

An open file outlasts its removal, but Linux cannot give it a name again. So it comes back as a copy, or, if a
process still writes to it, as a symbolic link to the descriptor in /proc.
"""

from __future__ import annotations

import contextlib
import errno
import glob
import os
import shutil
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path

from keepstep.agent.workers.cleanup import is_owned_by_user
from keepstep.system.paths import exists, is_dir


class KeptDirectory:
    """Holds the files of a directory open, from the first call of `restore` that finds them.

    Args:
        folders: The directories to keep, each after its parent.
        root: The directory that the names are relative to.
        copied: Patterns of the files that are only ever opened briefly, and never removed on purpose.
        transient: Patterns of files that are also removed on purpose. They come back only along with others.
        linked: Returns the current names of the files that another process keeps open.
    """

    def __init__(
        self,
        root: Path,
        *,
        folders: Sequence[Path],
        copied: Sequence[str],
        transient: Sequence[str] = (),
        linked: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self.root = root
        self._folders = folders
        self._copied = copied
        self._transient = transient
        self._linked = linked
        self._copies: dict[str, int] = {}  # descriptors by name
        self._transient_copies: dict[str, int] = {}
        self._links: dict[str, int] = {}

    def restore(self) -> bool:
        """Hold the new files, and put back what is missing. Return whether anything was put back.

        Raises:
            OSError: If a directory cannot be made or has another owner. A file without room waits for a later call.
        """
        restored = False
        for folder in self._folders:
            with contextlib.suppress(FileExistsError):
                folder.mkdir(mode=0o700)
                restored = True
            if not (is_owned_by_user(folder) and is_dir(folder)):
                folder.lstat()  # raises FileNotFoundError if a cleanup has removed it again
                raise PermissionError(errno.EACCES, "Not a directory of this user", str(folder))
        linked = self._linked()
        for name in self._links.keys() - linked:
            os.close(self._links.pop(name))
        for name in linked:
            restored |= self._keep(name, self._links, _link)
        # Listed first: a cleanup that begins after the next loop must not pass for a removal on purpose.
        transient = self._find(self._transient)
        for name in self._find(self._copied) | self._copies.keys():
            restored |= self._keep(name, self._copies, _copy)
        for name in transient | self._transient_copies.keys():
            if restored or name in transient:
                self._keep(name, self._transient_copies, _copy)
            else:
                os.close(self._transient_copies.pop(name))
        return restored

    def _find(self, patterns: Sequence[str]) -> set[str]:
        return {name for pattern in patterns for name in glob.glob(pattern, root_dir=self.root)}

    def _keep(self, name: str, held: dict[str, int], put_back: Callable[[str, Path], None]) -> bool:
        path = self.root / name
        with contextlib.suppress(OSError):
            is_missing = name in held and not exists(path)
            if is_missing:
                put_back(f"/proc/{os.getpid()}/fd/{held[name]}", path)
            descriptor = os.open(path, os.O_RDONLY)
            if held.setdefault(name, descriptor) != descriptor:
                # The file may have been replaced. A link needs the descriptor's number to stay the same.
                os.dup2(descriptor, held[name], inheritable=False)
                os.close(descriptor)
            return is_missing
        return False

    def close(self) -> None:
        """Let go of all files."""
        for held in (self._copies, self._transient_copies, self._links):
            while held:
                os.close(held.popitem()[1])


def link_removed_files(root: Path, pids: Iterable[int]) -> None:
    """Replace the links of a process that has exited by links to the removed files that `pids` have open."""
    for path in root.iterdir():
        if path.is_symlink():
            path.unlink()
    real_root = root.resolve()
    for pid in pids:
        for source in glob.glob(f"/proc/{pid}/fd/*"):
            with contextlib.suppress(OSError):
                path = Path(os.readlink(source).removesuffix(" (deleted)"))
                if path.parent == real_root and not exists(path):
                    _link(source, path)


def _link(source: str, path: Path) -> None:
    path.unlink(missing_ok=True)  # a link to a process that has exited
    path.symlink_to(source)


def _copy(source: str, path: Path) -> None:
    draft = path.with_name(".restoring")
    try:
        shutil.copy(source, draft)
        try:
            os.link(draft, path)  # unlike a rename, this does not replace a newer version
        except OSError:  # TMPDIR may have no hard links
            if os.path.lexists(path):
                raise
            draft.rename(path)
    finally:
        draft.unlink(missing_ok=True)
