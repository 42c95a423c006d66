"""Limits on the size of users' input. docs/reference/input.md lists them."""

from __future__ import annotations

KIB = 1 << 10
MIB = 1 << 20

MAX_SETTINGS_BYTES = MIB
MAX_PEM_BYTES = 16 * MIB  # certificates, keys and tokens
MAX_FAILOVER_STATE_BYTES = 16 * MIB
MAX_TRACE_BYTES = 64 * MIB
MAX_EVENTS_BYTES = 256 * MIB
MAX_TOPOLOGY_BYTES = 16 * MIB
MAX_TOPOLOGY_ITEMS = 1 << 18  # names, and separately links, after expanding hostlists
MAX_EXCLUSION_BYTES = 64 * KIB
MAX_EXCLUSIONS = 10_000  # files in --exclusions-dir
MAX_LINE_BYTES = MIB
MAX_NESTING = 64  # levels of arrays and tables in JSON and TOML
MAX_NUMBER_DIGITS = 100  # of an integer in JSON and TOML
MAX_VALUE_CHARS = 100  # of a typed duration, count, price or percentage


def format_bytes(size: int) -> str:
    """Return a limit as it appears in messages, such as "64 MiB"."""
    for unit, name in ((1 << 30, "GiB"), (MIB, "MiB"), (KIB, "KiB")):
        if size >= unit and size % unit == 0:
            return f"{size // unit} {name}"
    return f"{size:,} bytes"
