"""Contains the programs that the warm-up starts: their files and their connections.

A seccomp filter binds only the thread that installs it and that thread's children. So programs are started
from a thread of their own, and the script's threads stay unrestricted. The filter hands file system calls to
a second thread, which performs them in the view. That thread also reports connections to the network guard.
"""

from __future__ import annotations

import _posixsubprocess
import _thread
import atexit
import contextlib
import ctypes
import errno
import fcntl
import functools
import os
import queue
import select
import signal
import struct
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent.sandbox import kernel, syscalls
from keepstep.transparent.sandbox.network import guard
from keepstep.transparent.sandbox.view import View
from keepstep.worker.process.inputs.setup_recorder import WRITE_FLAGS

_PR_SET_NO_NEW_PRIVS, _SET_MODE_FILTER, _NEW_LISTENER = 38, 1, 8
_LOAD, _JUMP_IF_EQUAL, _JUMP_IF_SET, _RETURN = 0x20, 0x15, 0x45, 0x06
_ALLOW, _NOTIFY, _FAIL = 0x7FFF0000, 0x7FC00000, 0x50000
_RECEIVE, _SEND, _ADD_DESCRIPTOR = 0xC0502100, 0xC0182101, 0x40182103
_CONTINUE = 1
_NOTIFICATION = struct.Struct("QIIiIQ6Q")
_HIGH_DESCRIPTOR = 256
_MIN_KERNEL = (5, 9)  # for _ADD_DESCRIPTOR
_SYS_OPENAT2 = 437


@dataclass(frozen=True, slots=True)
class _Intercepted:
    """The system calls that a filter hands over."""

    writes: bool
    reads: bool
    network: bool


class Children:
    """Patches the functions that start programs.

    Args:
        warn: Called once if the filter cannot be installed.
        has_hooks: Whether programs get the hooks of `libc/`.

    Attributes:
        exempt_threads: The threads whose programs are not contained.
    """

    def __init__(
        self, view: View, patches: Patches, warn: Callable[[OSError], None], *, has_hooks: bool
    ) -> None:
        self._view, self._patches, self._warn = view, patches, warn
        self._has_hooks = has_hooks
        self._starters: dict[tuple[int, _Intercepted], _Starter | None] = {}
        self.exempt_threads: set[int] = set()
        patches.function(_posixsubprocess, "fork_exec", self._fork_exec)
        patches.function(os, "system", self._system)
        for name in ("posix_spawn", "posix_spawnp"):
            patches.function(os, name, self._spawn)
        # These versions hold the GIL during vfork, which would block the answers.
        if sys.version_info < (3, 11, 5):
            subprocess._USE_VFORK = False  # type: ignore[misc]

    def _fork_exec(
        self, original: Any, words: Any, programs: Any, close: Any, keep: Any, cwd: Any, *rest: Any
    ) -> Any:
        if cwd is not None:
            cwd = self._view.find(os.fsdecode(cwd)).location
        return self._start(functools.partial(original, words, programs, close, keep, cwd, *rest), words)

    def _spawn(self, original: Any, path: Any, words: Any, /, *args: Any, **kwargs: Any) -> Any:
        with contextlib.ExitStack() as files:
            if kwargs.get("file_actions"):
                kwargs["file_actions"] = [_opened_here(action, files) for action in kwargs["file_actions"]]
            return self._start(functools.partial(original, path, words, *args, **kwargs), [path, *words[1:]])

    def _system(self, original: Any, command: Any) -> Any:
        return self._start(functools.partial(original, command), [command], is_system=True)

    def _start(self, start: Callable[[], Any], command: Any, *, is_system: bool = False) -> Any:
        if _thread.get_ident() in self.exempt_threads or not command:
            return start()
        words = [os.fsdecode(word) for word in command]
        # Python makes too many reads to pass them all through this process, and often outlives the warm-up.
        is_python = os.path.basename(words[0].partition(" ")[0]).startswith("python")
        # A fork server starts loader workers for the rest of the job, and those create a file for every batch.
        is_lasting = guard.is_multiprocessing_child(words)
        intercepted = _Intercepted(
            writes=not (is_lasting and self._has_hooks),
            reads=not is_python,
            network=guard.watches_program(["sh", "-c", *words] if is_system else words),
        )
        for cache in self._view.places.caches():  # the script may have moved them
            self._view.on_shared(cache)
        if not intercepted.writes and not intercepted.network:
            return start()
        key = (os.getpid(), intercepted)
        if key not in self._starters:
            try:
                self._starters[key] = _Starter(self._view, self._patches, intercepted)
            except OSError as error:
                if None not in self._starters.values():
                    self._warn(error)
                self._starters[key] = None
        if (starter := self._starters[key]) is None:
            return start()
        # os.system returns only when the command has ended, and others may be started meanwhile.
        return starter.run(start, blocks=is_system)

    def close(self) -> None:
        """End the threads. Programs that still run reach the real files from now on."""
        for starter in filter(None, self._starters.values()):
            starter.close()


