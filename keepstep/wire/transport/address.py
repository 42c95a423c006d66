"""Formats and parses HOST:PORT addresses, with IPv6 hosts in brackets. Host names are not resolved."""

from __future__ import annotations


def format_address(host: str, port: int) -> str:
    """Return "host:port", with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address(address: str) -> tuple[str, int]:
    """Parse the result of `format_address`. Raises ValueError, also for an IPv6 host without brackets."""
    host, separator, port_text = address.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    bare = host[1:-1] if bracketed else host
    digits = port_text.isascii() and port_text.isdecimal() and len(port_text) <= 5
    if (
        not separator
        or not bare
        or not digits
        or not 0 < int(port_text) < 65536
        or bracketed != (":" in bare)
        or any(character in bare for character in "[]/ \t\r\n")
    ):
        raise ValueError(f"not an address: {address!r:.100} (expected HOST:PORT, or [HOST]:PORT for IPv6)")
    return bare, int(port_text)
