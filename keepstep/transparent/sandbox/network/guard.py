"""Notices that the script is about to contact a service, before the service can.

Python's sockets are patched here. `sandbox.children` reports the connections of programs, and integrations report those
of native clients. A live rank has no guard, and a spare lifts its own when the job depends on it.
"""

from __future__ import annotations

import _thread
import contextlib
import functools
import os
import re
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from keepstep.errors import KeepstepError
from keepstep.patching.patches import Patches
from keepstep.transparent.sandbox.network import downloads
from keepstep.transparent.sandbox.network.downloads import CallerRole
from keepstep.transparent.sandbox.network.http_request import HttpRequest
from keepstep.transparent.sandbox.network.peers import ScriptListeners, SocketAddress, socket_inode
from keepstep.transparent.sandbox.originals import posix

_MAX_REQUEST_LINE_BYTES = 1 << 16
_MAX_PEER_BYTES = 512
_TLS_RECORD = re.compile(rb"[\x14-\x17]\x03[\x00-\x04]")
_CHILD_WAIT_S = 60.0
_POLL_S = 0.05
_UNCHECKED = frozenset({CallerRole.KEEPSTEP, CallerRole.READ_ONLY})


@dataclass(frozen=True, slots=True)
class ServiceContact:
    """A contact that takes place if the guard's handler returns.

    Attributes:
        can_wait: Whether the handler may block for any time. It may not if the contact is another process's, if an
            event loop's timeouts are running, or if the connection is open and so occupies the server.
        request: The name of the HTTP request that it is about to send, if it has got that far.
    """

    peer: str
    can_wait: bool
    request: str = ""


@dataclass(frozen=True, slots=True)
class _GuardOwner:
    """The process that runs the script, and the path of the pipe through which its children report."""

    pid: int
    pipe_path: str
    listeners: ScriptListeners


@dataclass(frozen=True, slots=True)
class _Connection:
    inode: int | None
    peer: SocketAddress


