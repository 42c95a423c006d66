"""One launch of a job, on two emulated nodes.

Each has its own uptime, /tmp, /dev/shm and client of the shared storage, which needs root.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import psutil

from tests.chaos.campaign.run import LIMIT_S
from tests.chaos.campaign.world.plan import RANKS, STORAGES
from tests.support.job import KEEPSTEP, Job, free_port
from tests.support.needs import skip_or_fail
from tests.support.shared_storage.server import FileServer
from tests.support.users import UID, as_user

# For successive nodes. Ranks meet both more and less uptime, in recoveries and in resumes.
UPTIMES_DAYS = ((30, 60), (90, 10), (0, 45))
PRIVATE_FOLDERS = ("/tmp", "/dev/shm")


def require_namespaces() -> None:
    probe = ["unshare", "--mount", "--time", "true"]
    if os.geteuid() != 0 or subprocess.run(probe, capture_output=True, timeout=LIMIT_S).returncode:
        skip_or_fail("mount", "needs root, with mount and time namespaces")


class Allocation(Job):
    """A launcher with the ranks, and a spare node. Both run as an ordinary user."""

    def __init__(self, folder: Path, number: int, server: FileServer, storage: str) -> None:
        super().__init__(server.root / f"run-{number}", folder / f"console-{number}.txt", LIMIT_S)
        self._folder = folder
        self._shared = server.root
        self._clients = [server.mount(f"{node}-{number}", **STORAGES[storage]) for node in ("head", "spare")]
        self._uptimes_days = UPTIMES_DAYS[number % len(UPTIMES_DAYS)]
        self._mounts: list[dict[str, Path]] = []  # of each node: the real place of each private folder

    def start(self, project: Path, environment: Mapping[str, str]) -> None:
        address = f"127.0.0.1:{free_port()}"
        environment = {**environment, "KEEPSTEP_JOB_TOKEN": secrets.token_urlsafe(32)}
        # fmt: off
        head = [
            "run", "--nproc-per-node", str(RANKS), "--slots", str(RANKS), "--spares", "1", "--bind", address,
            "--log-dir", str(self.run_dir), "--checkpoint-dir", "checkpoints", "train.py",
        ]
        spare = ["agent", "--join", address, "--spare-node", "--node", "spare", "--log-dir", f"{self.run_dir}-spare"]
        # fmt: on
        for arguments, days, client in zip((head, spare), self._uptimes_days, self._clients, strict=True):
            mounts = {name: Path(tempfile.mkdtemp(prefix="campaign-", dir=name)) for name in PRIVATE_FOLDERS}
            self._mounts.append(mounts)
            for path in mounts.values():
                path.chmod(0o1777)
            common = {str(self._folder): self._folder, str(self._shared): client.path}
            command = as_user([*KEEPSTEP, *arguments], mounts | common)
            uptime = [f"--{clock}={days * 86400}" for clock in ("monotonic", "boottime")]
            self.launch(["unshare", "--time", *uptime, *command], environment, cwd=project)

    def refresh(self, folder: Path) -> None:
        """Make both nodes drop the names that they have cached in a shared folder."""
        for client in self._clients:
            os.listdir(client.path / folder.relative_to(self._shared))

    @contextlib.contextmanager
    def hanging_storage(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for client in self._clients:
                client.hang()
                stack.callback(client.resume)
            yield

    def clean(self, name: str) -> None:
        """Remove the user's files from a private folder of both nodes, as a logout or an epilog does."""
        owned = [path for mounts in self._mounts for path in mounts[name].iterdir() if _is_users(path)]
        for path in owned:
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)  # the job is still writing
            else:
                path.unlink(missing_ok=True)

    def close(self) -> None:
        """Kill what still runs, and discard the nodes' files."""
        processes = []
        for launcher in self.launchers:
            if launcher.poll() is None:
                parent = psutil.Process(launcher.pid)
                processes += [parent, *parent.children(recursive=True)]
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        self.exit_codes()
        for client in self._clients:
            client.close()
        while self._mounts:
            for path in self._mounts.pop().values():
                shutil.rmtree(path, ignore_errors=True)


def _is_users(path: Path) -> bool:
    try:
        return path.lstat().st_uid == UID
    except FileNotFoundError:
        return False
