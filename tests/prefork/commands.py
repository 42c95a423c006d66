"""Forks the `keepstep` commands that tests start: most of a command's time goes into its imports, and they are hundreds.

`python -m tests.prefork.commands SOCKET` is the process with everything imported. `Handed` is what tests start commands
with instead of subprocess.Popen. What starts neither `python -m keepstep ...` nor a script WITH_TORCH goes its usual way.
"""

from __future__ import annotations

import contextlib
import importlib
import inspect
import json
import os
import pkgutil
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from keepstep.cli.main import COMMANDS, command_of
from tests.prefork.forking import fork_commands

USED_LATE = ("uvicorn.protocols.http.h11_impl", "uvicorn.lifespan.off", "keepstep.controller.api.server")
# In the environment of a script that is to be forked from a process with torch.
WITH_TORCH = {"TEST_WITH_TORCH": "1"}


def main(path: str) -> None:
    for package in ("config", "client", "launcher", "tools", "cli"):
        path_entries = importlib.import_module(f"keepstep.{package}").__path__
        for module in pkgutil.walk_packages(path_entries, f"keepstep.{package}."):
            importlib.import_module(module.name)
    for name in COMMANDS:
        command_of(name)
    for name in USED_LATE:
        importlib.import_module(name)
    assert "torch" not in sys.modules
    fork_commands(path)


# ---- what tests start commands with -------------------------------------------------------------------


def at_start(environment: Mapping[str, str]) -> dict[str, str]:
    """What a process looks at once, when it starts: one that is forked cannot be given another value."""
    return {name: value for name, value in environment.items() if name.startswith(("LD_", "PYTHON"))}


PIPES = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")  # as _execute_child calls them


class Handed(subprocess.Popen):
    """A Popen whose process another one has forked, which tells how it ends."""

    path = with_torch = ""  # of the sockets
    _teller: socket.socket | None = None

    def _execute_child(self, args: Any, *rest: Any) -> None:
        _, *names = inspect.signature(super()._execute_child).parameters  # type: ignore[misc]
        told = dict(zip(names, rest, strict=True))
        environment = dict(os.environ if told["env"] is None else told["env"])
        path = self._who_forks(args, environment)
        if not path or at_start(environment) != at_start(os.environ):
            super()._execute_child(args, *rest)  # type: ignore[misc]
            return
        order = {
            "command": [os.fspath(word) for word in args],
            "environment": environment,
            "directory": os.fspath(told["cwd"] or os.getcwd()),
            "session": told["start_new_session"],
        }
        output = [told["p2cread"], told["c2pwrite"], told["errwrite"]]
        self._teller = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._teller.connect(path)
        descriptors = [number if given == -1 else given for number, given in enumerate(output)]
        socket.send_fds(self._teller, [json.dumps(order).encode()], descriptors)
        self.pid = int(self._teller.recv(64))
        self._child_created = True
        self._close_pipe_fds(*(told[name] for name in PIPES))  # type: ignore[attr-defined]

    def _who_forks(self, command: Sequence[Any], environment: Mapping[str, str]) -> str:
        if command[0] == sys.executable and WITH_TORCH.items() <= environment.items():
            return self.with_torch
        ours = list(command[:3]) == [sys.executable, "-m", "keepstep"] and environment.get("TEST_NURSERY")
        return self.path if ours else ""

    def _internal_poll(self, *rest: Any, **more: Any) -> int | None:
        if self._teller is None:
            return super()._internal_poll(*rest, **more)  # type: ignore[misc]
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def _try_wait(self, flags: int) -> tuple[int, int]:
        if self._teller is None:
            return super()._try_wait(flags)  # type: ignore[misc]
        try:
            status = int(self._teller.recv(64, socket.MSG_DONTWAIT if flags else 0))
        except BlockingIOError:
            return 0, 0
        self._teller.close()
        return self.pid, status


if __name__ == "__main__":
    main(sys.argv[1])
