"""Matches the objects of two images by their paths, and finds where the images differ."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from keepstep.transparent.snapshot.images.fields import ArrayMeta, BoxMeta, PoolMeta, TensorMeta
from keepstep.transparent.snapshot.images.image import ONCE_LOCAL, Image
from keepstep.transparent.snapshot.images.nodes import (
    BOXES,
    DETACHED,
    SCOPES,
    HeapNode,
    edges,
    has_address,
    is_address,
    is_member,
)
from keepstep.transparent.snapshot.images.pages import pack

#: The labels of adopted globals among the roots start with this.
ADOPTED = "adopted "
_INTERCHANGEABLE = (*BOXES, "rule")  # which of these describes an object may depend on its history
_MAX_PATH_STEPS = 24
_ABSENT = "<absent>"
SHARED_OBJECT = "<a shared object>"  # the left side of a difference in identity alone


class Pair(NamedTuple):
    """Two nodes to which the same path leads. `label` is the last step of that path."""

    left: int
    right: int
    parent: Pair | None
    label: Any
    adopted: bool


@dataclass(frozen=True, slots=True)
class Difference:
    """A place at which two images differ.

    Attributes:
        kind: The kind of the node that holds the values, such as "box", "storage" or "rule".
        left: The first image's plain value, or a text that describes its object.
        owners: The names of the nodes along the path, which are mostly their types.
    """

    path: str
    kind: str
    left: object
    right: object
    owners: tuple[str, ...]


def alike(a: HeapNode, b: HeapNode) -> bool:
    """Return whether one node's object can stand for the other's."""
    if a.name != b.name:
        return _is_patched_in_one(a, b)
    return a.kind == b.kind or (a.kind in _INTERCHANGEABLE and b.kind in _INTERCHANGEABLE)


def _is_patched_in_one(a: HeapNode, b: HeapNode) -> bool:
    """Return whether both are one native function, whose name leads to a library's wrapper in only one process."""
    return {a.kind, b.kind} == {"local", "named"} and a.meta == b.meta


def pairs(
    left: Image,
    right: Image,
    *,
    skip: Callable[[HeapNode], bool] = lambda _: False,
    known: Mapping[int, int] | None = None,
) -> Iterator[Pair]:
    """Yield the pairs of nodes, shortest path first and adopted globals last. Members of sets have no path.

    Args:
        skip: Tells the nodes whose children are not matched.
        known: Pairs of keys that take precedence over what the paths say.
    """
    queue = deque([Pair(left.header.root, right.header.root, None, None, False)])
    later: list[Pair] = []
    seen: set[tuple[int, int]] = set()
    postponed: dict[int, Pair] = {}
    while queue or later:
        if not queue:
            queue, later = deque(later), []
        pair = queue.popleft()
        partner = pair.right if known is None else known.get(pair.left, pair.right)
        if partner != pair.right and id(pair) not in postponed:
            # The path's own pair still comes last, in case the object merely has the address of a known one.
            postponed[id(pair)] = pair
            later.append(pair)
            pair = pair._replace(right=partner)
        if (pair.left, pair.right) in seen:
            continue
        seen.add((pair.left, pair.right))
        yield pair
        ours, theirs = left.table[pair.left], right.table[pair.right]
        if not alike(ours, theirs) or skip(ours):
            continue
        others = edges(theirs, right.table)
        for label, child in edges(ours, left.table).items():
            other = others.get(label)
            if type(child) is list and type(other) is list and not is_member(label):
                if pair.parent is None and label.startswith(ADOPTED):
                    later.append(Pair(child[0], other[0], pair, label, True))
                else:
                    queue.append(Pair(child[0], other[0], pair, label, pair.adopted))


def trail(pair: Pair) -> list[Pair]:
    """Return the pairs from the root to `pair`."""
    steps: list[Pair] = []
    step: Pair | None = pair
    while step is not None:
        steps.append(step)
        step = step.parent
    return steps[::-1]


