"""Keeps an object that both a library and the script hold one object across a restore.

A restore fills most objects of the script's setup in place, so a library that holds one sees the restored state. Any
other object is built anew, and the library would keep the warm-up's. So the library's variable is adopted too.
"""

from __future__ import annotations

from collections.abc import Sequence, Set

from keepstep.transparent.census import objects
from keepstep.transparent.census.inventory import LibraryInventory
from keepstep.transparent.census.watches import Variable
from keepstep.transparent.snapshot import Heap
from keepstep.transparent.snapshot.kinds.owning_globals import owning_global_of
from keepstep.transparent.snapshot.modules import find


class SharedObjects:
    """Adopts the variables that lead to such objects. Create it right after the census has taken its baseline."""

    def __init__(self, heap: Heap, inventory: LibraryInventory) -> None:
        self._heap = heap
        self._inventory = inventory
        self._handled: set[int] = set()
        self._unadopted: dict[Variable, tuple[str, list[int]]] = {}  # the reason, and the addresses
        self._adopted: dict[Variable, list[int]] = {}
        shared = inventory.mutable_among([heap.addresses()])
        self._adopt([obj for obj in shared if heap.covers(obj) and objects.is_always_rebuilt(obj)])

    def after_walk(self, new_addresses: Sequence[Set[int]]) -> None:
        """Follow the objects that have just entered or left the snapshot."""
        new_addresses = [*new_addresses, self._inventory.created_among(self._heap.addresses())]
        entered = [obj for obj in self._inventory.mutable_among(new_addresses) if self._is_copied(obj)]
        # The census has not watched an object while the snapshot held it, so it may have changed.
        self._adopt(entered + self._inventory.released())

    def note_change(self, variable: Variable) -> None:
        """Leave it to the census to report a changed variable, should the snapshot have to give it up."""
        self._adopted.pop(variable, None)

    def unrestorable(self) -> tuple[Variable, str] | None:
        """After a capture: return a variable that a restore would separate from the script's object, and why."""
        for variable in self._adopted.keys() & self._heap.abandoned.keys():
            self._unadopted[variable] = self._heap.abandoned.pop(variable), self._adopted.pop(variable)
        for variable, (reason, shared) in self._unadopted.items():
            if not self._heap.addresses().isdisjoint(shared):
                return variable, reason
        return None

    def _is_copied(self, obj: object) -> bool:
        # An object without an address is in a pool or a history, or only its memory is viewed.
        if id(obj) not in self._heap.addresses():
            return True
        is_found_by_name = owning_global_of(obj) is not None and not objects.is_always_rebuilt(obj)
        return self._heap.covers(obj) and not is_found_by_name

    def _adopt(self, candidates: list[object]) -> None:
        new = set(map(id, candidates)) - self._handled
        if not new:
            return
        self._handled.update(new)
        for variable, shared in self._inventory.by_variable(new).items():
            if variable in self._heap.adopted or variable in self._heap.abandoned:
                continue
            if objects.is_cache_of_calls(find(*variable)):
                # A snapshot cannot enter the cache. A copy of a result is as good, for as long as that is constant.
                self._inventory.keep_watching(shared)
            elif variable in self._unadopted:
                self._unadopted[variable][1].extend(shared)
            elif reason := self._heap.why_not_adoptable(*variable):
                self._unadopted[variable] = reason, shared
            else:
                self._heap.adopt(*variable)
                self._adopted[variable] = shared
