"""What a job learns in its first steps and a replacement needs, for a failure that no rank survives."""

from __future__ import annotations

import json
import zlib

from keepstep.model_aware.collectives import ddp
from keepstep.model_aware.replicas.checker import ReplicaChecker


class JobFacts:
    """DDP's bucket layouts, which affect rounding, and the replica sets."""

    def __init__(self, replicas: ReplicaChecker) -> None:
        self._replicas = replicas
        self._key: object = None
        self._packed = b""

    def pack(self) -> bytes:
        """Called at every step. A layout never changes once it is known."""
        layouts, sets = ddp.known_layouts(), self._replicas.encoded_sets
        if (key := (len(layouts), sets)) != self._key:
            self._key, self._packed = key, zlib.compress(json.dumps([layouts, sets.decode()]).encode())
        return self._packed

    def restore(self, packed: bytes, annex: bytes) -> None:
        """Adopt the facts that no survivor has supplied, and those in the `annex` of the rank's state record."""
        layouts, sets = json.loads(zlib.decompress(packed))
        ddp.restore_layouts(layouts)
        self._replicas.after_rebuild(annex, sets.encode())
