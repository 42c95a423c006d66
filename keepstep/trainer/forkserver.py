"""What workers are forked from (`--preload`): a process that has imported the slow modules once, and waits.

`python -u -m keepstep.trainer.forkserver DESCRIPTOR MODULES`; the agent at the other end of the socket sends one datagram for
each worker. The child becomes what `python -u SCRIPT` would have been: its own session, environment, output,
`__main__`, and the same look to `ps` and /proc. Nothing of the agent, the job or the GPU is touched before the fork.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import json
import os
import random
import runpy
import signal
import socket
import sys
import types
from collections.abc import Mapping, Sequence
from types import TracebackType
from typing import Any

from keepstep.trainer.runtime.forked_exit import keep_inherited, work_and_end
from keepstep.trainer.runtime.rank_environment import guard_rank_variables, recording_rank_reads

MOST_BYTES = 1 << 20  # of an order; the socket's own limit is lower
OWN = ("keepstep.trainer.api",)  # every script that is protected needs it
CANNOT_OPEN = 2  # what Python itself exits with when there is no such script

_PR_SET_MM, _PR_SET_MM_MAP = 35, 14
_MAP_FIELDS = (
    *("start_code", "end_code", "start_data", "end_data", "start_brk", "brk", "start_stack"),
    *("arg_start", "arg_end", "env_start", "env_end", "auxv"),
)
_shown: Any = None  # the kernel reads it for as long as the process lives


class _MemoryMap(ctypes.Structure):
    """struct prctl_mm_map of linux/prctl.h."""

    _fields_ = (
        *((name, ctypes.c_uint64) for name in _MAP_FIELDS),
        ("auxv_size", ctypes.c_uint32),
        ("exe_fd", ctypes.c_int32),
    )


def show_as(command: Sequence[str], environment: Mapping[str, str]) -> None:
    """Have /proc/self/cmdline and environ say these, as after an exec. Raises OSError."""
    global _shown
    with open("/proc/self/stat", encoding="utf-8", errors="replace") as file:
        fields = file.read().rpartition(")")[2].split()
    words = b"".join(os.fsencode(word) + b"\0" for word in command)
    pairs = b"".join(os.fsencode(f"{name}={value}") + b"\0" for name, value in environment.items())
    shown = ctypes.create_string_buffer(words + pairs)
    start = ctypes.addressof(shown)
    libc = ctypes.CDLL(None, use_errno=True)
    libc.sbrk.restype, libc.sbrk.argtypes = ctypes.c_void_p, [ctypes.c_ssize_t]
    # Fields of proc(5), which counts from 1; the name and what stands before it are cut off.
    code_from, code_to, stack, data_from, data_to, brk = (
        int(fields[n - 3]) for n in (26, 27, 28, 45, 46, 47)
    )
    middle = start + len(words)
    told = _MemoryMap(
        *(code_from, code_to, data_from, data_to, brk, libc.sbrk(0), stack),
        *(start, middle, middle, middle + len(pairs), 0, 0, -1),
    )
    size = ctypes.c_ulong(ctypes.sizeof(told))
    if libc.prctl(_PR_SET_MM, _PR_SET_MM_MAP, ctypes.byref(told), size, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_MM_MAP)")
    _shown = shown


def serve(agent: socket.socket) -> dict[str, Any]:
    """Fork a worker for every order. Returns the order in the child; ends the process when the agent is gone."""
    children: set[int] = set()
    while True:
        data, descriptors, _, _ = socket.recv_fds(agent, MOST_BYTES, 2)
        if not data:
            os._exit(0)
        order = json.loads(data)
        if "reap" in order:
            # Until then its number is nobody else's, and the agent can read how it ended.
            if order["reap"] in children:
                os.waitpid(order["reap"], 0)
                children.discard(order["reap"])
            continue
        ready, told = os.pipe()
        pid = os.fork()
        if pid == 0:
            os.close(ready)
            agent.close()
            _become(order, descriptors, told)
            return dict(order)
        os.close(told)
        for descriptor in descriptors:
            os.close(descriptor)
        with os.fdopen(ready, encoding="utf-8") as answer:
            trouble = answer.read()  # ends when the child has become the worker
        if trouble:
            os.waitpid(pid, 0)
        else:
            children.add(pid)
        agent.send(json.dumps({"error": trouble} if trouble else {"pid": pid}).encode())


def _become(order: Mapping[str, Any], descriptors: Sequence[int], told: int) -> None:
    """Be another process in all that others see. What goes wrong is said through `told`, and ends it."""
    try:
        os.setsid()
        os.chdir(order["directory"] or ".")
        for descriptor, number in zip(descriptors, (1, 2), strict=True):
            os.dup2(descriptor, number)
            os.close(descriptor)
        if order.get("cpus"):
            os.sched_setaffinity(0, order["cpus"])
        environment = order["environment"]
        for name in os.environ.keys() - environment.keys():
            del os.environ[name]
        os.environ.update(environment)
        show_as(order["command"], environment)
    except OSError as error:
        os.write(told, str(error).encode())
        os._exit(1)
    os.close(told)


def run(command: Sequence[str]) -> None:
    """Run `[python, -u, ...]` with a script, `-m MODULE` or `-c CODE`, as Python itself would."""
    sys.orig_argv = list(command)
    _reseed()
    words = list(command[2:])
    if words[0] == "-m":
        sys.argv = words[1:]
        sys.path[0] = os.getcwd()
        _guarded(lambda: runpy._run_module_as_main(words[1]))  # type: ignore[attr-defined]
        return
    if words[0] == "-c":
        sys.modules["__main__"], sys.argv = types.ModuleType("__main__"), ["-c", *words[2:]]
        _guarded(lambda: exec(words[1], vars(sys.modules["__main__"])))
        return
    script = words[0]
    try:
        with open(script, "rb") as file:
            source = file.read()
    except OSError as error:
        print(f"{command[0]}: can't open file {script!r}: {error}", file=sys.stderr)
        sys.exit(CANNOT_OPEN)
    script = os.path.abspath(script)
    main = types.ModuleType("__main__")
    main.__dict__.update(__file__=script, __builtins__=__builtins__, __cached__=None, __package__=None)
    sys.modules["__main__"], sys.argv = main, words
    sys.path[0] = os.path.dirname(os.path.realpath(script))
    _guarded(lambda: exec(compile(source, script, "exec"), main.__dict__))


def _reseed() -> None:
    """What draws its seed from the system when it is imported does so again: no two workers start alike."""
    random.seed()
    if (numpy := sys.modules.get("numpy")) is not None:
        numpy.random.seed()


def _guarded(work: Any) -> None:
    """An exception of the script is told as at the top of a program, without the frames of this file."""
    try:
        work()
    except Exception as error:
        error.__traceback__ = _script_frames(error.__traceback__)
        sys.excepthook(type(error), error, error.__traceback__)
        sys.stderr.flush()
        sys.exit(1)


def _script_frames(trace: TracebackType | None) -> TracebackType | None:
    while trace is not None and trace.tb_frame.f_code.co_filename == __file__:
        trace = trace.tb_next
    return trace


def _cuda_is_initialized() -> bool:
    """Whether anything, PyTorch or not, has initialized the driver, which makes CUDA unusable after a fork."""
    try:
        driver = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
    except OSError:
        return False
    return bool(driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) == 0)  # fails before cuInit


def main(agent: socket.socket, modules: str) -> None:
    """Import, say so, serve; in the child, be the worker."""
    from keepstep.trainer.runtime.spare_start import wait_for_rank  # which imports this module

    signal.signal(signal.SIGINT, signal.default_int_handler)
    gc.disable()  # a million objects are made, none of them garbage
    # Keeps torch.cuda.is_available() from initializing CUDA. Workers get their own environment.
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    with recording_rank_reads() as early_readers:
        for name in (*modules.split(","), *OWN):
            try:
                importlib.import_module(name)
            except Exception as error:
                agent.send(json.dumps({"error": f"{name}: {type(error).__name__}: {error}"}).encode())
                return
            if _cuda_is_initialized():
                agent.send(json.dumps({"unsafe": f"importing {name} initializes CUDA"}).encode())
                return
    gc.freeze()  # the collector of a worker leaves the shared pages alone
    gc.enable()
    agent.send(json.dumps({"ready": True}).encode())
    inherited = keep_inherited()
    order = serve(agent)
    for name in sorted(early_readers):
        print(
            f"keepstep: warning: {name} looked for its rank when it was preloaded, before any rank was known: "
            "remove it from --preload",
            file=sys.stderr,
        )
    if "KEEPSTEP_SOCKET" in os.environ and "RANK" not in os.environ:
        guard_rank_variables(wait_for_rank)
    work_and_end(lambda: run(order["command"]), inherited)


if __name__ == "__main__":
    main(socket.socket(fileno=int(sys.argv[1])), sys.argv[2])
