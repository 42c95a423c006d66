"""Builds the objects of an image in this process.

An object that this process has built for itself is restored in place, because native code and libraries may refer
to it. It is found by its origin, or else by its path. Younger objects are built anew.
"""

from __future__ import annotations

import sys
import weakref
from array import array
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from typing import Any

from keepstep.transparent.problems import RestoreError
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.images.comparison import ADOPTED, Pair, alike, pairs, paths, routes
from keepstep.transparent.snapshot.images.fields import PoolMeta, TensorMeta, variable_names
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.nodes import BOXES, HeapNode, has_address, is_address, links
from keepstep.transparent.snapshot.kinds.base import CaptureContext
from keepstep.transparent.snapshot.kinds.classify import KINDS
from keepstep.transparent.snapshot.large_data.shared_parts import restore_shared_parts
from keepstep.transparent.snapshot.modules import load, namespace_of
from keepstep.transparent.snapshot.once_pickled import pools_of_objects_with_rules, with_pools
from keepstep.transparent.snapshot.sharing import share_values
from keepstep.transparent.snapshot.views.placement import ViewPlacement

_SHARED = ("local", "class", "code")  # one of this process's objects may stand for several of these


class Matching:
    """Which of this process's objects stand for which nodes of `image`.

    Attributes:
        partners: The key in `own` for each key in `image` that has a partner.
    """

    def __init__(self, image: Image, own: Image) -> None:
        self._pools = pools_of_objects_with_rules(own, image)
        self.image = image
        self.own = own = with_pools(own, self._pools)
        self.partners: dict[int, int] = {}
        self._horizon = max(image.header.established, own.header.number)
        self._in_place: set[int] = set()  # the ids of nodes that are restored in place however young they are
        # Library singletons and the parts of reused pools have identities that no path overrides.
        self._taken = {key for key, node in own.table.items() if node.owning_global is not None}
        digests = {PoolMeta.of(node).digest for node in image.table.values() if node.kind == "pool"}
        reused = {
            key
            for key, node in own.table.items()
            if node.kind == "pool" and PoolMeta.of(node).digest in digests
        }
        self._taken.update(key for key, pool, _ in own.header.aliases if pool in reused)
        computed, own_computed = _computed(image), _computed(own)
        by_origin = {origin: key for key, origin in own.origins.items()}
        for key, origin in image.origins.items():
            # A result of the last forward pass only seems old if it has the address of an earlier one.
            if origin in by_origin and key not in computed and by_origin[origin] not in own_computed:
                self._match(key, by_origin[origin], in_place=False)
        by_path = list(pairs(image, own, known=dict(self.partners)))
        for pair in by_path:
            if self._has_pending_graph(pair) or self._has_pending_graph(pair.parent):
                self._match(pair.left, pair.right, in_place=True)
        for pair in sorted(by_path, key=lambda pair: not self.is_established(image.table[pair.left])):
            self._match(pair.left, pair.right, in_place=pair.adopted)
        self._match_leftovers()

    def is_established(self, node: HeapNode) -> bool:
        return node.born <= self._horizon or id(node) in self._in_place

    def _has_pending_graph(self, pair: Pair | None) -> bool:
        if pair is None:
            return False
        ours, theirs = self.image.table[pair.left], self.own.table[pair.right]
        return _is_computed(ours) and ours.meta == theirs.meta

    def _match(self, key: int, own_key: int, *, in_place: bool) -> None:
        node, own = self.image.table[key], self.own.table[own_key]
        if key in self.partners or node.owning_global is not None or not alike(node, own):
            return
        if own_key in self._taken and node.kind not in _SHARED:
            return
        if node.kind == "pool":
            if PoolMeta.of(node).digest != PoolMeta.of(own).digest:
                return
        elif in_place:
            self._in_place.add(id(node))
        elif not (KINDS[node.kind].always_matched or self.is_established(node)):
            return
        self.partners[key] = own_key
        self._taken.add(own_key)

    def _match_leftovers(self) -> None:
        """Match pools by their digests, and process-local objects of which each process has only one."""

        def identity(node: HeapNode) -> object:
            return PoolMeta.of(node).digest if node.kind == "pool" else node.name

        def candidates(image: Image) -> dict[int, object]:
            return {
                key: identity(node)
                for key, node in image.table.items()
                if node.kind in ("pool", "local", "class")
            }

        ours, theirs = candidates(self.image), candidates(self.own)
        counts = Counter(ours.values()) + Counter(theirs.values())
        for key, name in ours.items():
            if key not in self.partners and (counts[name] == 2 or self.image.table[key].kind == "pool"):
                for own_key in [own_key for own_key, own_name in theirs.items() if own_name == name]:
                    self._match(key, own_key, in_place=False)

    def obstacles(self, *, adopted: bool = True) -> list[str]:
        """Return why nodes cannot be built.

        Args:
            adopted: False leaves out those that only adopted globals lead to.
        """
        table, root, reasons = self.image.table, self.image.header.root, self._reasons()
        wanted = routes(root, table.__getitem__, reasons, adopted=adopted)
        return [f"{path}: {reasons[key]}" for key, path in paths(root, table.__getitem__, wanted).items()]

    def merged_objects(self) -> list[str]:
        """Return an omission if one of this process's objects stands for several that each have state."""
        table = self.image.table
        uses = Counter(self.partners.values())
        merged = [
            key
            for key, own_key in self.partners.items()
            if uses[own_key] > 1 and (table[key].children or table[key].held)
        ]
        found = paths(self.image.header.root, table.__getitem__, merged[:1])
        return [
            f"{path}: this {table[key].name} and another one were restored as one. Define it once, before training"
            for key, path in found.items()
        ]

    def blocked_adoptions(self) -> dict[tuple[str, str], str]:
        """Return the adopted globals that lead to nodes that cannot be built, with the reason."""
        reasons, blocked = self._reasons(), {}
        for key, route in routes(self.image.header.root, self.image.table.__getitem__, reasons).items():
            if (label := route[0][1]).startswith(ADOPTED):
                module, _, name = label.removeprefix(ADOPTED).partition(":")
                blocked[module, name] = reasons[key]
        return blocked

    def _reasons(self) -> dict[int, str]:
        table = self.image.table
        return {
            key: reason
            for key, node in table.items()
            if (key not in self.partners or node.kind == "problem") and node.owning_global is None
            if (reason := KINDS[node.kind].why_not_buildable(node))
        }


