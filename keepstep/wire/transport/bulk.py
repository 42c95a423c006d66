"""A blocking connection for messages and large buffers, for use by one thread.

Without TLS, a buffer of any size takes one system call, during which the GIL is released. The timeout is set
in the kernel for that reason: with Python's own, every socket buffer would cost two round trips through the GIL.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import struct
import threading
from collections.abc import Iterator
from typing import Any, TypeVar

from keepstep.errors import WireError
from keepstep.wire import codec
from keepstep.wire.transport import framing

_Message = TypeVar("_Message")


class BulkConnection:
    """Owns a socket. Methods raise OSError or WireError, after which the connection is unusable."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._timeout_s: float | None = None
        self.aborted = False
        self._lock = threading.Lock()

    @property
    def socket(self) -> socket.socket:
        """The current socket."""
        if self._socket is None:
            raise ConnectionAbortedError("the connection is closed")
        return self._socket

    def attach(self, sock: Any) -> None:
        """Use `sock` from now on, which may not be connected yet. Raises OSError after `abort`."""
        with self._lock:
            self._socket = sock
            if self.aborted:
                raise ConnectionAbortedError("the connection is closed")

    def abort(self) -> None:
        """Unblock the owning thread. No more data is sent after this returns. Thread-safe."""
        with self._lock, contextlib.suppress(OSError):
            self.aborted = True
            # SSLSocket.shutdown would switch a concurrent send to plain text.
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Release the socket. Call it from the owning thread."""
        with self._lock:
            if self._socket is not None:
                self._socket.close()
                self._socket = None

    def set_timeout(self, timeout_s: float | None) -> None:
        """Limit the time without progress in each later call."""
        sock, self._timeout_s = self.socket, timeout_s
        if isinstance(sock, ssl.SSLSocket):
            sock.settimeout(timeout_s)
            return
        sock.settimeout(None)
        value = struct.pack("ll", *divmod(round((timeout_s or 0) * 1e6), 1_000_000))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, value)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, value)

    def send(self, data: bytes | memoryview) -> None:
        """Send bytes without a frame."""
        sock = self.socket
        left = memoryview(data).cast("B")
        with self._explained():
            while left:
                left = left[framing.retry_after_pause(sock.send, left) :]

    def receive_into(self, buffer: memoryview) -> None:
        """Fill `buffer`."""
        sock, done = self.socket, 0
        flags = 0 if isinstance(sock, ssl.SSLSocket) else socket.MSG_WAITALL
        with self._explained():
            while done < len(buffer):
                count = framing.retry_after_pause(sock.recv_into, buffer[done:], 0, flags)
                if count == 0:
                    raise ConnectionResetError
                done += count

    def send_frame(self, data: bytes) -> None:
        """Send one frame."""
        self.send(framing.frame(data))

    def receive_frame(self, limit_bytes: int = framing.MAX_FRAME_BYTES) -> bytes:
        """Return the next frame."""
        header = bytearray(framing.HEADER_BYTES)
        self.receive_into(memoryview(header))
        data = bytearray(framing.payload_length(header, limit_bytes))
        self.receive_into(memoryview(data))
        return bytes(data)

    def send_message(self, message: object) -> None:
        """Send one message."""
        self.send_frame(codec.encode(message))

    def receive_message(self, expected: type[_Message]) -> _Message:
        """Return the next message, which must have the type `expected`."""
        message = codec.decode(self.receive_frame())
        if not isinstance(message, expected):
            raise WireError(f"expected {expected.__name__}, got {type(message).__name__}")
        return message

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except (BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
            raise ConnectionResetError("the peer closed the connection") from None
        except (BlockingIOError, TimeoutError):
            if self._timeout_s is None:
                raise
            raise TimeoutError(f"no response for {self._timeout_s:g} s") from None
