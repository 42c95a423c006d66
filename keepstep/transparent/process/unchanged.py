"""`Unchanged`, with which a scan that runs at every step can reuse its last result."""

from __future__ import annotations

import gc
from itertools import chain, repeat
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.worker.process import native
from keepstep.worker.process.columns import where


class Unchanged:
    """Tells whether some objects still refer to the same objects. Create it before the scan that it stands for.

    It keeps them and their referents alive, so no address is reused. Without the extension, a comparison would cost
    as much as the scan, and so it never holds.
    """

    def __init__(self, objects: list[Any]) -> None:
        self._signature: bytes | None = None
        if native.fast_checks is None:
            return
        self._addresses = cpython.item_addresses(objects)
        self._signature = native.fast_checks.signature(self._addresses)
        # The collector leaves out keys that are strings, and from Python 3.13 on the values of an instance's dict.
        dicts = where(objects, map(isinstance, objects, repeat(dict)))
        items = chain.from_iterable(chain.from_iterable(map(dict.items, dicts)))
        self._alive = [*objects, *gc.get_referents(*objects), *items]

    def holds(self) -> bool:
        if self._signature is None:
            return False
        is_same: bool = native.fast_checks.has_signature(self._addresses, self._signature, b"", [])
        return is_same
