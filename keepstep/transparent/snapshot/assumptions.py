"""Names the variables that a snapshot has assumed to be constant, without having checked them at its commit point."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from keepstep.core.replicas.comparison import list_names
from keepstep.transparent.snapshot.comparison import paths
from keepstep.transparent.snapshot.image import Image
from keepstep.transparent.snapshot.nodes import links

_MAX_SEPARATE_TENSORS = 8
_INNER_PART = re.compile(r"(?<=\w)(\[|\._|<).*")
_DATA = (
    "{names} could not be checked in full at every step, so a recent change on this rank may be lost. "
    "Keep constant data in tensors or read-only arrays"
)


@dataclass(frozen=True, slots=True)
class Assumptions:
    """What a restore has taken on trust.

    Attributes:
        constant: The paths of the variables that were assumed constant, the least certain first.
        unverified: Why the restore is not known to be exact, or "". A tensor is no such reason, because its version
            counter shows every write that PyTorch's own checks would see, and nor is a read-only array.
    """

    constant: tuple[str, ...] = ()
    unverified: str = ""


def assumptions_of(image: Image, is_assumed: Callable[[Any], bool], compiler_reason: str) -> Assumptions:
    """Return the assumptions of `image`. `is_assumed` gets the description of a storage."""
    table = image.table
    storages = {key for key, node in table.items() if node.kind == "storage" and is_assumed(node.meta)}
    unguarded, guarded = set(image.header.unchecked) & table.keys(), set[int]()
    for key, node in table.items():
        if node.kind == "array":
            form, _, _, is_writeable, details = node.meta
            if is_assumed(details) if form == "stored" else form == "tensor" and storages & {*links(node)}:
                (unguarded if is_writeable else guarded).add(key)
        elif node.kind == "tensor" and not storages.isdisjoint(links(node)):
            guarded.add(key)
    found = paths(image.header.root, table.__getitem__, unguarded | guarded)
    first, second = (sorted({found[key] for key in keys if key in found}) for keys in (unguarded, guarded))
    if len(second) > _MAX_SEPARATE_TENSORS:  # such as the weights of a frozen model
        second = sorted({_INNER_PART.sub("", path) for path in second})
    reasons = [_DATA.format(names=list_names(first)) if first else "", compiler_reason]
    return Assumptions((*first, *second), "; ".join(filter(None, reasons)))
