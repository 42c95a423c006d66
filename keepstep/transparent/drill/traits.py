"""Describes what kind of rank this is. The controller drills one rank of each kind first."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable

from keepstep.transparent.capture import ScriptState
from keepstep.transparent.snapshot.nodes import SCOPES


def traits_of(rank: int, script: ScriptState) -> tuple[str, ...]:
    """Return the rank's role, a digest of what its setup has built, and one of its parameters' shapes.

    Call it after a capture. Values and sizes of data are left out, because they differ on every rank.
    """
    role = "first" if rank == 0 else "first on its node" if os.environ.get("LOCAL_RANK") == "0" else "other"
    image, layout = script.heap.image(), script.tensors.layout
    built = {image.site}
    for node in image.table.values():
        built.add(node.name)
        if node.kind in SCOPES:  # which variables are set
            variables = zip(node.meta, node.children, strict=True)
            built.update(
                f"{node.name}/{name}"
                for name, child in variables
                if child is not None and not (type(child) is list and image.table[child[0]].kind == "marker")
            )
    parameters = {} if layout is None else layout.parameters
    shapes = (f"{name}/{tensor.dtype}/{tuple(tensor.shape)}" for name, tensor in parameters.items())
    return role, _digest(sorted(built)), _digest(shapes)


def _digest(parts: Iterable[str]) -> str:
    return hashlib.blake2b("\n".join(parts).encode(errors="replace"), digest_size=6).hexdigest()
