"""Connects `http.client`, and so urllib, urllib3 and requests, with the `AnswerLog`.

A request that gets a recorded answer still opens its connection, which has no effect on a service. So an idle spare
waits there for its rank, and the client's objects end up as they were on the rank.
"""

from __future__ import annotations

import functools
import io
import os
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from keepstep.core.launch import MODEL_AWARE
from keepstep.patching.patches import Patches
from keepstep.transparent.sandbox.network import downloads, file_folders
from keepstep.transparent.sandbox.network.answers import PendingRequest, answer_log
from keepstep.transparent.sandbox.network.downloads import CallerRole
from keepstep.transparent.sandbox.network.exchanges import MAX_ANSWER_BYTES
from keepstep.transparent.sandbox.network.http_request import HttpRequest
from keepstep.transparent.sandbox.network.peers import ScriptListeners, SocketAddress
from keepstep.worker.process import mode

# An upload to a store takes several requests, which must be either all sent or all answered.
_UNRECORDED = frozenset(CallerRole) - {CallerRole.HTTP_CLIENT, CallerRole.EVENT_LOOP}


@dataclass(slots=True)
class _Sending:
    """A connection's current request.

    Attributes:
        request: None until its head is known.
        held: Its data so far, while a recorded answer may make sending it unnecessary.
    """

    request: HttpRequest | None = None
    pending: PendingRequest | None = None
    held: list[bytes] | None = None
    held_bytes: int = 0


# Snapshots would find an attribute of the connection.
_sending: weakref.WeakKeyDictionary[Any, _Sending] = weakref.WeakKeyDictionary()


@functools.cache
def install() -> None:
    """Patch `http.client` once it is imported. Call it in each process that runs the script's code."""
    patches = Patches()

    def patch(module: ModuleType) -> None:
        patches.method(module.HTTPConnection, "endheaders", _end_headers)
        patches.method(module.HTTPConnection, "send", _send)
        patches.method(module.HTTPConnection, "getresponse", _get_response)

    patches.on_import({"http.client": patch})


