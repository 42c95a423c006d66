"""`HttpRequest`: the head of a request, as a client sends it."""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass

_REQUEST_LINE = re.compile(rb"([A-Z]+) (?:\w+://[^/ ]*)?(\S*) HTTP/1\.[01]\r\n")
_HOST = re.compile(rb"\r\nhost: *([^\r]*)", re.IGNORECASE)
_RANGE = re.compile(rb"\r\nrange: *([^\r]*)", re.IGNORECASE)
# Webhooks and bots have their secret in the path.
_LONG_WORD = re.compile(r"[\w:%=+-]{20,}")
_MAX_NAME_CHARS = 200


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """`server` is its Host header, and `target` its path with the query."""

    method: str
    server: str
    target: str
    byte_range: str = ""

    @classmethod
    def parse(cls, data: bytes) -> HttpRequest | None:
        """Return the request with which `data` starts, or None if it starts with something else."""
        if (line := _REQUEST_LINE.match(data)) is None:
            return None
        head = data.partition(b"\r\n\r\n")[0]
        host = _HOST.search(head)
        byte_range = _RANGE.search(head)
        return cls(
            method=line[1].decode(),
            server=host[1].decode("latin-1") if host else "",
            target=line[2].decode("latin-1"),
            byte_range=byte_range[1].decode("latin-1") if byte_range else "",
        )

    @property
    def path(self) -> str:
        return self.target.partition("?")[0]

    @property
    def is_read(self) -> bool:
        """Whether its method is one that downloads use. That alone does not make it repeatable."""
        return self.method in ("GET", "HEAD")

    @property
    def folder_key(self) -> bytes:
        """A digest of the server and of the path's first folder."""
        folder, slash, _ = self.path.removeprefix("/").partition("/")
        return _digest(self.server, folder if slash else "").encode()

    @property
    def endpoint_key(self) -> str:
        """A digest of everything but the query, the body and the other headers."""
        return _digest(self.method, self.server, self.path, self.byte_range)

    def __str__(self) -> str:
        """Name the request for the user, without the parts that may be secret."""
        return f"{self.method} {self.server}{_LONG_WORD.sub('...', self.path)}"[:_MAX_NAME_CHARS]


def _digest(*parts: str) -> str:
    return hashlib.blake2b("\n".join(parts).encode(), digest_size=8).hexdigest()