def format_path(steps: list[tuple[HeapNode, Any]]) -> str:
    """Return a path like `train().loader._queue`, given each node along it and the label that leads on."""
    parts: list[str] = []
    in_attributes = False
    for node, label in steps:
        if type(label) is str:
            parts.append(f".{label.removeprefix(ADOPTED).replace(':', '.')}")
        elif type(label) is int:
            parts.append(f"[{label}]")
        elif label[0] == "key":
            parts.append(f".{label[1]}" if in_attributes else f"[{label[1]!r:.40}]")
        elif label[0] in ("member", "nth key", "nth value"):
            parts.append(f"<{label[0].removeprefix('nth ')} {label[1]}>")
        elif label[0] == "class":
            parts.append(".__class__")
        elif node.kind in ("generator", "function"):
            parts.append(f"<in {node.name}>")
        in_attributes = label == ("attributes",)
    if len(parts) > _MAX_PATH_STEPS:
        parts[_MAX_PATH_STEPS // 2 : -_MAX_PATH_STEPS // 2] = ["..."]
    return "".join(parts).removeprefix(".").removeprefix("__main__.")


def routes(
    root: int, node_at: Callable[[int], HeapNode], keys: Collection[int], *, adopted: bool = True
) -> dict[int, list[tuple[int, Any]]]:
    """Return the shortest route to each of `keys` that is reachable, as (key, label) of each step.

    Args:
        adopted: Whether a route may start at an adopted global. Other routes are preferred.
    """
    parents: dict[int, tuple[int, Any] | None] = {root: None}
    missing, queue = set(keys) - {root}, deque([root])
    later: list[tuple[int, Any]] = []
    while missing and (queue or later):
        if queue:
            parent = queue.popleft()
            found = [(c[0], label) for label, c in edges(node_at(parent), {}).items() if type(c) is list]
            if parent == root:
                later = [step for step in found if adopted and step[1].startswith(ADOPTED)]
                found = [step for step in found if not step[1].startswith(ADOPTED)]
        else:
            parent, found, later = root, later, []
        for key, label in found:
            if key not in parents:
                parents[key] = parent, label
                missing.discard(key)
                queue.append(key)
    result = {}
    for key in (key for key in keys if key in parents):
        steps, step = [], parents[key]
        while step is not None:
            steps.append(step)
            step = parents[step[0]]
        result[key] = steps[::-1]
    return result


def paths(root: int, node_at: Callable[[int], HeapNode], keys: Collection[int]) -> dict[int, str]:
    """Return the shortest path to each of `keys` that is reachable."""
    return {
        key: format_path([(node_at(parent), label) for parent, label in route])
        for key, route in routes(root, node_at, keys).items()
    }


def difference_at(image: Image, pair: Pair, label: Any, left: object, right: object) -> Difference:
    """Return a difference in the left node of `pair`, which belongs to `image`, or in its child `label`."""
    steps = trail(pair)
    nodes = [image.table[step.left] for step in steps]
    labels = [*(step.label for step in steps[1:]), *([] if label is None else [label])]
    path = format_path(list(zip(nodes, labels, strict=False)))
    return Difference(path, nodes[-1].kind, left, right, tuple(node.name for node in nodes))


def compare(a: Image, b: Image, *, after_restore: bool = False) -> list[Difference]:
    """Return the places at which two images differ.

    Args:
        after_restore: `b` is the result of restoring `a`. Ignore what is not the heap's to restore: the
            contents of storages, the state of native objects, and modules that only `b` has imported.
    """
    found: list[Difference] = []
    partners: dict[int, int] = {}

    def report(pair: Pair, label: Any, left: object, right: object) -> None:
        found.append(difference_at(a, pair, label, left, right))

    for pair in pairs(a, b, skip=lambda node: after_restore and _is_opaque(node)):
        ours, theirs = a.table[pair.left], b.table[pair.right]
        if "unread" in (ours.name, theirs.name) or (
            after_restore and (_is_opaque(ours) or theirs.kind == "rule")
        ):
            continue
        if _is_patched_in_one(ours, theirs):
            continue
        if not alike(ours, theirs):
            report(pair, None, f"<{ours.name}>", f"<{theirs.name}>")
        elif ours.kind != theirs.kind or pack(essence_of(ours)) != pack(essence_of(theirs)):
            report(pair, None, essence_of(ours), essence_of(theirs))
        elif _is_mutable(ours) and partners.setdefault(pair.left, pair.right) != pair.right:
            report(pair, None, SHARED_OBJECT, "<a separate object>")
        elif not (after_restore and pair.parent is None):
            for label, left, right in _different_children(ours, theirs, a, b):
                report(pair, label, left, right)
    return found


def differences(a: Image, b: Image) -> list[str]:
    """Return the paths at which two images differ."""
    return list(dict.fromkeys(difference.path for difference in compare(a, b)))


def _is_opaque(node: HeapNode) -> bool:
    """Return whether other code restores the node's state, and may hold it in another form."""
    if node.kind == "reduced":
        return not node.name.startswith(("iterator", "builtins.", "itertools.", "numpy.random."))
    if node.kind == "tensor":
        return TensorMeta.of(node).graph is not None  # its graph may have been replaced by one that raises
    if node.kind == "stored":
        return node.name == DETACHED
    if node.kind == "array":
        return ArrayMeta.of(node).form == "stored"
    return node.kind in ("rule", "single", "storage")


def essence_of(node: HeapNode) -> object:
    """Return the part of `meta` that is equal for equal objects."""
    if node.kind in SCOPES or node.kind in ("code", "single") or node.meta == ONCE_LOCAL:
        return None
    if node.kind in BOXES:
        box = BoxMeta.of(node)
        if box.is_set:
            return box.base, box.slot_names  # the hashes of objects differ between processes
        return tuple(box) if node.kind == "history" else node.meta
    if node.kind == "array" and (array := ArrayMeta.of(node)).strides is not None:
        # NumPy chooses the strides that lead to no second item, and differently for each way to build an array.
        axes = zip(array.strides, array.shape, strict=True)
        used_strides = tuple(stride for stride, length in axes if length > 1 and all(array.shape))
        return tuple(array._replace(strides=used_strides))
    if node.kind == "pool":
        return PoolMeta.of(node).digest
    if node.kind == "tensor":
        return TensorMeta.of(node).without_graph
    return node.meta


def _is_mutable(node: HeapNode) -> bool:
    return node.kind in BOXES and BoxMeta.of(node).base in ("object", "list", "dict", "set", "deque")


def _different_children(
    ours: HeapNode, theirs: HeapNode, a: Image, b: Image
) -> Iterator[tuple[Any, object, object]]:
    left, right = edges(ours, a.table), edges(theirs, b.table)
    if (
        ours.kind in BOXES
        and "dict" in BoxMeta.of(ours).base.lower()
        and left.keys() == right.keys()
        and list(left) != list(right)
    ):
        yield None, "<keys in one order>", "<keys in another order>"
    for label in {**left, **right}:
        x, y = _shown(left.get(label, _ABSENT), a), _shown(right.get(label, _ABSENT), b)
        both_objects = type(left.get(label)) is list and type(right.get(label)) is list
        if both_objects or "<unread>" in (x, y) or pack(x) == pack(y) or {x, y} == {_ABSENT, "<empty>"}:
            continue
        # The address of a dead object may be that of another object in one of the processes.
        if not (has_address(left.get(label), a.table) or has_address(right.get(label), b.table)):
            yield label, x, y


def _shown(child: Any, image: Image) -> object:
    if type(child) is list:
        return f"<{image.table[child[0]].name}>"
    return "<an address>" if is_address(child, image.table) else child
