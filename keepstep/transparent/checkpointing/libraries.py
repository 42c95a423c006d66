"""Finds the libraries whose state a snapshot holds. The others may be upgraded before a resume."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from keepstep.transparent.snapshot.builder import adoptions
from keepstep.transparent.snapshot.images.fields import BoxChildren, GeneratorMeta, ImportLocation
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.nodes import BOXES, HeapNode
from keepstep.transparent.snapshot.modules import class_location, find


def held_libraries(images: Iterable[Image]) -> set[str]:
    """Return the top-level packages. An imported module, class or function is only a name, and does not count."""
    return {"torch", *(name.partition(".")[0] for image in images for name in _held_names(image))}


def _held_names(image: Image) -> Iterator[str]:
    yield from (module for module, _ in adoptions(image))
    for node in image.table.values():
        if node.kind == "generator" and node.meta:
            yield GeneratorMeta.of(node).module
        elif node.kind != "named":
            yield node.name
        if node.kind in BOXES and type(link := BoxChildren.of(node).cls) is list:
            # A base class sets attributes of its own.
            yield from _modules_of_bases(image.table[link[0]])


def _modules_of_bases(class_node: HeapNode) -> list[str]:
    if class_node.kind not in ("class", "named"):
        return []
    location = ImportLocation.of(class_node)
    bases = getattr(find(location.module, location.qualname), "__mro__", ())
    return [class_location(base)[0] for base in bases]
