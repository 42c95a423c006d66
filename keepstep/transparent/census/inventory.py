"""The inventory: a watch on everything mutable that the loaded modules lead to and the snapshot does not hold."""

from __future__ import annotations

import functools
import gc
import sys
import types
import weakref
from array import array
from collections.abc import Callable, Iterable, Iterator, Set
from itertools import chain
from typing import Any

from keepstep.system.code_origin import CodeOrigin, origin_of
from keepstep.transparent.census import exemptions, objects
from keepstep.transparent.census.objects import CensusKind, Probe
from keepstep.transparent.census.watches import (
    ABSENT,
    LibraryChange,
    Namespace,
    NativeState,
    ObjectGroup,
    Variable,
)
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.declared_types import Treatment, treatment_of
from keepstep.transparent.snapshot.large_data.writes import Words
from keepstep.transparent.snapshot.modules import class_location
from keepstep.transparent.snapshot.type_rules.caches import caches_one_result, only_result

GROUP_REFERENCES = 2048  # per watch, which is the unit of time slicing
MAX_CONTAINER_ITEMS = MAX_OBJECTS = 2_000_000
# Steps, unless a module is imported. Until then, new watches are only compared in slices.
_INDEX_INTERVAL = 64
_MAX_COMPARED_OBJECTS = 20_000  # a larger replacement counts as a change
_CACHED_FUNCTION = type(functools.cache(len))

Watch = Namespace | ObjectGroup | NativeState


class TooLargeError(Exception):
    """The libraries hold more objects than the census can watch."""


class LibraryInventory:
    """Watches library state.

    An object belongs to the first variable that leads to it. `sys.modules` is ordered by the end of each import, so
    that is normally a variable of the module that created the object. A function belongs to its own variable, because
    a snapshot holds its state only if that variable is adopted.

    Attributes:
        too_large: The variables that lead to a container or an array whose contents are not watched.
    """

    def __init__(self, covers: Callable[[object], bool]) -> None:
        self._snapshot_covers = covers
        self.watches: list[Watch] = []
        self.too_large: list[Variable] = []
        self._modules: dict[int, types.ModuleType] = {}
        self._module_count = 0
        self._indexed = 0  # watches
        self._index_wait = 0
        self._tagged: list[tuple[Watch, Any]] = []  # the containers behind `_tags`, which this keeps alive
        self._created: set[int] = set()  # dicts that the walk may have created since the last capture
        self._attributes: set[int] = set()  # the dicts of plain functions: many, and hardly ever written
        self._tags = Words(array("q"))
        self._seen: dict[int, object] = {}  # holds the objects, so that their ids stay unique
        self._classes: dict[int, tuple[CensusKind, Probe | None, type]] = {}
        self._covered: dict[int, tuple[Variable, object]] = {}
        self._weakly_held: dict[int, tuple[Variable, Any]] = {}  # weak references, by their target
        # All variables that lead to an object that is always rebuilt.
        self._holders: dict[int, set[Variable]] = {}
        self._always_watched: set[int] = set()  # even while the snapshot holds them
        # Cached functions without parameters, by their empty dict.
        self._unused_caches: dict[int, object] = {}
        self._postponed: list[tuple[Variable, object]] = []  # functions found before their own variables
        self._group: list[object] = []
        self._group_variables: list[Variable] = []
        self._group_references = 0

    def _covers(self, obj: object) -> bool:
        """A snapshot knows objects by address, so it may mistake a new one for one that has died."""
        return (
            id(obj) not in self._created
            and self._snapshot_covers(obj)
            and id(obj) not in self._always_watched
        )

    # ---- building -------------------------------------------------------------------------------

    def add_new_modules(self, *, installed_only: bool = False) -> None:
        """Start watching the modules that were imported since the last call, or only those of installed packages."""
        if self._module_count == len(sys.modules):
            return
        modules, self._index_wait = sys.modules.copy(), 0
        self._module_count = 0 if installed_only else len(modules)
        new = [
            (name, module)
            for name, module in modules.items()
            if id(module) not in self._modules and issubclass(type(module), types.ModuleType)
        ]
        self._seen.update(
            (id(variables), variables) for variables in (objects.module_variables(m) for _, m in new)
        )
        for name, module in new:
            variables = objects.module_variables(module)
            alias = (own := variables.get("__name__")) != name and modules.get(own) is module
            if alias or id(module) in self._modules:
                continue
            exempt = exemptions.is_exempt_module(name)
            if installed_only and not exempt and not _is_installed(variables):
                continue
            self._modules[id(module)] = module
            if exemptions.has_exempt_objects(name):
                self._exclude(variables.copy().values())
            elif not exempt and not self._covers(module):
                self._add_namespace(Namespace(name, "", variables))
        self._finish_adding()

    def index(self) -> None:
        """Prepare `compare_written`, if watches have come or gone. Call right after it, before the script continues."""
        self._index_wait -= 1
        if self._indexed == len(self.watches) or self._index_wait > 0:
            return
        self._indexed, self._index_wait, self._tagged = len(self.watches), _INDEX_INTERVAL, []
        for watch in self.watches:
            if isinstance(watch, Namespace):
                self._tagged.append((watch, watch.variables))
            elif isinstance(watch, ObjectGroup):
                self._tagged += [(watch, obj) for obj in watch.containers if id(obj) not in self._attributes]
        addresses = (
            cpython.dict_version_address(obj) if issubclass(type(obj), dict) else cpython.size_address(obj)
            for _, obj in self._tagged
        )
        self._tags = Words(array("q", addresses))

    def refresh(self, covers: Callable[[object], bool]) -> None:
        """Make the present state the baseline, and leave objects to the snapshot from now on if `covers` says so."""
        self._snapshot_covers = covers
        for watch in self.watches[:]:
            if isinstance(watch, Namespace):
                self._add_variables(
                    watch, [(name, new) for name, _, new in watch.compare() if new is not ABSENT]
                )
                continue
            for change in self.compare(watch):
                for referent in change.new if change.is_first_use else gc.get_referents(change.obj):
                    self._add_objects(change.variable, referent)
        self._finish_adding()

    def _exclude(self, values: Iterable[object]) -> None:
        """Keep exempt state out, also where another module has imported it."""
        for value in values:
            if self._classify(value)[0] is CensusKind.MUTABLE:
                self._seen.setdefault(id(value), value)

    def _add_namespace(self, namespace: Namespace) -> None:
        self.watches.append(namespace)
        self._add_variables(namespace, namespace.items())

    def _add_variables(self, namespace: Namespace, variables: Iterable[tuple[str, Any]]) -> None:
        module, prefix, classes = namespace.module, namespace.prefix, self._classes
        skipped, function = CensusKind.SKIPPED, CensusKind.FUNCTION
        for name, value in variables:
            kind, probe, _ = classes.get(id(type(value))) or self._classify(value)
            if probe is not None and f"{module}.{prefix}{name}" not in exemptions.NAMES:
                self._note_holder(Variable(module, f"{prefix}{name}"), value)
            if kind is skipped or id(value) in self._seen:
                if (
                    type(value) is weakref.ReferenceType
                    and f"{module}.{prefix}{name}" not in exemptions.NAMES
                ):
                    self._note_weak_reference(Variable(module, prefix + name), value)
                continue
            # The common case.
            if (
                kind is function
                and objects.is_stateless(value)
                and type(name) is str
                and not self._covers(value)
            ):
                self._seen[id(value)] = value
                self._attributes.add(id(value.__dict__))
                self._created.add(id(value.__dict__))
                self._add_to_group(Variable(module, prefix + name), value.__dict__, 0)
            elif exemptions.is_special(name) and (kind is not function or type(name) is not str):
                continue
            elif f"{module}.{prefix}{name}" in exemptions.NAMES:
                self._exclude([value])
            elif kind is CensusKind.CLASS and _is_importable(value):
                if class_location(value) == (module, prefix + name):
                    self._add_class(module, prefix + name, value)
            else:
                # The version tag of a singleton's dict shows writes to its attributes.
                if kind is CensusKind.MUTABLE and not self._covers(value):
                    self._created.add(id(objects.create_dict(value)))
                self._add_objects(Variable(module, prefix + name), value)

    def _add_class(self, module: str, name: str, cls: Any) -> None:
        if objects.is_python_class(cls):
            variables = objects.class_variables(cls)
            self._seen[id(cls)], self._seen[id(variables)] = cls, variables
            self._add_namespace(Namespace(module, f"{name}.", variables))

    def _add_objects(self, variable: Variable, start: object) -> None:
        for obj, probe, references in self._walk(start, self._seen, variable):
            if probe is not None:
                if probe is len or objects.is_too_large(obj, probe):
                    self.too_large.append(variable)
                self.watches.append(NativeState(variable, obj, probe))
            if references is not None:
                self._add_to_group(variable, obj, references)

    def _add_to_group(self, variable: Variable, obj: object, references: int) -> None:
        self._group.append(obj)
        self._group_variables.append(variable)
        self._group_references += references + 1
        if self._group_references >= GROUP_REFERENCES:
            self._close_group()

    def _finish_adding(self) -> None:
        """Watch the functions that their own variables have not taken, and the objects of the last group."""
        while self._postponed:
            self._add_objects(*self._postponed.pop())
        self._close_group()

    def _close_group(self) -> None:
        if self._group:
            self.watches.append(ObjectGroup(self._group, self._group_variables))
            self._group, self._group_variables, self._group_references = [], [], 0

    def _classify(self, obj: object) -> tuple[CensusKind, Probe | None, type]:
        cls = type(obj)
        if (known := self._classes.get(id(cls))) is None:
            known = self._classes[id(cls)] = (*objects.classify(cls), cls)
        return known

    def _walk(
        self, start: object, seen: dict[int, object], variable: Variable | None
    ) -> Iterator[tuple[object, Probe | None, int | None]]:
        """Yield each new mutable object under `start`, its probe, and how many references of it to watch."""
        pending: list[Any] = [start]
        classes, covers = self._classes, self._covers
        skipped, mutable, function, fixed = (
            CensusKind.SKIPPED,
            CensusKind.MUTABLE,
            CensusKind.FUNCTION,
            CensusKind.FIXED,
        )
        a_class, memo = CensusKind.CLASS, CensusKind.MEMO  # looking up an enum's member is slow
        while pending:
            obj = pending.pop()
            kind, probe, cls = classes.get(id(type(obj))) or self._classify(obj)
            if probe is not None and variable is not None:
                self._note_holder(variable, obj)
            if kind is skipped or id(obj) in seen:
                if variable is not None and issubclass(cls, weakref.ReferenceType):
                    self._note_weak_reference(variable, obj)
                continue
            if kind is a_class:
                if objects.is_python_class(obj) and not _is_importable(obj):
                    seen[id(obj)] = obj
                    variables = objects.class_variables(obj).copy()
                    pending += [value for name, value in variables.items() if not exemptions.is_special(name)]
                    if "<locals>" in class_location(obj)[1] and not covers(obj):
                        yield obj, objects.probe_class, None
                continue
            if kind is mutable and covers(obj):
                if variable is not None:
                    self._covered[id(obj)] = variable, obj
                continue
            if kind is function and obj is not start and variable is not None and _has_own_variable(obj):
                self._postponed.append((variable, obj))
                continue
            seen[id(obj)] = obj
            if len(seen) > MAX_OBJECTS:
                raise TooLargeError(f"{variable} leads to more than {MAX_OBJECTS:,} objects")
            if kind is function:
                if variable is not None and covers(obj):  # it is built anew if its code is replaced
                    self._note_weak_reference(variable, weakref.ref(obj))
                pending += objects.function_state(obj)
                if variable is not None and not obj.__dict__ and not covers(obj):
                    self._attributes.add(id(obj.__dict__))
                    self._created.add(id(obj.__dict__))
            elif kind is memo:
                pending += objects.memo_contents(obj)
                if obj is start and variable is not None:
                    pending += self._unused_cache_of(variable, obj)
            elif (cls is list or cls is dict or cls is set or cls is tuple) and len(
                obj
            ) > MAX_CONTAINER_ITEMS:
                yield obj, len, None
            else:
                referents = gc.get_referents(obj)
                pending += referents
                if kind is not fixed:
                    yield obj, probe, len(referents)

    def _unused_cache_of(self, variable: Variable, cached: object) -> list[object]:
        """Return the dict to watch for a singleton that is yet to be built. PyTorch builds only constant tables so."""
        if variable.module.startswith("torch.") or not caches_one_result(cached):
            return []
        _, _, cache, _ = cpython.read_cache(cached)
        if cache:
            return []
        self._unused_caches[id(cache)] = cached
        return [cache]

    # ---- comparing ------------------------------------------------------------------------------

    def compare_written(self) -> tuple[list[LibraryChange], list[LibraryChange]]:
        """Compare the namespaces and dicts that were written to, and the other containers that have another length.

        This is fast enough for every step.

        Returns:
            The changes since the last call, and changes of unknown age that were found along with them.
        """
        written = [self._tagged[index] for index in self._tags.compare()]
        recent = {id(ABSENT), *(id(obj) for _, obj in written)}
        changes = [
            change for watch in dict.fromkeys(watch for watch, _ in written) for change in self.compare(watch)
        ]
        return (
            [change for change in changes if id(change.obj) in recent],
            [change for change in changes if id(change.obj) not in recent],
        )

    def compare(self, watch: Watch) -> list[LibraryChange]:
        """Return the changes that `watch` sees and that the last snapshot does not hold."""
        if isinstance(watch, Namespace):
            return self._compare_namespace(watch)
        if not (changes := watch.compare()):
            return changes
        covered = {id(change.obj): change for change in changes if self._covers(change.obj)}
        if covered:
            watch.remove(set(covered))
            self._indexed = 0
            for key, change in covered.items():
                self._seen.pop(key, None)
                self._covered[key] = change.variable, change.obj
        return list(self._with_first_uses(change for change in changes if id(change.obj) not in covered))

    def _with_first_uses(self, changes: Iterable[LibraryChange]) -> Iterator[LibraryChange]:
        """Replace the change of a cache's dict by that of its variable, if the new result could change."""
        for change in changes:
            if (cached := self._unused_caches.get(id(change.obj))) is None:
                yield change
            elif (
                (result := only_result(cached)) is not cpython.EMPTY
                and self._is_mutable(result)
                and treatment_of(type(result)) is not Treatment.PROCESS_LOCAL
            ):
                yield LibraryChange(change.variable, new=[result], is_first_use=True)

    def _compare_namespace(self, namespace: Namespace) -> list[LibraryChange]:
        changes = []
        for name, old, new in namespace.compare():
            variable = Variable(namespace.module, namespace.prefix + name)
            if exemptions.is_special(name) or str(variable) in exemptions.NAMES:
                continue
            if not _is_import(namespace, old, new) and not exemptions.is_made_on_first_use(name, new):
                changes.append(LibraryChange(variable, old=[old], new=[new]))
        return changes

    def is_equal_replacement(self, change: LibraryChange) -> bool:
        """Return whether a change has only replaced objects by new ones with equal contents."""
        if not change.old or len(change.old) != len(change.new):
            return False
        pending = list(zip(change.old, change.new, strict=True))
        if any(old is not new and self._covers(old) for old, new in pending):
            return False  # the script holds it, and could write to it
        partners: dict[int, object] = {}
        while pending:
            old, new = pending.pop()
            if objects.same_value(old, new) or partners.get(id(new), ABSENT) is old:
                continue
            if type(old) is not type(new) or len(partners) == _MAX_COMPARED_OBJECTS:
                return False
            # An object that something else holds too differs from its copy as soon as one of them is written.
            if (id(new) in partners or id(new) in self._seen) and type(new) is not tuple:
                return False
            partners[id(new)] = old
            before, after = objects.comparable_parts(old), objects.comparable_parts(new)
            if before is None or after is None or len(before) != len(after):
                return False
            pending += zip(before, after, strict=True)
        return True

    def watch_new(self, change: LibraryChange) -> None:
        """Watch the objects that a change has brought in."""
        for obj in change.new:
            self._add_objects(change.variable, obj)
        self._finish_adding()

    def watch_released(self) -> None:
        """Watch the objects that a snapshot held when they were last seen, and no longer does."""
        self._created.clear()
        released = [key for key, (_, obj) in self._covered.items() if not self._covers(obj)]
        for key in released:
            variable, obj = self._covered.pop(key)
            if self.leads_to(variable, obj):
                self._add_objects(variable, obj)
        self._finish_adding()

    def leads_to(self, variable: Variable, obj: object) -> bool:
        """Return whether `obj` is outside the snapshot and still reachable from `variable`."""
        start = _resolve(variable.module, variable.name)
        namespaces = (objects.module_variables(module) for module in self._modules.values())
        seen: dict[int, object] = {id(variables): variables for variables in namespaces}
        return any(found is obj for found, _, _ in self._walk(start, seen, None))

    # ---- objects that the snapshot holds too ----------------------------------------------------

    def _note_holder(self, variable: Variable, obj: object) -> None:
        if (storage := objects.storage_of(obj)) is not None:  # the script may keep only a view of the tensor
            self._note_weak_reference(variable, weakref.ref(storage))
        owner = objects.memory_owner(obj if storage is None else storage)
        if objects.is_always_rebuilt(owner):
            self._holders.setdefault(id(owner), set()).add(variable)
            if self._covers(owner):
                self._covered[id(owner)] = variable, owner

    def _note_weak_reference(self, variable: Variable, reference: Any) -> None:
        self._weakly_held[id(cpython.referent(reference))] = variable, reference

    def _weak_targets(self, addresses: Set[int]) -> list[tuple[Variable, object]]:
        found = (self._weakly_held[key] for key in self._weakly_held.keys() & addresses)
        return [(variable, cpython.referent(reference)) for variable, reference in found]

    def _is_mutable(self, obj: object) -> bool:
        return self._classify(obj)[0] is CensusKind.MUTABLE and not objects.is_value(obj)

    def mutable_among(self, address_sets: Iterable[Set[int]]) -> list[object]:
        """Return the libraries' mutable objects that have any of these addresses."""
        found: list[object] = []
        targets: list[object] = []
        for addresses in address_sets:
            found += [self._seen[key] for key in self._seen.keys() & addresses]
            found += [self._covered[key][1] for key in self._covered.keys() & addresses]
            targets += [target for _, target in self._weak_targets(addresses)]
        functions = [target for target in targets if type(target) is types.FunctionType]
        return [*filter(self._is_mutable, found + targets), *functions]

    def created_among(self, addresses: Set[int]) -> set[int]:
        """Return the dicts that the census has just created. A snapshot may take one for a dead dict that it had."""
        return set(filter(addresses.__contains__, self._created))

    def released(self) -> list[object]:
        """Return the libraries' mutable objects that were left to the snapshot, which no longer holds them."""
        return [
            obj
            for variable, obj in self._covered.values()
            if not self._snapshot_covers(obj) and self._is_mutable(obj) and self.leads_to(variable, obj)
        ]

    def by_variable(self, addresses: Set[int]) -> dict[Variable, list[int]]:
        """Group addresses by the variables that lead to them. Exempt ones have none. This reads the whole inventory."""
        groups = (watch.members() for watch in self.watches if isinstance(watch, ObjectGroup))
        found: dict[Variable, list[int]] = {}
        for variable, obj in chain(self._covered.values(), self._weak_targets(addresses), *groups):
            if id(obj) in addresses:
                for holder in sorted({variable, *self._holders.get(id(obj), ())}):
                    found.setdefault(holder, []).append(id(obj))
        return found

    def holders_of(
        self, classes: Set[type], is_wanted: Callable[[Any], bool], first_watch: int = 0
    ) -> dict[Variable, list[object]]:
        """Return the wanted instances of `classes` that each variable leads to. This reads all from `first_watch` on."""

        def instances(held: list[object]) -> list[object]:
            found = [obj for obj in held if type(obj) in classes]
            nested = [obj for obj in held if type(obj) is _CACHED_FUNCTION or issubclass(type(obj), tuple)]
            for obj in nested:  # no watch has what these hold
                parts = [only_result(obj)] if caches_one_result(obj) else gc.get_referents(obj)
                found += [part for part in parts if type(part) in classes]
            return found

        verdicts: dict[int, bool] = {}

        def wanted(held: list[object]) -> list[object]:
            found = instances(held)
            verdicts.update({id(obj): is_wanted(obj) for obj in found if id(obj) not in verdicts})
            return [obj for obj in found if verdicts[id(obj)]]

        holders: dict[Variable, list[object]] = {}
        for watch in self.watches[first_watch:]:
            if isinstance(watch, Namespace | ObjectGroup) and wanted(watch.held()):
                for variable, held in watch.held_by_variable():
                    if values := wanted(held):
                        holders.setdefault(variable, []).extend(values)
        return holders

    def keep_watching(self, addresses: Iterable[int]) -> None:
        """Report the changes of these objects although the snapshot holds them."""
        self._always_watched.update(addresses)


