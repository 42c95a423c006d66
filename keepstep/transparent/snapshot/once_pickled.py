"""Lets the checkpoints of earlier releases refer to large objects that have a rule now, such as MuJoCo's models.

Those releases pickled such an object. If it came from the setup, they stored only the digest of a large pickle, and
a restore needs a pool of this process with that digest.
"""

from __future__ import annotations

from array import array
from dataclasses import replace

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.images.image import VERSION, Image
from keepstep.transparent.snapshot.images.nodes import HeapNode, links
from keepstep.transparent.snapshot.large_data.pools import Content, ItemPool


def pools_of_objects_with_rules(own: Image, image: Image) -> list[ItemPool]:
    """Pickle the objects of `own` whose types `image` has as digests. They must be alive."""
    if image.header.version == VERSION:
        return []
    singles = [node for node in image.table.values() if node.kind == "single"]
    unstored = {node.name for node in singles if not _page_digests(image.table[links(node)[0]])}
    keys = [
        key
        for key, node in own.table.items()
        if node.kind == "rule" and node.name.rpartition(".")[2] in unstored
    ]
    return [ItemPool(Content.SEALED, [obj], 1).encode(0) for obj in cpython.objects_at(array("Q", keys))]


def with_pools(own: Image, pools: list[ItemPool]) -> Image:
    """Return `own` with a node for each pool. The pools must stay alive for as long as the result is used."""
    nodes = {
        id(pool): HeapNode("pool", "data", (pool.digest, pool.content.value, pool.step, ()), [], 0, None)
        for pool in pools
    }
    return replace(own, table=own.table | nodes) if pools else own


def _page_digests(pool: HeapNode) -> tuple[bytes, ...]:
    return pool.meta[3]
