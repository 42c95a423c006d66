"""A test's handles on the file server and its clients. The `file_server` fixture provides them."""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.support import users
from tests.support.needs import skip_or_fail
from tests.support.shared_storage.behavior import Behavior

_CHECKOUT = Path(__file__).parents[3]
_MNT_DETACH = 2
_libc = ctypes.CDLL(None, use_errno=True)


class StorageClient:
    """One mount. Another process serves it, because a test may use the mount while it holds the GIL."""

    def __init__(self, root: Path, path: Path, behavior: Behavior) -> None:
        self.path = path
        path.mkdir(exist_ok=True)
        with users.running_as(users.ROOT_UID), open("/dev/fuse", "r+b", buffering=0) as device:
            options = f"fd={device.fileno()},rootmode=40000,user_id=0,group_id=0,allow_other"
            if _libc.mount(b"server", bytes(path), b"fuse", ctypes.c_ulong(0), options.encode()):
                skip_or_fail("mount", f"cannot mount FUSE: {os.strerror(ctypes.get_errno())}")
            arguments = [str(device.fileno()), root, json.dumps(dataclasses.asdict(behavior))]
            self._process = subprocess.Popen(
                [sys.executable, "-ES", "-m", "tests.support.shared_storage.daemon", *arguments],
                cwd=_CHECKOUT,
                pass_fds=[device.fileno()],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,  # a cleanup after Ctrl-C still needs the mount
            )
        os.statvfs(path)  # returns once the daemon serves
        self.requests()

    def hang(self) -> None:
        """Let every call wait that the cache cannot answer, as on a hard NFS mount."""
        self._ask("hang")

    def fail(self, operations: Iterable[str], error: int) -> None:
        """Answer these operations, such as "create", "write" or "flush", with an errno. See `protocol.OPERATIONS`."""
        self._ask("fail", list(operations), error)

    def resume(self) -> None:
        """End `hang` and `fail`."""
        self._ask("resume")

    def lose_power(self) -> None:
        """Drop the cached writes and the locks. Every later call fails.

        Call `hang` before killing the client's processes, or their exit would flush their files.
        """
        self._ask("lose_power")

    def requests(self) -> Counter[str]:
        """Return the number of requests for each operation since the last call."""
        return Counter(self._ask("requests"))

    def command_prefix(self, path: Path) -> list[str]:
        """Return the words that make a command see this client at `path`. Only root can run them."""
        path.mkdir(exist_ok=True)
        script = 'mount --bind "$1" "$2" && shift 2 && cd "$PWD" && exec "$@"'
        return ["unshare", "--mount", "sh", "-c", script, "-", str(self.path), str(path)]

    def close(self) -> None:
        """End the daemon, which fails all waiting calls, and unmount."""
        if self._process.returncode is None:
            self._process.communicate(timeout=60)
            with users.running_as(users.ROOT_UID):
                _libc.umount2(bytes(self.path), _MNT_DETACH)
            assert self._process.returncode == 0, "the FUSE daemon has failed"

    def _ask(self, *command):
        print(json.dumps(command), file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())


class FileServer:
    """`root` holds the server's files. A change there is one by another machine."""

    def __init__(self, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self._folder = folder
        self._cleanup = cleanup
        self.root = folder / "server"
        self.root.mkdir(parents=True, exist_ok=True)

    def mount(self, name: str, **switches) -> StorageClient:
        """Add a client with the given fields of `Behavior`."""
        client = StorageClient(self.root, self._folder / name, Behavior(**switches))
        self._cleanup.callback(client.close)
        return client


@contextlib.contextmanager
def serving(folder: Path) -> Iterator[FileServer]:
    """Run a file server. Only this thread, and the threads and processes that it starts, see the clients."""
    if not users.can_switch() or not os.path.exists("/dev/fuse"):
        skip_or_fail("mount", "needs root and /dev/fuse")
    with contextlib.ExitStack() as cleanup:
        try:
            cleanup.enter_context(users.private_mounts())
        except PermissionError as error:
            skip_or_fail("mount", f"cannot create a mount namespace: {error}")
        yield FileServer(folder, cleanup)
