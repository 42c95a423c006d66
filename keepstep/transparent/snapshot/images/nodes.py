"""The table that a snapshot consists of: one node per object, keyed by the object's address."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from keepstep.transparent.snapshot.images.fields import (
    BoxChildren,
    BoxMeta,
    HistoryChildren,
    HistoryState,
    variables_of,
)
from keepstep.worker.process import native

_SCALARS = frozenset({type(None), bool, int, float, complex, type(...)})
MAX_INLINE_TEXT = 8192
_MAX_INLINE_ITEMS, _MAX_INLINE_DEPTH = 16, 3
_MIN_ADDRESS, _MAX_ADDRESS, _ALIGNMENT = 1 << 32, 1 << 48, 8

#: Kinds that describe an object by its class, attributes, slots and items.
BOXES = ("box", "history", "large")
#: The name of a node whose object the `detach` of a `Heap` has taken over.
DETACHED = "detached"
#: Kinds whose `meta` names their children.
SCOPES = ("scope", "variables")
#: The bases of the boxes whose items are keys and values in turn.
MAPPINGS = ("dict", "OrderedDict", "defaultdict")


class HeapNode(NamedTuple):
    """One object.

    Attributes:
        kind: How the object is captured and restored. See `kinds`.
        name: What the object is, usually its type. Objects with different names never stand for each other.
        meta: Plain values, whose meaning depends on the kind. Read them, and `children`, through `fields`.
        children: What the object refers to: plain values, and `[key]` for other nodes.
        born: The number of the first capture that held the object.
        owning_global: The library global that holds the object, as (module, name), if one is known.
        held: More children, by name: attributes and fields that are set once all objects have been built.
        identities: Which object each inline string, bytes or tuple among the children is. See `sharing`.
    """

    kind: str
    name: str
    meta: Any
    children: list[Any]
    born: int
    owning_global: tuple[str, str] | None
    held: dict[str, Any] | None = None
    identities: dict[int, Any] | None = None


Table = dict[int, HeapNode]


def is_inline(value: object, depth: int = 0) -> bool:
    """Return whether `value` is small and immutable, and so is stored in the nodes that refer to it."""
    cls: Any = type(value)
    if cls in _SCALARS:
        return True
    if cls is str or cls is bytes:
        return len(value) <= MAX_INLINE_TEXT  # type: ignore[arg-type]
    if cls is not tuple or depth == _MAX_INLINE_DEPTH or len(value) > _MAX_INLINE_ITEMS:  # type: ignore[arg-type]
        return False
    return all(is_inline(item, depth + 1) for item in value)  # type: ignore[attr-defined]


def split_children(children: Iterable[Any]) -> tuple[list[Any], list[int]]:
    """Return `children` in the form that a node stores, and the keys among them."""
    if native.fast_checks is not None:
        limits = MAX_INLINE_TEXT, _MAX_INLINE_ITEMS, _MAX_INLINE_DEPTH
        parts: tuple[list[Any], list[int]] = native.fast_checks.split_children(children, *limits)
        return parts
    stored, links = [], []
    for child in children:
        cls = type(child)
        if cls in _SCALARS or (
            len(child) <= MAX_INLINE_TEXT
            if cls is str
            else (cls is tuple or cls is bytes) and is_inline(child)
        ):
            stored.append(child)
        else:
            links.append(key := id(child))
            stored.append([key])
    return stored, links


def links(node: HeapNode) -> list[int]:
    """Return the keys of the nodes that `node` refers to."""
    children = [*node.children, *node.held.values()] if node.held else node.children
    return [child[0] for child in children if type(child) is list]


def is_address(value: object, table: Table) -> bool:
    """Return whether `value` is the `id()` of a captured object. Some libraries key their dicts by these."""
    return type(value) is int and value >= _MIN_ADDRESS and value in table


def has_address(value: object, table: Table) -> bool:
    """Like `is_address`, but also looks into an inline tuple."""
    if type(value) is tuple:
        return any(has_address(item, table) for item in value)
    return is_address(value, table)


def _may_hold_address(key: object) -> bool:
    """Unlike `has_address`, this is the same in two tables when the key is the `id()` of a dead object."""
    if type(key) is tuple:
        return any(map(_may_hold_address, key))
    return type(key) is int and _MIN_ADDRESS <= key < _MAX_ADDRESS and key % _ALIGNMENT == 0


def edges(node: HeapNode, table: Table) -> dict[Any, Any]:
    """Return the node's children by labels that are equal across processes.

    A label is a variable's name, a position, `("key", key)` for an item of a dict, or another tagged tuple.
    """
    labelled = _labelled_children(node, table)
    return labelled | node.held if node.held else labelled


def is_member(label: Any) -> bool:
    """Return whether a label numbers the objects in a set, whose order differs between processes."""
    return type(label) is tuple and label[0] == "member"


def with_edges(node: HeapNode, labelled: dict[Any, Any], held_names: Collection[str]) -> HeapNode:
    """The inverse of `edges`. Only labels that are names or plain keys may have been added or removed."""
    held = {name: child for name, child in labelled.items() if name in held_names}
    own = {label: child for label, child in labelled.items() if label not in held}
    children = list(own.values())
    if node.kind == "box":
        box_meta = BoxMeta.of(node)
        box = BoxChildren.of(node)
        head_length = len(box.head)
        if box_meta.is_set:
            children[head_length:] = box.items
        elif box_meta.base in MAPPINGS:
            del children[head_length:]
            for (tag, key), child in list(own.items())[head_length:]:
                if tag == "key":
                    children += key, child
                elif tag == "nth value":
                    children += own.get(("nth key", key), box.items[2 * key]), child
    identities = node.identities and {
        index: identity
        for index, identity in node.identities.items()
        if index < len(children) and children[index] is node.children[index]
    }
    meta = tuple(own) if node.kind in SCOPES else node.meta
    return node._replace(meta=meta, children=children, held=held or None, identities=identities)


def _labelled_children(node: HeapNode, table: Table) -> dict[Any, Any]:
    if node.kind in SCOPES:
        return variables_of(node)
    if node.kind not in BOXES:
        return {("part", i): child for i, child in enumerate(node.children)}
    meta = BoxMeta.of(node)
    labelled: dict[Any, Any] = dict(
        zip((("class",), ("attributes",), *meta.slot_names), node.children, strict=False)
    )
    if node.kind == "history":
        history = HistoryChildren.of(node)
        labelled.update((("part", i), block) for i, block in enumerate(history.blocks))
        items = history.newest_items
        sealed_items = HistoryState.of(node).sealed_items
    else:
        items = BoxChildren.of(node).items
        sealed_items = 0
    if node.kind == "large":
        labelled.update((("part", i), pool) for i, pool in enumerate(items))
    elif meta.is_set:
        objects = [item for item in items if type(item) is list or _may_hold_address(item)]
        labelled.update((("member", i), item) for i, item in enumerate(objects))
        labelled.update(
            (("key", item), True) for item in items if type(item) is not list and not _may_hold_address(item)
        )
    elif meta.base in MAPPINGS:
        for i, (key, value) in enumerate(zip(items[::2], items[1::2], strict=True)):
            if type(key) is list or _may_hold_address(key) or key != key:
                labelled["nth key", i], labelled["nth value", i] = key, value
            elif meta.base == "OrderedDict" and type(key) is int and _is_hook(value, table):
                labelled["nth value", i] = value
            else:
                labelled["key", key] = value
    else:
        labelled.update(enumerate(items, sealed_items))
    return labelled


def _is_hook(child: Any, table: Table) -> bool:
    """PyTorch keys hooks by a counter, which differs between processes if, as in FSDP, a set orders them."""
    node = table.get(child[0]) if type(child) is list else None
    return node is not None and (node.kind in ("function", "method") or node.name.endswith("._WrappedHook"))
