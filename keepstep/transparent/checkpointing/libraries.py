"""Finds the libraries whose state a snapshot holds. The others may be upgraded before a resume."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from keepstep.transparent.snapshot.builder import adoptions
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.nodes import BOXES
from keepstep.transparent.snapshot.modules import class_location, find


def held_libraries(images: Iterable[Image]) -> set[str]:
    """Return the top-level packages. An imported module, class or function is only a name, and does not count."""
    return {"torch", *(name.partition(".")[0] for image in images for name in _held_names(image))}


def _held_names(image: Image) -> Iterator[str]:
    yield from (module for module, _ in adoptions(image))
    for node in image.table.values():
        if node.kind == "generator" and node.meta:
            yield node.meta[0]
        elif node.kind != "named":
            yield node.name
        if node.kind in BOXES and type(link := node.children[0]) is list:
            # A base class sets attributes of its own.
            cls = image.table[link[0]]
            bases = getattr(find(*cls.meta), "__mro__", ()) if cls.kind in ("class", "named") else ()
            yield from (class_location(base)[0] for base in bases)
