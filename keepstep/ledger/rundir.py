"""Where a job keeps what it leaves behind, and how a running job is found from another terminal.

Layout: ledger.sqlite, job.json (what a later controller needs), controller.json, token and token.read (until the
job has ended), logs/, reports/, evidence/.
"""

from __future__ import annotations

import json
import os
import pwd
import secrets
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.errors import UsageError
from keepstep.wire.tls import TlsFiles

DEFAULT_PARENT = Path("keepstep-runs")
_PARTS = ("logs", "reports", "evidence")


@dataclass(frozen=True, slots=True)
class Address:
    """How to reach the controller of a running job.

    `named`: its certificate must be for the URL's host. `tls`: the files to show, None for plain connections. `host`: the name of another machine, where it runs;
    empty when it is this one, or nobody knows.
    """

    url: str
    token: str
    pid: int
    job: str
    tls: TlsFiles | None = None
    host: str = ""
    named: bool = True


class NotForYou(UsageError):  # noqa: N818 - names what stands in the way
    """A file or folder is closed to whoever started this command. The message says whose it is."""

    def __init__(self, path: Path) -> None:
        # What lies in a closed folder cannot even be looked at, and what is to be made is not there yet.
        path = next((folder for folder in reversed(path.parents) if not os.access(folder, os.X_OK)), path)
        while not path.exists():
            path = path.parent
        owner = owner_of(path)
        super().__init__(f"{path} is closed to you: it belongs to {owner}; run this command as {owner}")


class RunDirectory:
    """Paths inside one run directory. Making it raises UsageError when it cannot be written."""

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

    def evidence_of(self, incident: int, node: str) -> Path:
        """What a node packed of an incident, where it was brought here before the node left."""
        return self.path / "evidence" / f"incident-{incident}" / f"{node}.tar.gz"

    def last_lines_of(self, node: str) -> Path:
        """The last lines of a node's logs, where they were brought here before the node left."""
        return self.path / "logs" / f"{node}.last.json"

    @property
    def is_a_nodes(self) -> bool:
        """Whether only an agent wrote here: logs, and no ledger."""
        return (self.path / "logs").is_dir() and not self.ledger.exists()

    def heir(self) -> RunDirectory:
        """Where the newest ledger lies in here: a node that takes the controller's place has a directory of its own in its
        run directory, which several nodes may share."""
        folders = [path.parent for path in self.path.glob("controller-*-*/ledger.sqlite")]
        terms = {int(term): path for path in folders if (term := path.name.split("-")[1]).isdecimal()}
        return RunDirectory(terms[max(terms)]) if terms else self

    def make(self) -> None:
        """Create the directory and its parts. Raises UsageError when it cannot be written."""
        try:
            for part in _PARTS:
                (self.path / part).mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise UsageError(f"cannot write the log directory {self.path}: {error.strerror}") from None
        if not os.access(self.path, os.W_OK | os.X_OK):
            raise UsageError(f"cannot write the log directory {self.path}: permission denied")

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
        """Write controller.json and the tokens, all readable by their owner only. Raises OSError."""
        write_private(self.token_file, token)
        if read_token is not None:
            write_private(self.read_token_file, read_token)
        address: dict[str, Any] = {
            "url": url,
            "job": job,
            "pid": os.getpid(),
            "token_file": self.token_file.name,
        }
        address |= {"host": socket.gethostname(), "machine": _this_machine(), "named": named}
        if tls is not None:
            address["tls"] = {"cert": tls.cert, "key": tls.key, "ca": tls.ca}
        write_private(self.address_file, json.dumps(address, indent=2) + "\n")

    def withdraw_address(self) -> None:
        """Remove what publish_address wrote; nothing to remove is no error."""
        for file in (self.address_file, self.token_file, self.read_token_file):
            file.unlink(missing_ok=True)

    def again(self) -> str | None:
        """The command that starts this run's controller again; None when nothing outlives it that could go on."""
        found = _read(self.job_file, "again")
        return None if found is None else str(found)

    def ranks_beside(self) -> bool:
        """Whether ranks of its own node end with the controller."""
        return bool(_read(self.job_file, "ranks_beside"))

    def ran_here(self) -> bool:
        """Whether its controller was started on a machine of this name: this one, which may have been restarted since."""
        return _read(self.address_file, "host") == socket.gethostname()

    def address(self, *, dead: bool = False) -> Address | None:
        """The running controller's address; None when no controller of this run is alive. `dead`: also of one that is gone.

        A process of another machine cannot be looked at from here: whether it lives shows when it is asked.
        Raises NotForYou where another user's controller may be alive.
        """
        try:
            raw: Any = json.loads(self.address_file.read_text())
            token = (self.path / raw["token_file"]).read_text().strip()
            tls = TlsFiles(**raw["tls"]) if "tls" in raw else None
            elsewhere = raw.get("machine", _this_machine()) != _this_machine()
            found = Address(
                url=str(raw["url"]), token=token, pid=int(raw["pid"]), job=str(raw["job"]), tls=tls,
                host=str(raw.get("host") or "another machine") if elsewhere else "",
                named=bool(raw.get("named", True)),
            )  # fmt: skip
        except PermissionError:
            raise NotForYou(self.address_file) from None
        except (OSError, ValueError, KeyError, TypeError):
            return None
        return found if dead or elsewhere or _alive(found.pid) else None


def new_token() -> str:
    """The secret that every connection of one job must show."""
    return secrets.token_urlsafe(32)


def newest_run(parent: Path = DEFAULT_PARENT, *, nodes_do: bool = False) -> RunDirectory:
    """The run under `parent` whose ledger was begun last. Raises UsageError when there is none.

    `nodes_do`: a directory in which only an agent wrote counts as well.
    """
    ledgers = [*parent.glob("*/ledger.sqlite"), *parent.glob("*/controller-*-*/ledger.sqlite")]
    runs = {RunDirectory(parent / path.relative_to(parent).parts[0]).heir().path for path in ledgers}
    if nodes_do:
        runs |= {path.parent for path in parent.glob("*/logs")}
    if not runs:
        for folder in (parent, *parent.glob("*/")):  # glob passes over what it may not look into
            if folder.is_dir() and not os.access(folder, os.R_OK | os.X_OK):
                raise NotForYou(folder)
        raise UsageError(
            f"no run found under {parent}/: name the run directory (--run DIR), or ask the "
            "controller from here: keepstep status --join HOST:PORT --token-file FILE"
        )
    return RunDirectory(max(runs, key=lambda path: path.stat().st_mtime))


def owner_of(path: Path) -> str:
    """The name of the user whose file it is; the number where that has no name here."""
    uid = path.stat().st_uid
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _this_machine() -> str:
    """What tells machines apart whose processes do not see each other: its boot, and the space of its process ids.

    Names are no help (images are cloned), and a container counts its processes anew.
    """
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}/{os.stat('/proc/self/ns/pid').st_ino}"
    except OSError:
        return ""


def _read(file: Path, key: str) -> Any:
    """One value of a JSON file; None when it cannot be had."""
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
        pass  # alive, and somebody else's
    return True


def write_private(path: Path, data: str | bytes) -> None:
    """Born with mode 0600 under another name, then renamed: never readable by others, never half written."""
    draft = path.with_name(f".{path.name}.{os.getpid()}")
    draft.unlink(missing_ok=True)
    fd = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(fd, "wb") as file:
            file.write(data.encode() if isinstance(data, str) else data)
        draft.rename(path)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise
