"""Records which parts of pools are one object, and restores that.

A part may also be a node of the snapshot (an alias), or occur again in the same or in another pool (a link).
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence, Set
from itertools import chain
from typing import Any

from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.large_data.pools import ItemPool, PickledChunk, data_page, page_data


class SharedParts:
    """The aliases and links of a heap's pools. Each update costs time only for what is new."""

    def __init__(self) -> None:
        self._aliases: dict[ItemPool, list[int]] = {}
        # By the pool that gets objects, and then the pool that has them: pairs of their positions in both.
        self._links: dict[ItemPool, dict[ItemPool, PickledChunk]] = {}

    def new_addresses(self, pools: Sequence[ItemPool]) -> Iterator[Set[int]]:
        """Yield the addresses of the parts that the next update will see for the first time."""
        for pool in pools:
            yield pool.parts.exchanged if pool in self._aliases else pool.parts.index.keys()

    def update(self, pools: Sequence[ItemPool], keys: Set[int], added: set[int]) -> None:
        """Follow a walk, which has reached `pools` and the addresses `keys`, of which `added` are new."""
        known = self._aliases
        self._aliases = {}
        for pool in pools:
            exchanged = pool.parts.exchanged
            candidates = keys & added.union(known[pool], exchanged) if pool in known else keys
            self._aliases[pool] = sorted(pool.parts.index.keys() & candidates)
            if exchanged and any(
                other.parts.index.keys() & exchanged for other in pools if other is not pool
            ):
                self._links.clear()
            exchanged.clear()
        if self._links.keys() != self._aliases.keys():
            self._update_links(pools)

    def aliases(self) -> tuple[tuple[int, int, int], ...]:
        """Return `SnapshotHeader.aliases`."""
        return tuple(
            (key, id(pool), pool.parts.index[key]) for pool, keys in self._aliases.items() for key in keys
        )

    def links(self) -> tuple[tuple[int, int, bytes], ...]:
        """Return `SnapshotHeader.links`."""
        return tuple(
            (id(pool), id(source), pairs.digest)
            for pool, sources in self._links.items()
            for source, pairs in sources.items()
        )

    def pages(self) -> list[bytes]:
        """Return the pages that `links` refers to."""
        return [pairs.page for sources in self._links.values() for pairs in sources.values() if pairs.page]

    def _update_links(self, pools: Sequence[ItemPool]) -> None:
        # A replacement builds the pools that are not stored, and shares their parts as the rank did.
        # So they come first and need no links.
        ordered = sorted(pools, key=lambda pool: (bool(pool.pages), pool.serial))
        known = self._links if all(pool in self._links or pool.pages for pool in pools) else {}
        valid = {pool: links for pool, links in known.items() if links.keys() <= self._aliases.keys()}
        outdated = {pool for pool in pools if pool.pages and pool not in valid}
        shared = _in_several_pools(outdated, pools)
        self._links = {
            pool: _links_of(pool, ordered[:number], shared) if pool in outdated else valid.get(pool, {})
            for number, pool in enumerate(ordered)
        }


def _in_several_pools(some: set[ItemPool], pools: Sequence[ItemPool]) -> set[int]:
    """Return the addresses in `some` pools that another has too, without comparing each pair of pools."""
    seen: set[int] = set()
    shared: set[int] = set()
    for pool in some:
        shared |= pool.parts.index.keys() & seen
        seen.update(pool.parts.index)
    return shared.union(*(pool.parts.index.keys() & seen for pool in pools if pool not in some))


def _links_of(pool: ItemPool, earlier: Sequence[ItemPool], shared: set[int]) -> dict[ItemPool, PickledChunk]:
    pairs: defaultdict[ItemPool, array[int]] = defaultdict(lambda: array("Q"))
    remaining = pool.parts.index.keys() & shared
    for first, *others in pool.parts.repeats.values():
        pairs[pool].extend(chain.from_iterable((position, first) for position in others))
    for source in earlier if remaining else ():
        for address in source.parts.index.keys() & remaining:
            for position in source.parts.positions_of(address):
                # The pickle of a detached chunk is outdated. What that chunk still holds is an alias in both pools.
                if source.parts.chunk_of(position) not in source.detached:
                    pairs[source].extend((pool.parts.index[address], position))
                    remaining.remove(address)
                    break
    return {source: data_page(positions.tobytes()) for source, positions in pairs.items()}


def restore_shared_parts(image: Image, obtain: Callable[[int], Any]) -> set[ItemPool]:
    """Make the parts of pools one object where they were one. Call it before any container is built.

    Args:
        obtain: Returns the object of a node, which may still be empty.

    Returns:
        The pools that have other objects now.
    """
    changed = set()
    for key, source_key, digest in image.header.links:
        if key in image.table and source_key in image.table:  # a resume may have replaced either
            positions = array("Q", bytes(page_data(image.data[digest])))
            objects = map(obtain(source_key).parts.at, positions[1::2])
            if obtain(key).parts.substitute(dict(zip(positions[::2], objects, strict=True))):
                changed.add(obtain(key))
    aliases: defaultdict[ItemPool, dict[int, Any]] = defaultdict(dict)
    for key, pool_key, position in image.header.aliases:
        if key in image.table and pool_key in image.table:
            aliases[obtain(pool_key)][position] = obtain(key)
    return changed | {pool for pool, objects in aliases.items() if pool.parts.substitute(objects)}
