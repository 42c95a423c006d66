"""The fork server behind `--preload`: it imports slow modules once, then forks workers on request.

It is started as `python -u -m keepstep.worker.forkserver DESCRIPTOR MODULES`. The agent sends one datagram
per worker over that socket. Each child is equivalent to `python -u SCRIPT`: it has its own session,
environment, output and `__main__`, and looks the same in `ps` and /proc. No agent, job or GPU state is
initialized before the fork.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from keepstep.core.state.launch import BOOTSTRAP_VARIABLE
from keepstep.worker.process import input_recorder
from keepstep.worker.process.forked_exit import keep_inherited, run_and_exit
from keepstep.worker.process.heap import freeze_inherited
from keepstep.worker.process.local_rank import cuda_driver_is_initialized
from keepstep.worker.process.script_runner import run, set_proc_cmdline
from keepstep.worker.session.rank_environment import guard_rank_variables, recording_rank_reads
from keepstep.worker.session.spare_start import wait_for_rank

MAX_REQUEST_BYTES = 1 << 20  # the socket's own limit is lower
_STREAMS = (1, 2, 0)  # in the order of a request, which may leave out the input
# Both modes are built on this package, so they are loaded by name.
MODEL_AWARE_API = "keepstep.model_aware.api"
BOOTSTRAP, HOOKS = "keepstep.transparent.bootstrap", "keepstep.transparent.hooks"


def serve(agent: socket.socket) -> dict[str, Any]:
    """Fork a worker for each request, and return the request in the child. Exit when the agent disconnects."""
    children: set[int] = set()
    while True:
        data, descriptors, _, _ = socket.recv_fds(agent, MAX_REQUEST_BYTES, len(_STREAMS))
        if not data:
            os._exit(0)
        request = json.loads(data)
        if "reap" in request:
            # Until the child is reaped, its PID is not reused and the agent can read its exit status.
            if request["reap"] in children:
                os.waitpid(request["reap"], 0)
                children.discard(request["reap"])
            continue
        ready, error_fd = os.pipe()
        pid = os.fork()
        if pid == 0:
            os.close(ready)
            agent.close()
            _set_up_worker(request, descriptors, error_fd)
            return dict(request)
        os.close(error_fd)
        for descriptor in descriptors:
            os.close(descriptor)
        with os.fdopen(ready, encoding="utf-8") as answer:
            problem = answer.read()  # EOF once the child is set up
        if problem:
            os.waitpid(pid, 0)
        else:
            children.add(pid)
        _reply(agent, {"error": problem} if problem else {"pid": pid})


def _reply(agent: socket.socket, message: Mapping[str, Any]) -> None:
    """Send `message`, or exit if the agent has stopped meanwhile."""
    try:
        agent.send(json.dumps(message).encode())
    except ConnectionError:
        os._exit(0)


def _set_up_worker(request: Mapping[str, Any], descriptors: Sequence[int], error_fd: int) -> None:
    """Set up the forked child as a worker. On an error, write it to `error_fd` and exit."""
    try:
        os.setsid()
        os.chdir(request["directory"] or ".")
        for descriptor, number in zip(descriptors, _STREAMS, strict=False):
            os.dup2(descriptor, number)
            os.close(descriptor)
        if request.get("cpus"):
            os.sched_setaffinity(0, request["cpus"])
        environment = request["environment"]
        for name in os.environ.keys() - environment.keys():
            del os.environ[name]
        os.environ.update(environment)
        set_proc_cmdline(request["command"], environment)
    except OSError as error:
        os.write(error_fd, str(error).encode())
        os._exit(1)
    os.close(error_fd)


def preload_keepstep() -> None:
    """Import what a worker needs in either mode. If that fails, the worker finds out and reports it."""
    with contextlib.suppress(Exception):
        importlib.import_module(MODEL_AWARE_API)
        importlib.import_module(BOOTSTRAP)
        importlib.import_module(HOOKS)


def main(agent: socket.socket, modules: str) -> None:
    """Import `modules`, report readiness and serve fork requests. In a child, run the worker's command."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    gc.disable()  # the imports create about a million objects, none of them garbage
    # Keeps torch.cuda.is_available() from initializing CUDA. Workers get their own environment.
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    with recording_rank_reads() as early_readers:
        for name in (*modules.split(","), "torch"):
            try:
                importlib.import_module(name)
            except Exception as error:
                _reply(agent, {"error": f"{name}: {type(error).__name__}: {error}"})
                return
            if cuda_driver_is_initialized():  # CUDA would be unusable after a fork
                _reply(agent, {"unsafe": f"importing {name} initializes CUDA"})
                return
    preload_keepstep()
    freeze_inherited()  # keeps a worker's garbage collector from writing to shared pages
    gc.enable()
    _reply(agent, {"ready": True})
    inherited = keep_inherited()
    request = serve(agent)
    for name in sorted(early_readers):
        print(
            f"keepstep: warning: {name} looked for its rank when it was preloaded, before any rank was known: "
            "remove it from --preload",
            file=sys.stderr,
        )
    if BOOTSTRAP_VARIABLE in os.environ:
        run_and_exit(lambda: importlib.import_module(BOOTSTRAP).run(request["command"]), inherited)
    if "KEEPSTEP_SOCKET" in os.environ and "RANK" not in os.environ:
        guard_rank_variables(wait_for_rank)
    input_recorder.begin(request["command"])
    run_and_exit(lambda: run(request["command"]), inherited)


if __name__ == "__main__":
    main(socket.socket(fileno=int(sys.argv[1])), sys.argv[2])
