"""Snapshots and their decoded form."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from keepstep.transparent.problems import Problem, RestoreError
from keepstep.transparent.snapshot.images.fields import ArrayMeta, Child, ImportLocation, variables_of
from keepstep.transparent.snapshot.images.nodes import HeapNode, Table, links
from keepstep.transparent.snapshot.images.pages import DATA, HEADER, NODES, ORIGINS, pack, unpack
from keepstep.transparent.snapshot.stored_names import current_location, current_name

DIGEST_BYTES = 16
#: In a pool, positions below this are those of items. Each chunk has as many more for the objects within its items.
CHUNK_POSITIONS = 1 << 32
#: Version 1, of release 0.2.0, has no `HeapNode.held`, and takes more objects for process-local.
#: Version 2, of release 0.3.0, lacks some fields of process-local objects.
#: Version 3, of release 0.4.0, lacks memory maps, the inner parts of pools, and the state of code in no module.
VERSION = 4
#: The `meta` of a memoryview that is process-local in snapshots without memory maps.
ONCE_LOCAL = "once local"


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The result of a capture.

    Attributes:
        pages: Self-contained together. An unchanged page is the same object as in the last snapshot.
        site: Identifies the call stack. Equal across processes.
        problems: If there are any, the snapshot cannot be restored.
        native: How many reachable objects a restore cannot build, by name.
        omissions: What a restore would lose, with the paths. It would then not be known to be exact.
    """

    pages: tuple[bytes, ...]
    site: str
    problems: tuple[Problem, ...]
    native: Counter[str]
    omissions: tuple[str, ...] = ()


class SnapshotHeader(NamedTuple):
    """The first page of a snapshot.

    Attributes:
        root: The key of the node from which all others are reached.
        number: Counts the captures, across replacements.
        established: The last capture whose objects are restored in place.
        unstored: How many pools that were too large to store have been built since the first capture.
        aliases: (key, pool's key, position) for each node that is also a part of a pool. See `PoolParts`.
        unchecked: The keys of the containers whose pools this capture has not checked whole.
        omissions: `Snapshot.omissions`.
        memory_maps: A stored `MemoryMap` for each process that the nodes come from. None up to release 0.4.0.
        links: (pool's key, source pool's key, digest) for the parts that occur several times in pools. The page
            of that digest has pairs of positions: in the pool, and in the source.
    """

    root: int
    site: str
    number: int
    established: int
    unstored: int
    aliases: tuple[tuple[int, int, int], ...]
    unchecked: tuple[int, ...] = ()
    version: int = 1
    omissions: tuple[str, ...] = ()
    memory_maps: tuple[Any, ...] | None = None
    links: tuple[tuple[int, int, bytes], ...] = ()


@dataclass(frozen=True, slots=True, eq=False)
class Image:
    """A decoded snapshot.

    Attributes:
        data: The pages of bulk data, by digest.
        origins: An identity that is equal across processes, for the keys that have one.
    """

    header: SnapshotHeader
    table: Table
    data: dict[bytes, bytes]
    origins: dict[int, bytes]

    @property
    def site(self) -> str:
        return self.header.site


def decode(pages: Sequence[bytes]) -> Image:
    """Decode authenticated pages.

    Raises:
        RestoreError: If they are not a whole snapshot.
    """
    try:
        header, encoded, data, origins = None, {}, {}, {}
        for page in pages:
            tag, body = page[:1], memoryview(page)[1:]
            if tag == HEADER:
                header = SnapshotHeader(*unpack(body))
            elif tag == NODES:
                encoded.update(unpack(body))
            elif tag == ORIGINS:
                origins = unpack(body)
            elif tag == DATA:
                data[bytes(body[:DIGEST_BYTES])] = page
        if header is None:
            raise ValueError("it has no header")
        table = _reachable(header.root, encoded)
        # A younger node has the address of an object that has died.
        valid = {
            key: origin for key, (origin, born) in origins.items() if key in table and table[key].born == born
        }
        return Image(header, table, data, valid)
    except (EOFError, KeyError, TypeError, ValueError) as error:
        raise RestoreError(f"the snapshot cannot be decoded: {error!r}") from error


def encode(image: Image) -> tuple[bytes, ...]:
    """The inverse of `decode`."""
    nodes = {key: pack(tuple(node)) for key, node in image.table.items()}
    origins = {key: (origin, image.table[key].born) for key, origin in image.origins.items()}
    return (
        HEADER + pack(tuple(image.header)),
        NODES + pack(nodes),
        *image.data.values(),
        ORIGINS + pack(origins),
    )


