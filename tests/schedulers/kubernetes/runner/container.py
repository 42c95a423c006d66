"""Run one container: `python container.py CONFIG`. Uses only the standard library, to start quickly.

The command becomes PID 1 of new PID, mount, UTS and IPC namespaces, in the pod's network namespace. This process
passes SIGTERM on, turns SIGUSR1 into SIGKILL, and exits with the container's exit code. With
`shareProcessNamespace`, PID 1 instead plays the pause container, which reaps orphans.
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import socket
import sys
from typing import Any, NoReturn

NEW_MOUNTS, NEW_UTS, NEW_IPC, NEW_PIDS, NEW_NETWORK = 0x20000, 0x4000000, 0x8000000, 0x20000000, 0x40000000
READ_ONLY, REMOUNT, BIND = 1, 32, 0x1000
NO_NEW_PRIVILEGES = 38
DEVICES = ("null", "zero", "full", "random", "urandom")
STREAMS = {"fd": "", "stdin": "/0", "stdout": "/1", "stderr": "/2"}
SIGNALS = {signal.SIGTERM, signal.SIGUSR1, signal.SIGCHLD}
START_ERROR = 128


def call(name: str, *arguments: object) -> None:
    values = [os.fsencode(value) if isinstance(value, str) else value for value in arguments]
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*values):
        raise OSError(ctypes.get_errno(), f"{name}{arguments}")


def bind(source: str, target: str) -> None:
    if not os.path.exists(target):
        os.makedirs(target if os.path.isdir(source) else os.path.dirname(target), exist_ok=True)
        if not os.path.isdir(source):
            os.mknod(target)
    call("mount", source, target, None, BIND, None)


def enter_root(config: dict[str, Any]) -> None:
    root = config["root"]
    bind(root, root)
    for name, kind, flags in (("proc", "proc", 0), ("sys", "sysfs", READ_ONLY), ("dev", "tmpfs", 0)):
        os.mkdir(f"{root}/{name}")
        call("mount", kind, f"{root}/{name}", kind, flags, "mode=755" if name == "dev" else None)
    for name in DEVICES:
        bind(f"/dev/{name}", f"{root}/dev/{name}")
    for name, number in STREAMS.items():
        os.symlink(f"/proc/self/fd{number}", f"{root}/dev/{name}")
    for target, (source, read_only) in sorted(config["mounts"].items()):
        bind(source, root + target)
        if read_only:  # at once, so that no mount point is created in a directory of the host
            call("mount", None, root + target, None, REMOUNT | BIND | READ_ONLY, None)
    os.makedirs(root + config["workdir"], exist_ok=True)
    if config["read_only"]:
        call("mount", None, root, None, REMOUNT | BIND | READ_ONLY, None)
    os.chroot(root)
    os.chdir(config["workdir"])


def supervise(pid: int) -> int:
    """Pass signals on to a child, reap all children, and return that child's exit code."""
    while True:
        received = signal.sigwait(SIGNALS)
        if received != signal.SIGCHLD:
            os.kill(pid, signal.SIGTERM if received == signal.SIGTERM else signal.SIGKILL)
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == pid:
                code = os.waitstatus_to_exitcode(ended[1])
                return code if code >= 0 else 128 - code


def execute(config: dict[str, Any]) -> NoReturn:
    try:
        os.setsid()
        call("unshare", NEW_MOUNTS | NEW_UTS | NEW_IPC)
        socket.sethostname(config["hostname"])
        enter_root(config)
        if config["pause"] and (pid := os.fork()):
            os._exit(supervise(pid))
        os.setgroups(config["groups"])
        os.setgid(config["gid"])
        os.setuid(config["uid"])
        call("prctl", NO_NEW_PRIVILEGES, 1, 0, 0, 0)
        for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        os.execvpe(config["command"][0], config["command"], config["variables"])
    except Exception as error:
        print(f"cannot start the container: {error!r}", file=sys.stderr, flush=True)
        os._exit(START_ERROR)


def main(path: str) -> int:
    import warnings  # noqa: F401 (os.execvpe imports it, which is impossible after chroot)

    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    with open(path) as file:
        config = json.load(file)
    with open(config["network"]) as network:
        call("setns", network.fileno(), NEW_NETWORK)
    call("unshare", NEW_PIDS)
    if (pid := os.fork()) == 0:
        execute(config)
    return supervise(pid)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