def _opened_here(action: Any, files: contextlib.ExitStack) -> Any:
    """Open the file of a `posix_spawn` action. That call holds the GIL, so the child's `open` would get no answer."""
    match action:
        case tuple((os.POSIX_SPAWN_OPEN, target, path, flags, mode)):
            descriptor = os.open(path, flags, mode)
            files.callback(os.close, descriptor)
            # Earlier actions may close or replace low numbers.
            copy = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, _HIGH_DESCRIPTOR)
            files.callback(os.close, copy)
            return os.POSIX_SPAWN_DUP2, copy, target
    return action


class _Listener:
    """The descriptor that receives a filter's calls. It is closed at the latest after the exit handlers.

    Python then stops the thread that answers, but still runs `__del__` methods, which may wait for a filtered
    program. For example, `multiprocess` waits for its resource tracker. Once the descriptor is closed, the
    program's calls fail with ENOSYS instead of waiting forever.
    """

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.is_open = True
        self._pid = os.getpid()
        # A handler of our own could run before others that need their programs. But Python releases the handlers'
        # arguments only after the last handler has run. So the argument does the work, and `bool` does nothing.
        atexit.register(bool, _CalledOnRelease(self.close))

    def close(self) -> None:
        # A forked child may have reused the number.
        if self.is_open and os.getpid() == self._pid:
            self.is_open = False
            os.close(self.descriptor)


@dataclass(frozen=True, slots=True)
class _CalledOnRelease:
    """Calls `function` when the last reference to this object is dropped."""

    function: Callable[[], None]

    def __del__(self) -> None:
        self.function()


class _Starter:
    """The thread with the filter, and the one that answers it. Raises OSError if the kernel refuses."""

    def __init__(self, view: View, patches: Patches, intercepted: _Intercepted) -> None:
        release = tuple(int(part) for part in os.uname().release.partition("-")[0].split(".")[:2])
        if syscalls.ARCHITECTURE is None or release < _MIN_KERNEL:
            raise OSError("it needs Linux 5.9 on x86-64 or AArch64")
        _load_unwinder()
        self._view, self._patches = view, patches
        self._tasks: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        _thread.start_new_thread(self._work, ())
        try:
            listener = self.run(functools.partial(_install_filter, intercepted))
        except OSError:
            self.close()
            raise
        _thread.start_new_thread(self._serve, (_Listener(listener),))

    def run(self, function: Callable[[], Any], *, blocks: bool = False) -> Any:
        result: Future[Any] = Future()
        # A program inherits the signal mask of the thread that starts it. `multiprocessing` blocks SIGTERM while it
        # starts its resource tracker, and a pool could never end workers that had that mask too.
        blocked_signals = signal.pthread_sigmask(signal.SIG_BLOCK, ())

        def task() -> None:
            try:
                signal.pthread_sigmask(signal.SIG_SETMASK, blocked_signals)
                result.set_result(function())
            except BaseException as error:
                result.set_exception(error)

        self._tasks.put((lambda: _thread.start_new_thread(task, ())) if blocks else task)
        return result.result()

    def close(self) -> None:
        self._tasks.put(None)

    def _work(self) -> None:
        while (task := self._tasks.get()) is not None:
            task()

    def _serve(self, listener: _Listener) -> None:
        """Answer calls until no process has the filter any more, or the listener is closed."""
        poller = select.poll()
        poller.register(listener.descriptor, select.POLLIN)
        while poller.poll()[0][1] & select.POLLIN and listener.is_open:
            with contextlib.suppress(OSError):  # the caller was killed or interrupted
                self._answer(listener.descriptor)
        listener.close()

    def _answer(self, listener: int) -> None:
        notification = bytearray(_NOTIFICATION.size)
        fcntl.ioctl(listener, _RECEIVE, notification)
        identifier, pid, _, number, _, _, *arguments = _NOTIFICATION.unpack(notification)

        def add_descriptor(descriptor: int, flags: int) -> int:
            request = bytearray(struct.pack("QIIII", identifier, 0, descriptor, 0, flags & os.O_CLOEXEC))
            return fcntl.ioctl(listener, _ADD_DESCRIPTOR, request)

        result, code = None, 0
        try:
            if number in (syscalls.CONNECT, syscalls.SEND_TO):
                if guard.is_active() and (peer := syscalls.destination(pid, number, arguments)) is not None:
                    guard.before_program_contact(peer)
            elif self._patches.active:
                result = syscalls.SystemCall(self._view, pid, number, arguments, add_descriptor).perform()
        except Exception as error:  # the caller waits for an answer in any case
            result, code = 0, getattr(error, "errno", None) or errno.EIO
        response = struct.pack("QqiI", identifier, result or 0, -code, _CONTINUE if result is None else 0)
        fcntl.ioctl(listener, _SEND, bytearray(response))


