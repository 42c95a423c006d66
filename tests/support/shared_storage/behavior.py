"""The switches of one client."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class Behavior:
    """By default, a client differs from a local disk only in having its own page cache."""

    #: How long names, their absence and attributes are cached. As on NFS, opening a file or a directory renews them.
    cache_s: int = 0
    latency_s: float = 0.0
    #: True if locks span clients, "local" as with NFS's `nolock`, and False as with Lustre's `noflock`.
    #: A directory's `flock` is always local.
    locks: bool | Literal["local"] = True
    #: A loss of power drops what was appended since the last `fsync` or close.
    write_back: bool = False
    #: False if, with `write_back`, only `fsync` makes data safe (Lustre).
    flushes_at_close: bool = True
    #: Removing a file that this client has open leaves `.nfsXXXX` until it is closed (NFS).
    silly_rename: bool = False
    #: An open file gives ESTALE once its last name is removed (NFS).
    stale_handles: bool = False
    #: False if reads through an overlay give ESTALE (GPFS).
    overlays: bool = True
    #: File times have no fraction (Lustre).
    whole_seconds: bool = False

    # The rest describes mounted buckets.
    hard_links: bool = True
    renames: bool = True
    #: False if each client makes up its own inode numbers.
    stable_inodes: bool = True
    #: Other clients see a new file only after `fsync` or close. All but the first to create a name then get ESTALE.
    private_until_close: bool = False
    #: The permissions that every regular file shows, whatever `chmod` has asked for.
    fixed_mode: int | None = None