def without_data(pages: Sequence[bytes]) -> tuple[bytes, ...]:
    """Return the pages that a comparison needs. The nodes have digests of the bulk data."""
    return tuple(page for page in pages if page[:1] != DATA)


def without_roots(image: Image, labels: Collection[str]) -> Image:
    """Return `image` without these roots, and without the nodes that only they lead to."""
    root = image.table[image.header.root]
    kept = {label: child for label, child in variables_of(root).items() if label not in labels}
    table = {image.header.root: root._replace(meta=tuple(kept), children=list(kept.values()))}
    pending = links(table[image.header.root])
    while pending:
        if (key := pending.pop()) not in table:
            table[key] = image.table[key]
            pending += links(table[key])
    origins = {key: origin for key, origin in image.origins.items() if key in table}
    return Image(image.header, table, image.data, origins)


def in_version_of(own: Image, image: Image) -> Image:
    """Return `own` as the release that wrote `image` would have captured it, so that the two can be matched."""
    if image.header.version == VERSION:
        return own
    own = _without_newer_fields(own, image)
    if image.header.version > 1:
        return own
    local = {node.name for node in image.table.values() if node.kind == "local"}
    table = {}
    for key, node in own.table.items():
        name = f"{node.name} {ArrayMeta.of(node).shape}" if node.kind == "array" else node.name
        is_local = name in local and node.kind in ("array", "reduced", "rule")
        table[key] = (
            HeapNode("local", name, None, [], node.born, None) if is_local else node._replace(held=None)
        )
    return without_roots(replace(own, table=table), ())


def _without_newer_fields(own: Image, image: Image) -> Image:
    stored = {(node.name, name) for node in image.table.values() for name in node.held or ()}
    table = dict(own.table)
    for key, node in own.table.items():
        if node.meta == ONCE_LOCAL:
            table[key] = HeapNode("local", node.name, None, [], node.born, None)
        elif node.kind == "local" and node.children:
            table[key] = node._replace(children=[])
        elif node.held and node.kind in ("class", "local", "variables"):
            # Of a class or a module, only special names and labels are new.
            new_names = {name for name in node.held if node.kind == "local" or name.endswith(("__", ">"))}
            held = {
                name: child
                for name, child in node.held.items()
                if name not in new_names or (node.name, name) in stored
            }
            table[key] = node._replace(held=held or None)
    aliases = tuple(
        (key, pool, position) for key, pool, position in own.header.aliases if position < CHUNK_POSITIONS
    )
    return without_roots(replace(own, table=table, header=own.header._replace(aliases=aliases)), ())


def _with_current_names(node: HeapNode) -> HeapNode:
    """Follow what has moved within Keepstep since an earlier release wrote the node."""
    if (name := current_name(node.name)) == node.name:
        return node
    meta = node.meta
    if node.kind in ("class", "named"):
        location = ImportLocation.of(node)
        meta = current_location(location.module, location.qualname)
    # An owning global is in the module of its class. If the class has moved without it, the object is built anew.
    owner = None
    if node.owning_global is not None and name.startswith(f"{current_name(node.owning_global[0])}."):
        owner = (current_name(node.owning_global[0]), node.owning_global[1])
    return node._replace(name=name, meta=meta, owning_global=owner)


def _reachable(root: int, encoded: dict[int, bytes]) -> Table:
    table: Table = {}
    pending = [root]
    while pending:
        key = pending.pop()
        if key not in table:
            table[key] = node = _with_current_names(HeapNode(*unpack(encoded[key])))
            pending += links(node)
    return _without_plain_nodes(table)


def _without_plain_nodes(table: Table) -> Table:
    """Move the value of each plain node into the nodes that refer to it, which are changed in place.

    A plain value gets a node if it has taken the address of an object in an otherwise unchanged container.
    """
    plain_values = {key: node.meta for key, node in table.items() if node.kind == "plain"}
    if not plain_values:
        return table

    def inline_if_plain(child: Child) -> Child:
        if type(child) is not list:
            return child
        [key] = child
        return plain_values.get(key, child)

    others = {key: node for key, node in table.items() if key not in plain_values}
    for node in others.values():
        node.children[:] = [inline_if_plain(child) for child in node.children]
        if node.held:
            node.held.update({name: inline_if_plain(child) for name, child in node.held.items()})
    return others
