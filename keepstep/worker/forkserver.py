"""The fork server behind `--preload`: it imports slow modules once, then forks workers on request.

It is started as `python -u -m keepstep.worker.forkserver DESCRIPTOR MODULES`. See `keepstep.wire.forking` for
the requests. Each child is equivalent to `python -u SCRIPT`: it has its own session,
environment, output and `__main__`, and looks the same in `ps` and /proc. No agent, job or GPU state is
initialized before the fork.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import signal
import socket
import sys

from keepstep.core.launch import BOOTSTRAP_VARIABLE
from keepstep.worker.process.forked_exit import keep_inherited, run_and_exit
from keepstep.worker.process.forking import report, serve
from keepstep.worker.process.heap import freeze_inherited
from keepstep.worker.process.inputs import input_recorder
from keepstep.worker.process.local_rank import cuda_driver_is_initialized
from keepstep.worker.process.script_runner import run, set_proc_cmdline
from keepstep.worker.session.rank_environment import guard_rank_variables, recording_rank_reads
from keepstep.worker.session.startup.spare_start import wait_for_rank

# Both modes are built on this package, so they are loaded by name.
MODEL_AWARE_API = "keepstep.model_aware.api"
BOOTSTRAP, HOOKS = "keepstep.transparent.startup.bootstrap", "keepstep.transparent.hooks"


def preload_keepstep() -> None:
    """Import what a worker needs in either mode. If that fails, the worker finds out and reports it."""
    with contextlib.suppress(Exception):
        importlib.import_module(MODEL_AWARE_API)
        importlib.import_module(BOOTSTRAP)
        importlib.import_module(HOOKS)


def main(agent: socket.socket, modules: str) -> None:
    """Import `modules`, report readiness and serve fork requests. In a child, run the worker's command."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        # Each child needs this call, because the agent finds a worker's processes by their environment in /proc.
        set_proc_cmdline(sys.orig_argv, os.environ)
    except OSError as error:
        report(
            agent,
            unsafe=f"this kernel or container runtime refuses a call that forked workers need ({error})",
        )
        return
    gc.disable()  # the imports create about a million objects, none of them garbage
    # Keeps torch.cuda.is_available() from initializing CUDA. Workers get their own environment.
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    with recording_rank_reads() as early_readers:
        for name in (*modules.split(","), "torch"):
            try:
                importlib.import_module(name)
            except Exception as error:
                report(agent, error=f"{name}: {type(error).__name__}: {error}")
                return
            if cuda_driver_is_initialized():  # CUDA would be unusable after a fork
                problem = f"importing {name} initializes CUDA, so forked workers could not use a GPU"
                report(agent, unsafe=f"{problem}. Remove that module from --preload.")
                return
    preload_keepstep()
    freeze_inherited()  # keeps a worker's garbage collector from writing to shared pages
    gc.enable()
    report(agent, ready=True)
    inherited = keep_inherited()
    child = serve(agent)
    command = child.order.command
    if not child.is_worker:
        run_and_exit(lambda: run(command), inherited)
    for name in sorted(early_readers):
        print(
            f"keepstep: warning: {name} looked for its rank when it was preloaded, before any rank was known: "
            "remove it from --preload",
            file=sys.stderr,
        )
    if BOOTSTRAP_VARIABLE in os.environ:
        run_and_exit(lambda: importlib.import_module(BOOTSTRAP).run(command), inherited)
    if "KEEPSTEP_SOCKET" in os.environ and "RANK" not in os.environ:
        guard_rank_variables(wait_for_rank)
    input_recorder.begin(command)
    run_and_exit(lambda: run(command), inherited)


if __name__ == "__main__":
    main(socket.socket(fileno=int(sys.argv[1])), sys.argv[2])