def _load_unwinder() -> None:
    """Load the library that glibc would load in the first `pthread_exit`.

    Python ends a thread that way during finalization. A filtered thread would then wait forever for an answer to its
    `open`, and hold the dynamic linker's lock, which the process needs to exit.
    """
    with contextlib.suppress(OSError):  # other C libraries do not need it
        ctypes.CDLL("libgcc_s.so.1")


def _install_filter(intercepted: _Intercepted) -> int:
    """Install the filter in the calling thread, and return the descriptor that receives its calls."""
    assert syscalls.ARCHITECTURE is not None
    identifier, seccomp, numbers = syscalls.ARCHITECTURE
    allow, notify = (_RETURN, 0, 0, _ALLOW), (_RETURN, 0, 0, _NOTIFY)
    code = [(_LOAD, 0, 0, 4), (_JUMP_IF_EQUAL, 1, 0, identifier), allow]
    if intercepted.writes:
        code += [(_LOAD, 0, 0, 16), (_JUMP_IF_EQUAL, 0, 1, kernel.UNFILTERED & 0xFFFFFFFF), allow]
        code += [(_JUMP_IF_EQUAL, 0, 3, kernel.FILTER_PROBE & 0xFFFFFFFF), (_LOAD, 0, 0, 0)]
        code += [(_JUMP_IF_EQUAL, 0, 1, syscalls.CLOSE), (_RETURN, 0, 0, _FAIL)]  # error 0 is a success
    code.append((_LOAD, 0, 0, 0))
    if intercepted.network:
        code += [(_JUMP_IF_EQUAL, 0, 1, syscalls.CONNECT), notify]
        address_length_offset = 16 + 8 * 5  # the length is 0 on a connected socket
        code += [(_JUMP_IF_EQUAL, 0, 4, syscalls.SEND_TO), (_LOAD, 0, 0, address_length_offset)]
        code += [(_JUMP_IF_EQUAL, 1, 0, 0), notify, allow]
    if intercepted.writes:
        code += [(_JUMP_IF_EQUAL, 0, 1, _SYS_OPENAT2), (_RETURN, 0, 0, _FAIL | errno.ENOSYS)]
    for number, name in numbers.items() if intercepted.writes else ():
        if not intercepted.reads and name in ("open", "openat"):
            flags_offset = 16 + 8 * (1 if name == "open" else 2)
            code += [(_JUMP_IF_EQUAL, 0, 4, number), (_LOAD, 0, 0, flags_offset)]
            code += [(_JUMP_IF_SET, 0, 1, WRITE_FLAGS), notify, allow]
        elif intercepted.reads or name not in syscalls.READS:
            code += [(_JUMP_IF_EQUAL, 0, 1, number), notify]
    code.append(allow)
    instructions = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in code))
    kernel.call("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    program = struct.pack("HP", len(code), ctypes.addressof(instructions))
    return kernel.call("syscall", seccomp, _SET_MODE_FILTER, _NEW_LISTENER, program)
