"""Chooses which hosts probe each other."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping

RINGS = 4
MESH_DEGREE = 2 * RINGS


def choose_peers(hosts: Iterable[str]) -> Mapping[str, tuple[str, ...]]:
    """Return up to `MESH_DEGREE` peers for each host. The relation is symmetric and connects all hosts.

    A small fleet is fully meshed. A larger one is arranged in several rings, each ordered by another hash of
    the names, and a host probes its neighbours. The union is a random graph, so its diameter is logarithmic,
    and a host that joins or leaves only affects its own peers.
    """
    names = sorted(set(hosts))
    if len(names) <= MESH_DEGREE + 1:
        return {host: tuple(peer for peer in names if peer != host) for host in names}
    peers: dict[str, set[str]] = {host: set() for host in names}
    for ring in range(RINGS):
        order = [host for _, host in sorted((_position(host, ring), host) for host in names)]
        for host, following in zip(order, order[1:] + order[:1], strict=True):
            peers[host].add(following)
            peers[following].add(host)
    return {host: tuple(sorted(peers[host])) for host in names}


def _position(host: str, ring: int) -> bytes:
    return hashlib.blake2b(host.encode(errors="surrogatepass"), digest_size=8, salt=bytes([ring])).digest()
