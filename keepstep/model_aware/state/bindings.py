"""Track which entries of per-rank containers the script assigns, as opposed to modifying them in place.

State is normally restored in place, so that the script's other references to it stay valid. That is wrong for an
entry like ``state["next"] = batches[i]``: on a replacement it refers to another batch, which must not be overwritten.
"""

from __future__ import annotations

import operator
from collections import deque
from typing import Any

from keepstep.model_aware.state.containers import IMMUTABLE

_ENTRY, _ITEMS = "entry", "items"


class Bindings:
    """The assignments seen in one dict, including nested dicts. ``tree`` holds those seen by an earlier worker."""

    def __init__(self, tree: dict[Any, Any] | None = None) -> None:
        self._tree = tree or {}  # key -> _ENTRY, _ITEMS (of its list), or the tree of its dict
        self._seen: dict[Any, tuple[Any, Any]] = {}  # key -> the object, and its Bindings or its items

    def observe(self, container: dict[Any, Any]) -> dict[Any, Any]:
        """Compare with the previous call. Return all entries that were ever assigned, as a serializable tree."""
        assigned = {key: kind for key, kind in self._tree.items() if key in container}
        seen = {}
        for key, value in container.items():
            if assigned.get(key) == _ENTRY or type(value) in IMMUTABLE:
                continue
            before, inner = self._seen.get(key, (value, None))
            if before is not value:
                assigned[key] = _ENTRY
                continue
            if isinstance(value, dict):
                if inner is None:
                    known = assigned.get(key)
                    inner = Bindings(known if isinstance(known, dict) else None)
                if tree := inner.observe(value):
                    assigned[key] = tree
            elif isinstance(value, (list, deque)) and key not in assigned:
                items = [item for item in value if type(item) not in IMMUTABLE]
                if inner and (len(items) < len(inner) or any(map(operator.is_not, inner, items))):
                    assigned[key], items = _ITEMS, []
                inner = items
            seen[key] = value, inner
        self._tree, self._seen = assigned, seen
        return assigned


def unbind(container: dict[Any, Any], tree: dict[Any, Any]) -> None:
    """Drop the objects in the entries that ``tree`` lists, so that restoring the state creates new ones."""
    for key, kind in tree.items():
        value = container.get(key)
        if kind == _ENTRY:
            container.pop(key, None)
        elif kind == _ITEMS and isinstance(value, (list, deque)):
            value.clear()
        elif isinstance(kind, dict) and isinstance(value, dict):
            unbind(value, kind)