def _is_computed(node: HeapNode) -> bool:
    """Return whether a node is a tensor that has a pending graph."""
    return node.kind == "tensor" and TensorMeta.of(node).graph is not None


def _computed(image: Image) -> set[int]:
    """Return the tensors that have a pending graph, and the storages that these hold."""
    tensors = [key for key, node in image.table.items() if _is_computed(node)]
    return {*tensors, *(link for key in tensors for link in links(image.table[key]))}


class Builder:
    """One restore. All objects of `matching.own` must be alive.

    Attributes:
        built: The object of each node.
    """

    def __init__(self, matching: Matching, capture: CaptureContext) -> None:
        self.image, self.storages, self.bulk = matching.image, capture.storages, capture.bulk
        self.array_tensors = capture.array_tensors
        self.is_established: Callable[[HeapNode], bool] = matching.is_established
        self.is_first_fill = True
        self.built: dict[int, Any] = {}
        self._table = matching.image.table
        self._script_globals = capture.script_globals
        self._own = dict(
            zip(matching.own.table, cpython.objects_at(array("Q", matching.own.table)), strict=True)
        )
        self._existing = {key: self._own[own_key] for key, own_key in matching.partners.items()}
        # The part of a decoded pool is only a copy, so the node's object takes its place instead.
        self._aliases = {
            key: (pool, position)
            for key, pool, position in self.image.header.aliases
            if pool in self._existing
        }
        self._creating: set[int] = set()
        self._memory = capture.memory
        self._views = ViewPlacement(self.image, matching.own, self._existing)
        share_values(self._table, self._existing, self._own.values())

    def build(self) -> Any:
        """Build all objects, and return that of the root."""
        order = self._children_first()
        # The store finds these through this process's optimizers, whose attributes any `fill` may overwrite.
        for key in order:
            if self._table[key].kind == "stored":
                self._obtain(key)
        changed_pools = restore_shared_parts(self.image, self._obtain)
        for key in order:
            obj = self._obtain(key)
            try:
                KINDS[self._table[key].kind].fill(obj, self._table[key], self)
            except Exception:
                # In a cycle a key may not be hashable yet. The second pass reports what is really wrong.
                if self._table[key].kind not in BOXES:
                    self._fail(key)
        # This also undoes what constructors have done to their arguments, as `enumerate` does by calling `__iter__`.
        self.is_first_fill = False
        cpython.forget_tuple_hashes(self.built.values())  # their items have other attributes now
        self._for_each(order, lambda key, node: KINDS[node.kind].fill(self.built[key], node, self))
        last: dict[int, Any] = {}
        self._for_each(
            order, lambda key, node: last.update({key: KINDS[node.kind].finish(self.built[key], node, self)})
        )
        self._for_each([key for key in order if last[key] is not None], lambda key, _: last[key]())
        for pool in changed_pools.union(self._views.move_pooled_views(self.value)):
            self._memory.pools.forget(pool)
            pool.guard_again()
        return self.built[self.image.header.root]

    def retire_unused(self) -> None:
        """Keep this process's replaced objects from being finalized: the job has never had them."""
        used = set(map(id, self.built.values()))
        with_callback = {id(info.weakref()) for info in list(weakref.finalize._registry.values())}  # type: ignore[attr-defined]
        for key, obj in self._own.items():
            if key not in used and (
                key in with_callback or self._views.may_be_viewed(key) or _has_finalizer(type(obj))
            ):
                cpython.leak(obj)

    def value(self, child: Any) -> Any:
        cls = type(child)
        if cls is list:
            return self._obtain(child[0])
        if cls is tuple and has_address(child, self._table):
            return tuple(map(self.value, child))
        if cls is int and is_address(child, self._table) and child not in self._creating:
            return id(self._obtain(child))
        return child

    def values(self, children: Iterable[Any]) -> list[Any]:
        return list(map(self.value, children))

    def globals_of(self, module: str) -> dict[str, Any]:
        if module == "__main__" and self._script_globals is not None:
            return self._script_globals
        return namespace_of(load(module))

    def _children_first(self) -> list[int]:
        root = self.image.header.root
        order, seen, stack = [], {root}, [(root, iter(links(self._table[root])))]
        while stack:
            child = next((child for child in stack[-1][1] if child not in seen), None)
            if child is None:
                order.append(stack.pop()[0])
            else:
                seen.add(child)
                stack.append((child, iter(links(self._table[child]))))
        return order

    def _obtain(self, wanted: int) -> Any:
        """Return a node's object, after creating it and what it needs."""
        stack = [wanted]
        while wanted not in self.built:
            key = stack[-1]
            node = self._table[key]
            self._creating.add(key)
            needs = [child[0] for child in KINDS[node.kind].needs(node) if type(child) is list]
            if missing := [child for child in needs if child not in self.built]:
                if any(child in self._creating for child in missing):
                    raise RestoreError(f"{self._path(key)}: this {node.name} is needed to construct itself")
                stack += missing
                continue
            if key not in self.built:
                try:
                    self.built[key] = self._create(key, node)
                except Exception:
                    self._fail(key)
            self._creating.discard(stack.pop())
        return self.built[wanted]

    def _create(self, key: int, node: HeapNode) -> Any:
        existing = self._existing_for(key, node)
        view = self._views.view_for(key, existing, self.value)
        if view is None:
            return KINDS[node.kind].create(
                node, existing if self._views.is_reusable(key, existing) else None, self
            )
        # The kind for arrays only reuses one that owns its memory.
        return view if node.kind == "array" else KINDS[node.kind].create(node, view, self)

    def _existing_for(self, key: int, node: HeapNode) -> Any:
        if node.owning_global is not None:
            return load(*node.owning_global)
        if key in self._aliases:
            pool, position = self._aliases[key]
            return self._obtain(pool).parts.at(position)
        return self._existing.get(key)

    def _for_each(self, keys: Collection[int], action: Callable[[int, HeapNode], object]) -> None:
        for key in keys:
            try:
                action(key, self._table[key])
            except Exception:
                self._fail(key)

    def _path(self, key: int) -> str:
        return paths(self.image.header.root, self._table.__getitem__, [key])[key]

    def _fail(self, key: int) -> None:
        error = sys.exception()
        if isinstance(error, RestoreError):
            raise error
        raise RestoreError(
            f"{self._path(key)}: cannot restore this {self._table[key].name}: {error!r}"
        ) from error


def _has_finalizer(cls: type) -> bool:
    return any("__del__" in namespace_of(base) for base in cls.__mro__)


def adoptions(image: Image) -> list[tuple[str, str]]:
    """Return the library globals that are roots of `image`, as (module, name)."""
    labels = [label for label in variable_names(image.table[image.header.root]) if label.startswith(ADOPTED)]
    return [
        (module, name) for module, _, name in (label.removeprefix(ADOPTED).partition(":") for label in labels)
    ]
