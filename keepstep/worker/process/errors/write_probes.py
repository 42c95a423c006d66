"""Test the directories to which the code behind an exception was writing. Must not import torch.

Native writers often drop the error's number: `torch.save` says "unexpected pos", and NumPy only counts the missing
items. The names of functions and parameters say where to test, and only a failed test is evidence.
"""

from __future__ import annotations

import contextlib
import io
import os
import queue
import re
import threading
import traceback
from collections.abc import Iterator
from types import FrameType, SimpleNamespace

from keepstep import clock
from keepstep.patching.builtin_functions import unredirected
from keepstep.worker.process.errors.error_classifier import chain_of

MAX_DIRECTORIES = 4
TIMEOUT_S = 240.0  # by default, a soft NFS mount reports a lost server after 180 s
_WRITER_NAME = re.compile(r"save|write|dump|export", re.I)
_TARGET_NAME = re.compile(r"^(f|fp|fname)$|file|path", re.I)
# Transparent mode patches these functions, and would take the probe for the script's output.
_unpatched = SimpleNamespace(open=unredirected(os.open), unlink=unredirected(os.unlink))


def errors_of_write_probes(error: BaseException) -> Iterator[OSError]:
    """Write a small file beside each target of the functions that `error` has ended, and yield the failures.

    A directory that does not answer in time yields nothing.
    """
    frames = [frame for cause in chain_of(error) for frame, _ in traceback.walk_tb(cause.__traceback__)]
    directories = dict.fromkeys(os.path.dirname(path) for frame in frames[::-1] for path in _targets(frame))
    results: queue.SimpleQueue[OSError | None] = queue.SimpleQueue()
    tried = list(directories)[:MAX_DIRECTORIES]
    for directory in tried:
        threading.Thread(target=_try, args=(directory, results), name="keepstep-probe", daemon=True).start()
    with contextlib.suppress(queue.Empty):
        for _ in tried:
            if failure := clock.get(results, TIMEOUT_S):
                yield failure


def _targets(frame: FrameType) -> Iterator[str]:
    """Yield the paths among the arguments of a function that writes."""
    code = frame.f_code
    if not _WRITER_NAME.search(code.co_name):
        return
    for name in filter(_TARGET_NAME.search, code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]):
        value = frame.f_locals.get(name)
        path = getattr(value, "name", None) if isinstance(value, io.IOBase) else value
        if isinstance(path, str | os.PathLike) and "\0" not in (text := os.fsdecode(path)):
            yield text


def _try(directory: str, results: queue.SimpleQueue[OSError | None]) -> None:
    path = os.path.join(directory, f".keepstep-probe-{os.urandom(8).hex()}")
    try:
        descriptor = _unpatched.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            os.write(descriptor, b"\0")
            os.fsync(descriptor)  # a network file system reports a write's error only here
        finally:
            with contextlib.suppress(OSError):
                os.close(descriptor)
            with contextlib.suppress(OSError):
                _unpatched.unlink(path)
    except OSError as failure:
        results.put(OSError(failure.errno, failure.strerror, path))
    else:
        results.put(None)
