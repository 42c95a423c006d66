"""What all kinds have in common, and what they can ask of a capture and of a restore."""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import BuiltinFunctionType, ModuleType
from typing import Any, ClassVar, NamedTuple, Protocol

from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.nodes import HeapNode
from keepstep.transparent.snapshot.large_data.bulk import Bulk
from keepstep.transparent.snapshot.modules import is_user_namespace, type_name
from keepstep.transparent.snapshot.storages import StorageStore
from keepstep.transparent.snapshot.views.survey import MemorySurvey
from keepstep.worker.process.columns import run_all


class Validity(enum.Enum):
    """For how long a description holds."""

    CAPTURE = enum.auto()  # for one capture, or while the object's stamp stays the same
    REFERENTS = enum.auto()  # while the object refers to the same objects
    PINNED = enum.auto()  # for ever. The object is kept alive, so it must be small and have no finalizer.
    LIFETIME = enum.auto()  # while the object lives
    ATTRIBUTES = enum.auto()  # while the object lives and has the same number of attributes


class Description(NamedTuple):
    """An object as its kind sees it. The first four fields become those of its `HeapNode`.

    Attributes:
        pages: Pages of bulk data that the node needs.
        native: Whether a restore needs the replacement's own object.
        held: `HeapNode.held`.
        omission: What a restore would lose, although the object can be built.
    """

    kind: str
    name: str
    meta: Any = None
    children: Sequence[Any] = ()
    validity: Validity = Validity.CAPTURE
    owning_global: tuple[str, str] | None = None
    pages: tuple[bytes, ...] = ()
    native: bool = False
    held: dict[str, Any] | None = None
    omission: str | None = None


class HeldField(NamedTuple):
    """A part of an object that its kind does not describe. Both functions use EMPTY for "none"."""

    read: Callable[[Any], Any]
    write: Callable[[Any, Any], None]


def reduced(name: str, function: Callable[..., object], *arguments: object) -> Description:
    """Describe an object that a call builds."""
    return Description("reduced", name, None, [None, None, None, function, *arguments])


def process_local(obj: object, detail: str = "") -> Description:
    """Describe an object in whose place a replacement keeps its own.

    For a module's native function, `meta` is its `ImportLocation`, which leads to it unless it is patched.
    """
    name = f"{type_name(type(obj))} {detail}".rstrip()
    location = None
    if type(obj) is BuiltinFunctionType and type(obj.__self__) is ModuleType:
        location = (obj.__module__, obj.__name__)
    return Description("local", name, location, validity=Validity.LIFETIME, native=True)


def by_name(module: str, qualname: str) -> Description:
    """Describe an object that every process can import."""
    return Description(
        "named", f"{module}.{qualname}".rstrip("."), (module, qualname), validity=Validity.PINNED
    )


@dataclass(frozen=True, slots=True)
class Scope:
    """Named values that no object holds, such as the variables of a frame."""

    name: str
    values: dict[str, Any]


class Marker:
    """Stands for a value that a snapshot does not have."""

    __slots__ = ()


#: The value of a variable that the script will not read again.
UNREAD = Marker()


