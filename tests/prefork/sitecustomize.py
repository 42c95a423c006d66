"""Speed up the Python processes that tests start. Tests put this directory on PYTHONPATH.

Importing torch creates a million long-lived objects. By default the garbage collector scans them many times
(0.4 s of a worker's 3.3 s of CPU) and again at exit (0.7 s). This module raises the collection threshold and
skips the scan at exit.

It also redirects fork servers, torchrun workers and `keepstep doctor` probes to the prefork server in
workers.py, so that torch is imported (3 s of CPU) only once per test session.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys

import fork_by_default  # noqa: F401

THRESHOLD = 10_000
FORK_SERVER = "keepstep.worker.forkserver"
DOCTOR_PROBE = "keepstep.model_aware.torch_compat"  # the probe that `keepstep doctor` runs
FORK_SERVERS = {FORK_SERVER, "tests.prefork.workers", "tests.prefork.commands"}


def _delegate_fork_server(path: str) -> None:
    """Hand this fork server's socket to the prefork server, and wait until its replacement exits."""
    import socket

    number, modules = sys.orig_argv[-2:]
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server,
        open("/proc/self/ns/net") as network,
    ):
        server.connect(path)
        socket.send_fds(server, [modules.encode()], [int(number), network.fileno()])
        os.close(int(number))
        server.recv(1)  # returns when the replacement exits
    os._exit(0)


def _delegate_script(path: str) -> None:
    """Run this process's command in the prefork server, and exit with the same status."""
    import json
    import signal
    import socket

    python, *args = sys.orig_argv
    request = {
        "command": [python, *(args[1:] if args[0] == "-u" else args)],
        "environment": dict(os.environ),
        "directory": os.getcwd(),
        "session": False,
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as scripts:
        scripts.connect(path)
        socket.send_fds(scripts, [json.dumps(request).encode()], [0, 1, 2])
        pid = int(scripts.recv(64))
        signal.signal(signal.SIGTERM, lambda number, _: os.kill(pid, number))
        code = os.waitstatus_to_exitcode(int(scripts.recv(64)))
    if code < 0:
        if -code != signal.SIGKILL:  # its handler cannot be set
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


gc.set_threshold(THRESHOLD, 10, 10)
# Fork servers freeze their imports themselves, so their workers collect only the script's objects.
if not FORK_SERVERS & set(sys.orig_argv):
    atexit.register(gc.freeze)
if "TEST_PROBE_SOCKET" in os.environ:  # a job of tests/transparent
    import tests.transparent.probe  # noqa: F401
if server := os.environ.get("TEST_PREFORK_SOCKET", "").replace("{uid}", str(os.getuid())):
    if FORK_SERVER in sys.orig_argv:
        _delegate_fork_server(server)
    elif DOCTOR_PROBE in sys.orig_argv or (
        "TORCHELASTIC_RUN_ID" in os.environ
        and "KEEPSTEP_WORKER" not in os.environ
        and sys.orig_argv[1] == "-u"
    ):
        _delegate_script(f"{server}-scripts")
