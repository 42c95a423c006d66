"""Input helpers for health sources: follow a log file or the kernel ring buffer, and fetch text from a URL or
file.

The log readers start at the end and yield each line once, when it is complete.
"""

from __future__ import annotations

import functools
import os
import ssl
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from keepstep.errors import UsageError
from keepstep.inputs.files import decode

MAX_LINE_BYTES = 8192
MAX_READ_BYTES = 1 << 20  # per poll; a burst is spread over several polls
MAX_RECORDS = 10_000


class FileLines:
    """Follows a file by name, across rotation by rename or by truncation, and while the file is missing."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor = -1
        self._partial = b""
        self._skipping = False  # discarding the rest of an overlong line

    def open(self) -> None:
        """Open the file and seek to its end. Raises OSError if it is unreadable."""
        self._descriptor = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        os.lseek(self._descriptor, 0, os.SEEK_END)

    def new(self) -> Iterator[str]:
        """Yield the lines completed since the last call."""
        if self._descriptor >= 0:
            if os.fstat(self._descriptor).st_size < os.lseek(self._descriptor, 0, os.SEEK_CUR):
                os.lseek(self._descriptor, 0, os.SEEK_SET)  # the file was truncated
                self._partial, self._skipping = b"", False
            # Finish the old file before starting a new one.
            yield from self._read()
        if self._replaced():
            if self._partial and not self._skipping:
                yield self._partial.decode("utf-8", "replace")  # this line will never be completed
            self._partial, self._skipping = b"", False
            self.close()
            try:
                self._descriptor = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            except OSError:
                return  # retry on the next poll
            yield from self._read()

    def close(self) -> None:
        """Close the file if it is open."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _replaced(self) -> bool:
        """Return whether the path now refers to another file and the old one has been read to its end."""
        try:
            current = os.stat(self._path)
        except OSError:
            return False
        if self._descriptor < 0:
            return True
        ours = os.fstat(self._descriptor)
        read_all = os.lseek(self._descriptor, 0, os.SEEK_CUR) >= ours.st_size
        return read_all and (current.st_dev, current.st_ino) != (ours.st_dev, ours.st_ino)

    def _read(self) -> Iterator[str]:
        left = MAX_READ_BYTES
        while left > 0 and (data := os.read(self._descriptor, min(left, 65536))):
            left -= len(data)
            *whole, self._partial = (self._partial + data).split(b"\n")
            for line in whole:
                if not self._skipping:
                    yield line[:MAX_LINE_BYTES].decode("utf-8", "replace")
                self._skipping = False
            if len(self._partial) > MAX_LINE_BYTES:
                if not self._skipping:
                    yield self._partial[:MAX_LINE_BYTES].decode("utf-8", "replace")
                self._partial, self._skipping = b"", True


class KernelRing:
    """Reads /dev/kmsg, one record per read. Records that were overwritten before being read are skipped."""

    def __init__(self, path: Path = Path("/dev/kmsg")) -> None:
        self._path = path
        self._descriptor = -1

    def open(self) -> None:
        """Open and seek to the end. Raises OSError without permission (CAP_SYSLOG, if dmesg is restricted)."""
        self._descriptor = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        os.lseek(self._descriptor, 0, os.SEEK_END)

    def new(self) -> Iterator[str]:
        """Yield the messages logged since the last call."""
        for _ in range(MAX_RECORDS):
            try:
                record = os.read(self._descriptor, MAX_LINE_BYTES)
            except BlockingIOError:
                return
            except BrokenPipeError:
                continue
            if not record:
                return
            _, _, text = record.decode("utf-8", "replace").partition(";")
            yield text.partition("\n")[0]

    def close(self) -> None:
        """Close the device if it is open."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


MAX_FETCH_BYTES = 16 << 20
TIMEOUT_S = 10.0


class HttpStatusError(OSError):
    """The server answered with an error `status`, and `text` as the body."""

    def __init__(self, status: int, reason: str, text: str) -> None:
        super().__init__(f"HTTP Error {status}: {reason}")
        self.status, self.text = status, text


def fetch_text(where: str) -> str:
    """Read text from a URL or local file, with size and time limits and without a proxy. Raises OSError."""
    if where.startswith(("http://", "https://")):
        return http_request("GET", where, _system_authorities())
    descriptor = os.open(where, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)  # a FIFO would block forever
    with os.fdopen(descriptor, "rb") as file:
        return _bounded(file.read(MAX_FETCH_BYTES + 1), where)


_system_authorities = functools.cache(ssl.create_default_context)


def http_request(
    method: str,
    url: str,
    tls: ssl.SSLContext,
    headers: Mapping[str, str] | None = None,
    json: Any = None,
    timeout_s: float = TIMEOUT_S,
) -> str:
    """Return the body of the response, within the limits of `fetch_text`. Raises OSError or HttpStatusError."""
    import httpx  # slow, and most sources do not need it

    until_s, data = time.monotonic() + timeout_s, bytearray()
    headers = {**(headers or {}), "Accept-Encoding": "identity"}  # the size limit is on the raw bytes
    try:
        with (
            httpx.Client(verify=tls, trust_env=False, timeout=timeout_s, max_redirects=10) as client,
            client.stream(
                method, url, headers=headers, json=json, follow_redirects=method == "GET"
            ) as answer,
        ):
            for part in answer.iter_raw():
                data += part
                if len(data) > MAX_FETCH_BYTES:
                    break
                if time.monotonic() > until_s:
                    raise TimeoutError(f"reading {url} timed out after {timeout_s:g} s")
    except (httpx.HTTPError, httpx.InvalidURL) as error:
        cause: BaseException | None = error
        while cause is not None and not isinstance(cause, OSError):  # callers inspect TLS errors
            cause = cause.__cause__ or cause.__context__
        raise cause or OSError(f"{url}: {error!r}") from None
    text = _bounded(bytes(data), url)
    if not answer.is_success:
        raise HttpStatusError(answer.status_code, answer.reason_phrase, text)
    return text


def _bounded(data: bytes, where: str) -> str:
    if len(data) > MAX_FETCH_BYTES:
        raise OSError(f"{where} is larger than {MAX_FETCH_BYTES >> 20} MiB")
    try:
        return decode(data, where)
    except UsageError:  # a stray byte in one label must not hide every reading
        return data.decode("utf-8-sig", "replace")