@dataclass(slots=True)
class CaptureContext:
    """What kinds may use while they describe objects. Addresses are those of live objects.

    Attributes:
        isolated: Whether the user's modules count as libraries.
        detach: The argument of `Heap`.
        with_storages: False if the result is not stored, so that `storages` need not describe anything.
        script_globals: The globals of `__main__`.
        unread: Returns the values of `script_globals` with UNREAD for those that can be left out.
        has_grown: Returns whether the container at an address was of some size in the last capture.
        class_dicts: The name of each of the user's classes, by the address of its attribute dict.
        held: Objects that must live until the walk ends.
        viewers: The tensors that view it, by the address of each storage.
        array_tensors: A tensor over its memory, by the address of each large array.
        memory: Collects the objects that have memory.
    """

    storages: StorageStore
    bulk: Bulk
    isolated: bool
    has_grown: Callable[[int], bool]
    detach: Callable[[Any], Hashable | None] | None = None
    with_storages: bool = True
    named: Mapping[int, Hashable] = field(default_factory=dict)
    script_globals: dict[str, Any] | None = None
    unread: Callable[[dict[str, Any]], dict[str, Any]] = dict
    class_dicts: dict[int, str] = field(default_factory=dict)
    held: list[object] = field(default_factory=list)
    viewers: defaultdict[int, list[Any]] = field(default_factory=lambda: defaultdict(list))
    array_tensors: dict[int, Any] = field(default_factory=dict)
    memory: MemorySurvey = field(init=False)

    def __post_init__(self) -> None:
        self.memory = MemorySurvey(self.bulk)

    def add_viewers(self, storages: Iterable[Any], tensors: Iterable[Any]) -> None:
        """Note that each tensor views the storage at its position."""
        run_all(map(list.append, map(self.viewers.__getitem__, map(id, storages)), tensors))

    def is_users(self, namespace: dict[str, Any]) -> bool:
        return not self.isolated and (namespace is self.script_globals or is_user_namespace(namespace))


#: A result of `ObjectKind.guard`. It gets the objects that are now at the same addresses, which have the same type.
StampGuard = Callable[[list[Any], CaptureContext], bool]


class RestoreContext(Protocol):
    """What kinds may use while they build objects."""

    image: Image
    storages: StorageStore
    bulk: Bulk
    is_first_fill: bool
    built: dict[int, Any]
    array_tensors: dict[int, Any]

    def value(self, child: Any) -> Any:
        """Return the object for a child of a node. A mutable one may still be empty."""

    def values(self, children: Iterable[Any]) -> list[Any]: ...

    def is_established(self, node: HeapNode) -> bool:
        """Return whether the node's object is one that is restored in place."""

    def globals_of(self, module: str) -> dict[str, Any]: ...


class ObjectKind:
    """A way to capture and restore objects.

    A restore calls `create` once for each node, `fill` twice (the second time all objects exist and have been
    filled), and then `finish`.
    """

    #: Whether `create` gets the object at the same path even if it is not restored in place.
    always_matched: ClassVar[bool] = False
    #: Whether the children of a stamped object are made for its description, and so must be kept alive.
    makes_children: ClassVar[bool] = False

    def watches(self, obj: Any, capture: CaptureContext) -> bool:
        """Return whether the description of `obj` may have the validity REFERENTS."""
        return False

    def stamps(self, objects: list[Any], capture: CaptureContext) -> list[Any] | None:
        """Return a value for each object that is cheaper than its description and changes whenever that does.

        The objects have the same type. The result is None if any of them has no stamp.
        """
        return None

    def guard(self, objects: list[Any], capture: CaptureContext) -> StampGuard | None:
        """Return a faster test of whether the stamps of `objects` are still those of now, if there is one.

        The test keeps none of the objects alive. If it returns True, it has had the effects of `stamps` on the
        capture. If it returns False, the stamps decide.
        """
        return None

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        """Describe `obj` without changing it. The description may be that of another kind."""
        raise NotImplementedError

    def needs(self, node: HeapNode) -> Sequence[Any]:
        """Return the children that `create` uses."""
        return node.children

    def why_not_buildable(self, node: HeapNode) -> str | None:
        """Return why the node cannot be built without an object at the same path, or None."""
        return None

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        """Return the node's object. `existing` is this process's object to restore in place, or None."""
        raise NotImplementedError

    def fill(self, obj: Any, node: HeapNode, restore: RestoreContext) -> None:
        """Give a mutable object its children."""

    def finish(self, obj: Any, node: HeapNode, restore: RestoreContext) -> Callable[[], None] | None:
        """Do what must be done only once. A function that is returned runs after all other nodes have finished."""
        return None