class _Guard:
    def __init__(
        self, owner: _GuardOwner, on_contact: Callable[[ServiceContact], None] | None, *, is_drill: bool
    ) -> None:
        self.owner = owner
        self.is_drill = is_drill
        self._on_contact = on_contact
        self._connections: dict[int, _Connection] = {}  # those whose data is checked, by descriptor
        patches = self.patches = Patches(removed_in_child=lambda: None)
        for name in ("connect", "connect_ex"):
            patches.method(socket.socket, name, self._connect)
        for name in ("send", "sendall"):
            patches.method(socket.socket, name, self._send)
        patches.method(socket.socket, "bind", self._bind)
        patches.method(socket.socket, "sendto", self._send_to)
        patches.method(socket.socket, "sendmsg", self._send_message)
        patches.on_import({"ssl": self._patch_tls})
        if is_drill:
            patches.on_import({"multiprocessing.spawn": self._patch_spawn})

    def _patch_tls(self, ssl: ModuleType) -> None:
        for name in ("send", "write"):
            self.patches.method(ssl.SSLSocket, name, self._send)
        self.patches.method(ssl.SSLObject, "write", self._encrypt)

    def _patch_spawn(self, spawn: ModuleType) -> None:
        """Guard the processes that `multiprocessing` starts without a fork. They unpickle this data first."""
        self.patches.function(
            spawn, "get_preparation_data", lambda original, name: original(name) | {"keepstep_guard": self}
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return _guard_spawned_process, (self.owner, downloads.ROLES)

    def _bind(self, original: Any, sock: socket.socket, address: Any) -> None:
        own = SocketAddress.from_argument(sock, address)
        if own is not None and own.port and not self.is_drill:
            self.report(f"port {own.port}", can_wait=True)
            if not self.patches.active:  # the spare has a rank now, and perhaps private ports
                socket.socket.bind(sock, address)
                return
        original(sock, address)
        self.owner.listeners.note_bound(sock, address)

    def _connect(self, original: Any, sock: socket.socket, address: Any) -> Any:
        peer = SocketAddress.from_argument(sock, address)
        roles = downloads.caller_roles()
        if peer is None or CallerRole.KEEPSTEP in roles:
            return original(sock, address)
        if sock.type == socket.SOCK_DGRAM or self._may_connect(roles):
            self._connections[sock.fileno()] = _Connection(socket_inode(sock.fileno()), peer)
        else:
            self._check(peer, roles, is_connected=False)
        return original(sock, address)

    def _may_connect(self, roles: set[CallerRole]) -> bool:
        """Return whether to let the requests decide. An idle spare cannot wait any more once it has connected."""
        if CallerRole.HTTP_CLIENT not in roles or CallerRole.OPTIONAL in roles:
            return False
        # An event loop connects in a task of its own, whose frames do not show the downloader.
        likely_download = {CallerRole.DOWNLOADER, CallerRole.READ_ONLY, CallerRole.EVENT_LOOP}
        return self.is_drill or bool(roles & likely_download)

    def _send(self, original: Any, sock: socket.socket, data: Any, *args: Any, **kwargs: Any) -> Any:
        self._check_data(sock, data)
        return original(sock, data, *args, **kwargs)

    def _send_to(self, original: Any, sock: socket.socket, *args: Any) -> Any:
        self._check_destination(sock, args[-1] if args else None)
        return original(sock, *args)

    def _send_message(self, original: Any, sock: socket.socket, buffers: Any, *args: Any) -> Any:
        buffers = list(buffers)
        match args:
            case (_, _, address) if address is not None:
                self._check_destination(sock, address)
            case _:
                self._check_data(sock, next(filter(len, buffers), b""))
        return original(sock, buffers, *args)

    def _encrypt(self, original: Any, tls: Any, data: Any) -> Any:
        """Check what an event loop sends over TLS. Its socket, which is not known here, sees only the records."""
        roles = downloads.caller_roles()
        start = _start_of(data)
        if not tls.server_side and not _only_reads(start, roles):
            _fail_if_optional(roles)
            self.report(tls.server_hostname or "a TLS server", can_wait=False, request=_name_of(start))
        return original(tls, data)

    def _check_destination(self, sock: socket.socket, address: Any) -> None:
        if (peer := SocketAddress.from_argument(sock, address)) is not None:
            self._check(peer, downloads.caller_roles(), is_connected=False)

    def _check_data(self, sock: socket.socket, data: Any) -> None:
        connection = self._connections.get(sock.fileno())
        if connection is None or connection.inode != socket_inode(sock.fileno()):
            return
        roles = downloads.caller_roles()
        start = _start_of(data)
        is_stream = sock.type != socket.SOCK_DGRAM
        if is_stream and (_TLS_RECORD.match(start) or _only_reads(start, roles)):
            return
        name = getattr(sock, "server_hostname", None)
        self._check(connection.peer, roles, is_connected=is_stream, name=name, request=_name_of(start))
        self._connections.pop(sock.fileno(), None)  # it is no service

    def _check(
        self,
        peer: SocketAddress,
        roles: set[CallerRole],
        *,
        is_connected: bool,
        name: str | None = None,
        request: str = "",
    ) -> None:
        if roles & _UNCHECKED or not self.owner.listeners.is_service(peer):
            return
        _fail_if_optional(roles)
        text = str(peer) if name in (None, peer.host) else f"{name} ({peer})"
        self.report(text, can_wait=not is_connected and CallerRole.EVENT_LOOP not in roles, request=request)

    def report(self, peer: str, *, can_wait: bool, request: str = "") -> None:
        """Return when the contact may take place."""
        if not self.patches.active:
            return
        if self._on_contact is not None and os.getpid() == self.owner.pid:
            self._on_contact(ServiceContact(peer, can_wait, request))
            return
        with contextlib.suppress(OSError):  # the owner has exited, or has lifted the guard
            pipe = posix.open(self.owner.pipe_path, os.O_WRONLY | os.O_NONBLOCK)
            os.write(pipe, os.fsencode(f"{peer}\t{request}")[: _MAX_PEER_BYTES - 1] + b"\n")
            os.close(pipe)
        # The owner ends its children with itself. Until then, the script must not see this one fail.
        deadline_s = time.monotonic() + _CHILD_WAIT_S
        while self.patches.active:
            if time.monotonic() > deadline_s:
                os._exit(1)
            time.sleep(_POLL_S)

    def await_child_report(self, reader: int) -> None:
        """Pass on the first contact of a child process. An empty line says that the guard was lifted."""
        if line := os.read(reader, _MAX_PEER_BYTES).partition(b"\n")[0]:
            peer, _, request = os.fsdecode(line).partition("\t")
            self.report(peer, can_wait=False, request=request)


def _start_of(data: Any) -> bytes:
    return bytes(memoryview(data).cast("B")[:_MAX_REQUEST_LINE_BYTES])


def _only_reads(data: bytes, roles: set[CallerRole]) -> bool:
    if CallerRole.OPTIONAL in roles:
        return False
    if not data or roles & _UNCHECKED:
        return True
    request = HttpRequest.parse(data)
    return request is not None and downloads.is_download_request(request, roles)


def _name_of(data: bytes) -> str:
    return str(HttpRequest.parse(data) or "")


def _fail_if_optional(roles: set[CallerRole]) -> None:
    if CallerRole.OPTIONAL in roles:
        # After an OSError, HTTP clients would still wait for the response.
        raise KeepstepError("Keepstep's spares and drills do not send this request")


_guard: _Guard | None = None


def _guard_spawned_process(owner: _GuardOwner, roles: dict[str, CallerRole]) -> None:
    global _guard
    downloads.ROLES.update(roles)
    _guard = _Guard(owner, None, is_drill=True)


def install(on_contact: Callable[[ServiceContact], None], scratch: str, *, is_drill: bool) -> None:
    """Guard this process and its children. Call it after entering the sandbox, and before the script starts.

    Args:
        on_contact: Called in this process, on any thread. It ends the process, or returns after `lift`.
        scratch: The sandbox's scratch directory.
        is_drill: Whether the guard is never lifted. Otherwise, binding a fixed port counts as a contact too.
    """
    global _guard
    folder = f"{scratch}/network"
    # The pipe is never closed, because a child may be about to write to it.
    pipe_path = f"{folder}/contacts"
    try:
        # Children with other privileges may not open this process's descriptors through /proc.
        posix.mkdir(folder)
        posix.mkfifo(pipe_path, 0o600)
        reader = writer = posix.open(pipe_path, os.O_RDWR)
    except OSError:  # the file system is full, or has no named pipes
        reader, writer = os.pipe()
        pipe_path = f"/proc/{os.getpid()}/fd/{writer}"
    owner = _GuardOwner(os.getpid(), pipe_path, ScriptListeners(os.getpid(), folder))
    _guard = _Guard(owner, on_contact, is_drill=is_drill)
    _guard.patches.on_remove(functools.partial(os.write, writer, b"\n"))
    _thread.start_new_thread(_guard.await_child_report, (reader,))


def lift() -> None:
    """Remove the guard, also from child processes."""
    if _guard is not None:
        _guard.patches.remove()


def is_active() -> bool:
    """Return whether this process must not contact services."""
    return _guard is not None and _guard.patches.active


def before_native_contact(peer: str) -> None:
    """Call before a native client connects to `peer`, which is a name for the user. Returns when it may."""
    if _guard is not None:
        _guard.report(peer, can_wait=True)


def before_native_connection(peer: SocketAddress) -> None:
    """Like `before_native_contact`, for an address on which the script itself may listen."""
    if _guard is not None and _guard.patches.active and _guard.owner.listeners.is_service(peer):
        _guard.report(str(peer), can_wait=True)


def is_multiprocessing_child(words: Sequence[str]) -> bool:
    """Return whether `multiprocessing` has made this command line, as for a fork server or a spawned process."""
    return any(
        word.startswith(("from multiprocessing.", "import sys; from multiprocessing.")) for word in words
    )


def watches_program(words: Sequence[str]) -> bool:
    """Return whether a program with this command line needs `before_program_contact`."""
    if _guard is None or not _guard.patches.active:
        return False
    has_own_guard = _guard.is_drill and is_multiprocessing_child(words)
    return not has_own_guard and not downloads.is_download_command(words)


def before_program_contact(peer: SocketAddress) -> None:
    """Call while a child program is blocked in a system call that would reach `peer`. Returns when it may."""
    if _guard is not None and _guard.owner.listeners.is_service(peer):
        _guard.report(str(peer), can_wait=False)
