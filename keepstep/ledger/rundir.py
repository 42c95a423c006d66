"""The run directory: a job's files, and the address through which other commands find the running job.

Layout: ledger.sqlite, job.json (for resuming), controller.json, token and token.read (removed when the job
ends), logs/, reports/, evidence/.
"""

from __future__ import annotations

import errno
import json
import os
import pwd
import secrets
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.errors import UsageError
from keepstep.inputs.storage_errnos import STORAGE_ERRNOS
from keepstep.system import private_files
from keepstep.system.paths import exists, is_dir, matching
from keepstep.wire.identity import pid_scope
from keepstep.wire.transport.tls import TlsFiles

DEFAULT_PARENT = Path("keepstep-runs")
_PARTS = ("logs", "reports", "evidence")


@dataclass(frozen=True, slots=True)
class Address:
    """How to connect to the controller of a running job.

    `tls` is None for plain connections. `named` means that the certificate must match the URL's host. `host`
    is the controller's host name if it runs on another machine, and empty if it is local or unknown.
    """

    url: str
    token: str
    pid: int
    job: str
    tls: TlsFiles | None = None
    host: str = ""
    named: bool = True


class AccessDeniedError(UsageError):
    """The current user cannot access a file or directory. The message names its owner."""

    def __init__(self, path: Path) -> None:
        # Report the outermost inaccessible directory, or else the closest path that exists.
        path = next((folder for folder in reversed(path.parents) if not os.access(folder, os.X_OK)), path)
        while not exists(path):
            path = path.parent
        owner = owner_of(path)
        super().__init__(f"permission denied: {path} belongs to {owner}; run this command as {owner}")


class RunDirectory:
    """The paths inside one run directory."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __str__(self) -> str:
        return str(self.path)

    @property
    def ledger(self) -> Path:
        return self.path / "ledger.sqlite"

    @property
    def address_file(self) -> Path:
        return self.path / "controller.json"

    @property
    def token_file(self) -> Path:
        return self.path / "token"

    @property
    def job_file(self) -> Path:
        return self.path / "job.json"

    @property
    def read_token_file(self) -> Path:
        return self.path / "token.read"

    def diagnostics_path(self, incident: int, node: str) -> Path:
        """Return the path of the diagnostics archive collected from a node for an incident."""
        return self.path / "evidence" / f"incident-{incident}" / f"{node}.tar.gz"

    def log_tail_path(self, node: str) -> Path:
        """Return the path of the log tails collected from a node."""
        return self.path / "logs" / f"{node}.last.json"

    @property
    def is_agent_only(self) -> bool:
        """Whether only an agent has written here: there are logs but no ledger."""
        return is_dir(self.path / "logs") and not exists(self.ledger)

    def latest(self) -> RunDirectory:
        """Return the directory with the latest ledger.

        After a failover, the new controller writes to its own subdirectory, because several nodes may share a
        run directory.
        """
        folders = [
            path for path in matching(self.path, "controller-*-*") if exists(RunDirectory(path).ledger)
        ]
        terms = {int(term): path for path in folders if (term := path.name.split("-")[1]).isdecimal()}
        return RunDirectory(terms[max(terms)]) if terms else self

    def root(self) -> RunDirectory:
        """Return the node's run directory, if this is a later controller's subdirectory of it."""
        nested = self.path.match("controller-[0-9]*-*") and is_dir(self.path.parent / "logs")
        return RunDirectory(self.path.parent) if nested else self

    def make(self) -> None:
        """Create the directory and its subdirectories. Raises UsageError if it is not writable."""
        try:
            self.make_root()
            for part in _PARTS:
                private_files.make_directory(self.path / part)
        except OSError as error:
            is_file = isinstance(error, FileExistsError)
            raise self.unwritable(os.strerror(errno.ENOTDIR) if is_file else error.strerror) from None
        if not os.access(self.path, os.W_OK | os.X_OK):
            raise self.unwritable("permission denied")

    def make_root(self) -> None:
        """Create the directory without its subdirectories. Raises OSError."""
        make_named_directory(self.path)

    def unwritable(self, why: str | None) -> UsageError:
        """Return the error for a directory that cannot be created or written."""
        return UsageError(f"cannot write the log directory {self.path} ({why}): choose another --log-dir")

    def publish_address(
        self,
        url: str,
        job: str,
        token: str,
        read_token: str | None = None,
        tls: TlsFiles | None = None,
        *,
        named: bool = True,
    ) -> None:
        """Write controller.json and the tokens. Raises OSError."""
        private_files.replace(self.token_file, token, is_secret=True)
        if read_token is not None:
            private_files.replace(self.read_token_file, read_token)
        address: dict[str, Any] = {
            "url": url,
            "job": job,
            "pid": os.getpid(),
            "token_file": self.token_file.name,
        }
        address |= {"host": socket.gethostname(), "machine": pid_scope(), "named": named}
        if tls is not None:
            address["tls"] = {"cert": tls.cert, "key": tls.key, "ca": tls.ca}
        private_files.replace(self.address_file, json.dumps(address, indent=2) + "\n")

    def withdraw_address(self) -> None:
        """Remove the files written by `publish_address`, if they exist."""
        for file in (self.address_file, self.token_file, self.read_token_file):
            file.unlink(missing_ok=True)

    def restart_command(self) -> str | None:
        """Return the command that restarts this run's controller, or None if the job cannot outlive its
        controller.
        """
        found = _read(self.job_file, "again")
        return None if found is None else str(found)

    def ranks_beside(self) -> bool:
        """Return whether the ranks on the controller's node exit with the controller."""
        return bool(_read(self.job_file, "ranks_beside"))

    def ran_here(self) -> bool:
        """Return whether the controller was started on a host with this name, possibly before a reboot."""
        return _read(self.address_file, "host") == socket.gethostname()

    def address(self, *, dead: bool = False) -> Address | None:
        """Return the controller's address, or None if it is not running. With `dead`, skip the liveness
        check.

        A controller on another machine cannot be checked from here and is assumed to be running. Raises
        `AccessDeniedError` if the address file is unreadable, since another user's controller may be running.
        """
        refresh_names(self.path)
        try:
            raw: Any = json.loads(self.address_file.read_text())
            try:
                token = (self.path / raw["token_file"]).read_text().strip()
            except PermissionError:  # the owner's team may only look
                token = self.read_token_file.read_text().strip()
            tls = TlsFiles(**raw["tls"]) if "tls" in raw else None
            if raw.get("machine") and pid_scope():
                elsewhere = raw["machine"] != pid_scope()
            else:  # /proc is hidden on one side
                elsewhere = raw.get("host", socket.gethostname()) != socket.gethostname()
            found = Address(
                url=str(raw["url"]), token=token, pid=int(raw["pid"]), job=str(raw["job"]), tls=tls,
                host=str(raw.get("host") or "another machine") if elsewhere else "",
                named=bool(raw.get("named", True)),
            )  # fmt: skip
        except PermissionError:
            raise AccessDeniedError(self.address_file) from None
        except (OSError, ValueError, KeyError, TypeError):
            return None
        return found if dead or elsewhere or _alive(found.pid) else None


