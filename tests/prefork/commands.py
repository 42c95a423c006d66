"""A prefork server for `keepstep` commands. Tests start hundreds, and imports dominate their run time.

`python -m tests.prefork.commands SOCKET` runs the server. `PreforkPopen` replaces subprocess.Popen, and sends
it `python -m keepstep ...` commands. Scripts marked WITH_TORCH are forked too. Anything else starts normally.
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

LAZY_IMPORTS = ("keepstep.controller.api.server",)
# Add this to a script's environment to fork it from a process that has imported torch.
WITH_TORCH = {"TEST_WITH_TORCH": "1"}


def main(path: str) -> None:
    for package in ("config", "client", "launcher", "tools", "cli"):
        path_entries = importlib.import_module(f"keepstep.{package}").__path__
        for module in pkgutil.walk_packages(path_entries, f"keepstep.{package}."):
            importlib.import_module(module.name)
    for name in COMMANDS:
        command_of(name)
    for name in LAZY_IMPORTS:
        importlib.import_module(name)
    assert "torch" not in sys.modules
    fork_commands(path)


# ---- client ----


def startup_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are read only at process start, and so cannot change in a fork."""
    return {name: value for name, value in environment.items() if name.startswith(("LD_", "PYTHON"))}


PIPES = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")  # as _execute_child calls them


class PreforkPopen(subprocess.Popen):
    """A Popen whose process is forked by a prefork server, which also reports its exit status."""

    path = with_torch = ""  # socket paths
    _monitor: socket.socket | None = None

    def _execute_child(self, args: Any, *rest: Any) -> None:
        _, *names = inspect.signature(super()._execute_child).parameters  # type: ignore[misc]
        arguments = dict(zip(names, rest, strict=True))
        environment = dict(os.environ if arguments["env"] is None else arguments["env"])
        path = self._server_for(args, environment)
        if not path or startup_variables(environment) != startup_variables(os.environ):
            super()._execute_child(args, *rest)  # type: ignore[misc]
            return
        request = {
            "command": [os.fspath(word) for word in args],
            "environment": environment,
            "directory": os.fspath(arguments["cwd"] or os.getcwd()),
            "session": arguments["start_new_session"],
        }
        output = [arguments["p2cread"], arguments["c2pwrite"], arguments["errwrite"]]
        self._monitor = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._monitor.connect(path.replace("{uid}", str(os.getuid())))
        descriptors = [number if given == -1 else given for number, given in enumerate(output)]
        socket.send_fds(self._monitor, [json.dumps(request).encode()], descriptors)
        self.pid = int(self._monitor.recv(64))
        self._child_created = True
        self._close_pipe_fds(*(arguments[name] for name in PIPES))  # type: ignore[attr-defined]

    def _server_for(self, command: Sequence[Any], environment: Mapping[str, str]) -> str:
        # A fork would be in the servers' network namespace, where a simulated host's address is someone else's.
        if os.readlink("/proc/thread-self/ns/net") != os.readlink("/proc/self/ns/net"):
            return ""
        if command[0] == sys.executable and WITH_TORCH.items() <= environment.items():
            return self.with_torch
        ours = list(command[:3]) == [sys.executable, "-m", "keepstep"] and environment.get(
            "TEST_PREFORK_SOCKET"
        )
        return self.path if ours else ""

    def _internal_poll(self, *rest: Any, **more: Any) -> int | None:
        if self._monitor is None:
            return super()._internal_poll(*rest, **more)  # type: ignore[misc]
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def _try_wait(self, flags: int) -> tuple[int, int]:
        if self._monitor is None:
            return super()._try_wait(flags)  # type: ignore[misc]
        try:
            status = int(self._monitor.recv(64, socket.MSG_DONTWAIT if flags else 0))
        except BlockingIOError:
            return 0, 0
        self._monitor.close()
        return self.pid, status


if __name__ == "__main__":
    main(sys.argv[1])