def _end_headers(original: Any, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    """The next call of `send` has the request's head."""
    if mode.chosen() != MODEL_AWARE and type(connection).__hash__ is object.__hash__:
        _sending[connection] = _Sending()
    return original(connection, *args, **kwargs)


def _current(connection: Any) -> _Sending | None:
    return _sending.get(connection) if type(connection).__hash__ is object.__hash__ else None


def _send(original: Any, connection: Any, /, data: Any) -> Any:
    sending = _current(connection)
    if sending is None or _opens_tunnel(data):
        return original(connection, data)
    is_head = sending.request is None
    if is_head:
        _begin(connection, sending, data)
    if (pending := sending.pending) is None:
        return original(connection, data)
    try:
        view = memoryview(data).cast("B")
    except TypeError:  # a file or an iterable, which only the client may consume
        view = None
    if not is_head:
        pending.add_body(os.urandom(4) if view is None else view)
    if view is not None and sending.held is not None and sending.held_bytes + len(view) <= MAX_ANSWER_BYTES:
        sending.held.append(bytes(view))
        sending.held_bytes += len(view)
        return None
    try:
        if is_head or sending.held is not None:
            _release(connection, sending)
        return original(connection, data)
    except Exception:
        pending.failed()
        raise


def _opens_tunnel(data: Any) -> bool:
    return type(data) is bytes and data.startswith(b"CONNECT ")


def _begin(connection: Any, sending: _Sending, head: Any) -> None:
    request = sending.request = HttpRequest.parse(head) if type(head) is bytes else None
    roles = downloads.caller_roles()
    if request is None or roles & _UNRECORDED or downloads.reads_from_store(request):
        del _sending[connection]
        return
    if connection.sock is None and connection.auto_open:
        connection.connect()
    if answer_log.covers_thread() and _reaches_service(connection.sock):
        sending.pending = answer_log.begin_request(request)
        sending.held = [] if sending.pending.may_be_answered else None


def _reaches_service(sock: Any) -> bool:
    """The script's own servers start anew in each process, and so must get their requests again."""
    try:
        peer = SocketAddress.from_argument(sock, sock.getpeername())
    except (OSError, AttributeError):  # it is broken, or a mock
        return False
    return peer is not None and _is_service(peer)


@functools.lru_cache(maxsize=256)
def _is_service(peer: SocketAddress) -> bool:
    return ScriptListeners(os.getpid(), folder=os.devnull).is_service(peer)


def _release(connection: Any, sending: _Sending) -> None:
    """Send what was held back, if anything, and have the rest sent at once."""
    assert sending.pending is not None
    held = sending.held or ()
    sending.held = None
    sending.pending.before_sending()
    for data in held:
        connection.sock.sendall(data)


def _get_response(original: Any, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    sending = _current(connection)
    if sending is None or sending.request is None:
        return original(connection, *args, **kwargs)
    del _sending[connection]
    pending = sending.pending
    answer = pending.recorded_answer() if pending is not None and sending.held is not None else None
    if answer is not None:
        response = _read_recorded(
            functools.partial(original, connection, *args, **kwargs), connection, answer
        )
        pending = None
    else:
        try:
            if sending.held is not None:
                _release(connection, sending)
            response = original(connection, *args, **kwargs)
        except Exception:
            if pending is not None:
                pending.failed()
            raise
    fields = list(response.headers.raw_items())
    headers = {name.lower(): value for name, value in fields}
    file_folders.note(sending.request, response.status, headers)
    if pending is not None and pending.begin_answer(response.status, headers, _head_of(response, fields)):
        if response.fp is None or response.length == 0:
            pending.end_answer()
        else:
            response.fp = _RecordedBody(response, pending)
    return response


def _head_of(response: Any, fields: list[tuple[str, str]]) -> bytes:
    lines = [f"HTTP/1.{response.version - 10} {response.status} {response.reason}"]
    lines += [f"{name}: {value}" for name, value in fields]
    return "\r\n".join([*lines, "", ""]).encode("latin-1", "replace")


@dataclass(frozen=True, slots=True)
class _RecordedSocket:
    answer: bytes

    def makefile(self, *args: Any, **kwargs: Any) -> io.BufferedReader[Any]:
        return io.BufferedReader(io.BytesIO(self.answer))


def _read_recorded(get_response: Callable[[], Any], connection: Any, answer: bytes) -> Any:
    """Let the client parse `answer` as if its socket had received it."""
    response_class = connection.response_class
    was_own = "response_class" in vars(connection)
    connection.response_class = lambda sock, *args, **kwargs: response_class(
        _RecordedSocket(answer), *args, **kwargs
    )
    try:
        return get_response()
    finally:
        del connection.response_class
        if was_own:
            connection.response_class = response_class


class _RecordedBody:
    """Stands for the file of a response, which the client closes at the body's end. urllib3 reads chunks from it."""

    def __init__(self, response: Any, pending: PendingRequest) -> None:
        self._file = response.fp
        self._response = weakref.ref(response)  # dropping an unread response must close it at once
        self._pending = pending
        self._is_recording = True
        self._pid = os.getpid()
        pending.on_segment_end = self._let_go

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def _let_go(self) -> None:
        """A snapshot must find the open socket."""
        self._is_recording = False
        self._pending.on_segment_end = None
        if (response := self._response()) is not None and response.fp is self:
            response.fp = self._file

    def _call(self, read: Callable[..., Any], *args: Any) -> Any:
        try:
            return read(*args)
        except OSError:
            if self._pid == os.getpid():
                self._pending.failed()
            raise

    def _noted(self, data: Any) -> Any:
        if data and self._is_recording:
            self._pending.add_answer(data)
        return data

    def read(self, *args: Any) -> Any:
        return self._noted(self._call(self._file.read, *args))

    def read1(self, *args: Any) -> Any:
        return self._noted(self._call(self._file.read1, *args))

    def readline(self, *args: Any) -> Any:
        return self._noted(self._call(self._file.readline, *args))

    def readinto(self, buffer: Any) -> Any:
        count = self._call(self._file.readinto, buffer)
        self._noted(memoryview(buffer).cast("B")[: count or 0])
        return count

    def close(self) -> None:
        self._file.close()
        self._pending.on_segment_end = None
        if self._pid == os.getpid():  # a forked child closes its copy too
            self._pending.end_answer()