def _is_installed(variables: dict[str, Any]) -> bool:
    path = variables.get("__file__")
    return type(path) is str and origin_of(path) is CodeOrigin.INSTALLED


def _resolve(module: str, name: str) -> object:
    found: Any = sys.modules.get(module)
    if not issubclass(type(found), types.ModuleType):
        return ABSENT
    first, *rest = name.split(".")
    found = objects.module_variables(found).get(first, ABSENT)
    for part in rest:
        if not issubclass(type(found), type):
            return ABSENT
        found = objects.class_variables(found).get(part, ABSENT)
    return found


def _is_importable(cls: Any) -> bool:
    return _resolve(*class_location(cls)) is cls


def _has_own_variable(function: types.FunctionType) -> bool:
    module = function.__module__
    return type(module) is str and _resolve(module, function.__qualname__) is function


def _is_import(namespace: Namespace, old: object, new: object) -> bool:
    """Return whether a change only binds a submodule, or a name that a lazy module would import again."""
    if issubclass(type(new), types.ModuleType):
        return True
    if old is not ABSENT or namespace.prefix:
        return False
    if type(sys.modules.get(namespace.module)) is not types.ModuleType:
        return "__getattr__" in objects.class_variables(type(sys.modules.get(namespace.module)))
    return "__getattr__" in namespace.variables and issubclass(type(new), (type, types.FunctionType))
