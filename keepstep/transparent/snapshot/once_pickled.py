"""Lets the checkpoints of earlier releases refer to large objects that have a rule now, such as MuJoCo's models.

Those releases pickled such an object. If it came from the setup, they stored only the digest of a large pickle, and
a restore needs a pool of this process with that digest.
"""

from __future__ import annotations

from array import array
from dataclasses import replace

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.images.fields import PoolMeta, only_child
from keepstep.transparent.snapshot.images.image import VERSION, Image
from keepstep.transparent.snapshot.images.nodes import HeapNode
from keepstep.transparent.snapshot.large_data.pools import Content, ItemPool


def pools_of_objects_with_rules(own: Image, image: Image) -> list[ItemPool]:
    """Pickle the objects of `own` whose types `image` has as digests. They must be alive."""
    if image.header.version == VERSION:
        return []
    singles = [node for node in image.table.values() if node.kind == "single"]
    unstored = {node.name for node in singles if not _pool_of(node, image).page_digests}
    keys = [
        key
        for key, node in own.table.items()
        if node.kind == "rule" and node.name.rpartition(".")[2] in unstored
    ]
    return [ItemPool(Content.SEALED, [obj], 1).encode(0) for obj in cpython.objects_at(array("Q", keys))]


def with_pools(own: Image, pools: list[ItemPool]) -> Image:
    """Return `own` with a node for each pool. The pools must stay alive for as long as the result is used."""
    nodes = {}
    for pool in pools:
        meta = PoolMeta(pool.digest, pool.content.value, pool.step, page_digests=(), detached=[])
        nodes[id(pool)] = HeapNode("pool", "data", meta.stored(), [], 0, None)
    return replace(own, table=own.table | nodes) if pools else own


def _pool_of(single: HeapNode, image: Image) -> PoolMeta:
    [key] = only_child(single)
    return PoolMeta.of(image.table[key])
