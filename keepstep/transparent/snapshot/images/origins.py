"""Identities that are equal across processes, for the objects that a replacement builds for itself.

An object's origin is the path that it had at the first capture of a phase, which a replacement runs through as
well. Its present path would not do: after `task = random.choice(tasks)`, one path leads to different objects.
"""

from __future__ import annotations

import hashlib
from collections import deque

from keepstep.transparent.snapshot.images.comparison import ADOPTED
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.nodes import edges, is_member


def assign_origins(image: Image) -> dict[int, bytes]:
    """Return the origins of `image`, with new ones for the nodes that have none and have a path."""
    root = image.header.root
    paths, queue = {root: str(image.header.number).encode()}, deque([root])
    while queue:
        parent = queue.popleft()
        for label, child in edges(image.table[parent], image.table).items():
            if type(child) is not list or child[0] in paths:
                continue
            if is_member(label) or (parent == root and label.startswith(ADOPTED)):
                continue
            paths[child[0]] = hashlib.blake2b(paths[parent] + ascii(label).encode(), digest_size=8).digest()
            queue.append(child[0])
    del paths[root]
    return paths | image.origins