def make_named_directory(path: Path) -> None:
    """Create a directory that an option can name. It is private if it has the default place. Raises OSError."""
    if path.parent.name == DEFAULT_PARENT.name:
        private_files.make_users_directory(path.parent)
        private_files.make_directory(path)
    else:
        private_files.make_users_directory(path)


def refresh_names(folder: Path) -> None:
    """Make the files that other machines have created in `folder` visible.

    An NFS client remembers for up to a minute that a name was absent, unless its directory is listed.
    """
    try:
        with os.scandir(folder) as entries:
            next(entries, None)  # hundreds of nodes may poll a large directory
    except FileNotFoundError:
        if folder.parent != folder:  # the directory itself may be new
            refresh_names(folder.parent)
    except OSError:
        pass


def is_storage_failure(error: BaseException | None) -> bool:
    """Return whether full or failing storage is among the causes of an error, so that a later attempt may succeed."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in STORAGE_ERRNOS:
            return True
        if getattr(error, "sqlite_errorname", "").startswith(
            ("SQLITE_IOERR", "SQLITE_FULL", "SQLITE_CANTOPEN")
        ):
            return True
        error = error.__context__
    return False


def new_token() -> str:
    """Generate the secret that authenticates all connections of one job."""
    return secrets.token_urlsafe(32)


def newest_run(parent: Path = DEFAULT_PARENT, *, include_agent_only: bool = False) -> RunDirectory:
    """Return the most recent run under `parent`. Raises UsageError if there is none.

    With `include_agent_only`, directories that only an agent has written to count as runs too.
    """
    ledgers = [*parent.glob("*/ledger.sqlite"), *parent.glob("*/controller-*-*/ledger.sqlite")]
    runs = {RunDirectory(parent / path.relative_to(parent).parts[0]).latest().path for path in ledgers}
    if include_agent_only:
        runs |= {path.parent for path in parent.glob("*/logs")}
    if not runs:
        for folder in (parent, *parent.glob("*/")):  # glob silently skips unreadable directories
            if is_dir(folder) and not os.access(folder, os.R_OK | os.X_OK):
                raise AccessDeniedError(folder)
        raise UsageError(
            f"no run found under {parent}/: specify the run directory (--run DIR), or query the "
            "controller: keepstep status --join HOST:PORT --token-file FILE"
        )
    return RunDirectory(max(runs, key=_start_or_end_s))


def _start_or_end_s(run: Path) -> float:
    """Return when a run's controller started, or when the run ended. A running job keeps changing its directory."""
    try:
        return RunDirectory(run).address_file.stat().st_mtime
    except OSError:
        return run.stat().st_mtime


def owner_of(path: Path) -> str:
    """Return the user name of the file's owner, or the uid if it has no name."""
    uid = path.stat().st_uid
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _read(file: Path, key: str) -> Any:
    """Return one value from a JSON file, or None if it cannot be read."""
    try:
        return json.loads(file.read_text())[key]
    except (OSError, ValueError, KeyError, TypeError):
        return None


def _alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass  # alive, but owned by another user
    return True
