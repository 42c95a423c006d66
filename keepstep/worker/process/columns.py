"""Operations on many objects that run no Python code for each of them, for the work of every step."""

from __future__ import annotations

import operator
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import compress, repeat
from typing import Any, TypeVar

T = TypeVar("T")


def column(objects: Iterable[Any], name: str) -> list[Any]:
    """Return one attribute of each object."""
    return list(map(operator.attrgetter(name), objects))


def assign(objects: Iterable[Any], name: str, values: Iterable[Any]) -> None:
    """Set one attribute of each object to the value at its position."""
    run_all(map(setattr, objects, repeat(name), values))


def where(objects: Iterable[T], mask: Iterable[object]) -> list[T]:
    """Return the objects at whose positions the mask is true."""
    return list(compress(objects, mask))


def unless(objects: Iterable[T], mask: Iterable[object]) -> list[T]:
    """Return the objects at whose positions the mask is false."""
    return list(compress(objects, map(operator.not_, mask)))


def are_present(values: Iterable[object]) -> list[bool]:
    """Return whether each value is not None. The truth of a tensor would depend on its elements."""
    return list(map(operator.is_not, values, repeat(None)))


def run_all(calls: Iterator[object]) -> None:
    """Exhaust a `map` for its effects."""
    deque(calls, maxlen=0)
