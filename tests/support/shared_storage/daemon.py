"""The process of one client. It takes requests from the kernel, and a test's commands from its standard input."""

from __future__ import annotations

import ctypes
import errno
import json
import os
import resource
import sys
import threading
import time
from collections import Counter

from tests.support.polling import readable
from tests.support.shared_storage.behavior import Behavior
from tests.support.shared_storage.operations import Operations
from tests.support.shared_storage.protocol import OPERATIONS, Device, Request

_LOCK_POLL_S = 0.01
_libc = ctypes.CDLL(None)


class Daemon:
    def __init__(self, device: Device, root: str, behavior: Behavior) -> None:
        self._device = device
        self._latency_s = behavior.latency_s
        self._operations = Operations(device, root, behavior)
        self._hangs = False
        self._has_power = True
        self._errors: dict[str, int] = {}
        self._counts: Counter[str] = Counter()
        self._lock_waiters: dict[int, Request] = {}

    def run(self) -> None:
        while True:
            # A process can be killed only while its request is unread, so a hang reads none.
            sources = [sys.stdin] if self._hangs else [sys.stdin, self._device]
            ready = readable(sources, _LOCK_POLL_S if self._lock_waiters else None)
            if sys.stdin in ready:
                if not (line := sys.stdin.readline()):
                    return
                print(json.dumps(self._obey(json.loads(line))), flush=True)
            elif ready and (request := self._device.receive()):
                self._dispatch(request)
            for serial in list(self._lock_waiters):
                self._answer(self._lock_waiters.pop(serial))

    def _obey(self, command: list) -> object:
        match command:
            case ["hang"]:
                self._hangs = True
            case ["fail", operations, error]:
                assert set(operations) <= set(OPERATIONS.values()), operations
                self._errors.update(dict.fromkeys(operations, error))
            case ["resume"]:
                self._hangs = False
                self._errors.clear()
            case ["lose_power"]:
                self._operations.lose_power()
                self._has_power = False
                self._hangs = False
            case ["requests"]:
                counts = self._counts
                self._counts = Counter()
                return counts
        return None

    def _dispatch(self, request: Request) -> None:
        if request.operation is None:
            self._device.reply(request.serial, errno.ENOSYS)
        elif request.operation in ("forget", "batch_forget"):  # these have no reply
            getattr(self._operations, request.operation)(request)
        elif request.operation == "interrupt":
            if waiter := self._lock_waiters.pop(*request.fields("Q"), None):
                self._device.reply(waiter.serial, errno.EINTR)
        else:
            self._counts[request.operation] += 1
            self._answer(request)

    def _answer(self, request: Request) -> None:
        error = self._errors.get(request.operation, 0) if self._has_power else errno.EIO
        body = b""
        if not error:
            # The server checks permissions, and new files belong to the caller.
            _libc.setfsuid(request.uid)
            _libc.setfsgid(request.gid)
            try:
                body = getattr(self._operations, request.operation)(request) or b""
            except OSError as failure:
                error = failure.errno
            finally:
                _libc.setfsuid(0)
        if request.operation == "setlkw" and error == errno.EAGAIN:
            self._lock_waiters[request.serial] = request
            return
        outdated = self._operations.outdated_names(request.node) if request.operation == "opendir" else []
        if outdated or self._latency_s:
            threading.Thread(
                target=self._reply_later, args=(request, outdated, error, body), daemon=True
            ).start()
        else:
            self._device.reply(request.serial, error, body)

    def _reply_later(self, request: Request, outdated: list[str], error: int, body: bytes) -> None:
        time.sleep(self._latency_s)
        for name in outdated:
            self._device.invalidate_name(request.node, name)
        self._device.reply(request.serial, error, body)


if __name__ == "__main__":
    descriptor, root, switches = sys.argv[1:]
    os.umask(0)  # the kernel has applied the caller's
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    Daemon(Device(int(descriptor)), root, Behavior(**json.loads(switches))).run()
