"""Named views of the `meta` and the `children` of each kind of node. No other module reads those by position.

A node stores plain tuples and lists, in the same form in every release. A kind's `describe` writes them as literals,
because it runs at each commit point. `tests/unit/transparent/snapshot/test_fields.py` checks that the views agree.

| Kind | `meta` | `children` |
|---|---|---|
| box | `BoxMeta` | `BoxChildren` |
| large | `BoxMeta`, `column_orders` | `BoxChildren`, whose items are a pool for each column |
| history | `BoxMeta`, `HistoryState` | `HistoryChildren` |
| block | The digest of its page | The objects that the page refers to |
| pool | `PoolMeta` | The detached items |
| single | Whether the object keeps changing | `only_child`: its pool |
| scope, variables | `variable_names` | `variables_of` |
| array | `ArrayMeta` | `ArrayChildren` |
| tensor | `TensorMeta` | `TensorChildren` |
| storage | `StorageMeta` | |
| stored | `StoredMeta` | |
| accumulator | | `AccumulatorChildren` |
| function | `FunctionMeta` | `FunctionChildren` |
| generator | `GeneratorMeta`, or None if it has finished | `GeneratorChildren`, unless it has finished |
| code | The marshalled code | |
| cell | | `only_child`: its contents |
| method | | `MethodChildren` |
| named | `ImportLocation` | |
| class | `ImportLocation` | The dict of its variables, if the class is the user's |
| local | `ImportLocation` of a native function, or None | The script's code that it holds |
| reduced | None, or a flag of the kind | `ReducedChildren` |
| rule | Whether a restore needs an existing object | `RuleChildren` |
| weak | | `WeakChildren` |
| value | The pickle | |
| plain | The value. Decoding replaces such a node with it. | |
| marker | | |
| problem | `ProblemMeta` | |

A view of children holds them in their stored form: a plain value, or `[key]` for another node.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

#: A child in its stored form.
Child = Any

#: The children among which a kind may store an object's attribute dict, or a state that holds it.
ATTRIBUTE_HOLDERS = slice(3)


class _Node(Protocol):
    """A `HeapNode`, or the `Description` that becomes one."""

    @property
    def kind(self) -> str: ...

    @property
    def meta(self) -> Any: ...

    @property
    def children(self) -> Sequence[Child]: ...


def only_child(node: _Node) -> Child:
    """Return the child of a node that has exactly one."""
    [child] = node.children
    return child


# ---- containers and instances -------------------------------------------------------------------


class BoxMeta(NamedTuple):
    """The whole `meta` of a box, and the start of that of a large container or a history.

    Attributes:
        base: The name of the built-in type that the class derives from.
        shape: The result of `InstanceLayout.shape`: a deque's `maxlen`, a set's hash table, or None.
    """

    base: str
    slot_names: tuple[str, ...]
    shape: Any

    @classmethod
    def of(cls, node: _Node) -> BoxMeta:
        return cls._make(node.meta[:3])

    @property
    def is_set(self) -> bool:
        return self.base in ("set", "frozenset")


class BoxChildren(NamedTuple):
    """The children of a box or a large container.

    Attributes:
        cls: None for a built-in type.
        attributes: The attribute dict, or None.
        items: The keys and values of a mapping alternate.
    """

    cls: Child
    attributes: Child
    slots: list[Child]
    items: list[Child]

    @classmethod
    def of(cls, node: _Node) -> BoxChildren:
        own_class, attributes, *items = node.children
        slot_count = len(node.meta[1])
        slots = items[:slot_count]
        del items[:slot_count]
        return cls(own_class, attributes, slots, items)

    @property
    def head(self) -> list[Child]:
        """The children before the items, in the order of `InstanceLayout.head`."""
        return [self.cls, self.attributes, *self.slots]

    @property
    def contents(self) -> list[Child]:
        """The slots, and then the items."""
        return self.slots + self.items


def column_orders(node: _Node) -> tuple[bytes | None, ...]:
    """Return the digest of the order of each column of a large container. None means the order of its pool."""
    return node.meta[3]


class HistoryState(NamedTuple):
    """The part of a history's `meta` that follows the `BoxMeta`."""

    block_count: int
    sealed_items: int
    max_block_items: int
    is_edited: bool

    @classmethod
    def of(cls, node: _Node) -> HistoryState:
        return cls._make(node.meta[3])


class HistoryChildren(NamedTuple):
    """The children of a history. `head` is that of `BoxChildren`, and `blocks` hold the sealed items."""

    head: list[Child]
    blocks: list[Child]
    newest_items: list[Child]

    @classmethod
    def of(cls, node: _Node) -> HistoryChildren:
        box = BoxChildren.of(node)
        block_count = HistoryState.of(node).block_count
        return cls(box.head, box.items[:block_count], box.items[block_count:])


class PoolMeta(NamedTuple):
    """The `meta` of a pool.

    Attributes:
        content: The value of its `Content`.
        step: The number of items in each chunk.
        page_digests: Empty if the pool was too large to store.
        detached: The numbers of the chunks whose items have nodes of their own. Release 0.2.0 stored none.
    """

    digest: bytes
    content: str
    step: int
    page_digests: tuple[bytes, ...]
    detached: list[int]

    @classmethod
    def of(cls, node: _Node) -> PoolMeta:
        digest, content, step, page_digests, *detached = node.meta
        return cls(digest, content, step, page_digests, detached)

    def stored(self) -> tuple[Any, ...]:
        return self.digest, self.content, self.step, self.page_digests, *self.detached


def variable_names(node: _Node) -> tuple[str, ...]:
    """Return the names in a scope, or in the variables of a module or class."""
    return node.meta


def variables_of(node: _Node) -> dict[str, Child]:
    """Return the children of a scope, or of the variables of a module or class, by name."""
    return dict(zip(node.meta, node.children, strict=True))


# ---- arrays and tensors -------------------------------------------------------------------------


class MappedFile(NamedTuple):
    """The arguments with which `numpy.memmap` maps an array's file again."""

    path: str
    mode: str
    offset_bytes: int


class ArrayMeta(NamedTuple):
    """The `meta` of a NumPy array. Its form says where its items are:

    | Form | The items are in | `details` | `ArrayChildren.parts` |
    |---|---|---|---|
    | view | Another array | `offset_bytes` | That array |
    | tensor | A tensor's storage | `offset_bytes` | That storage |
    | buffer | A read-only memory map | `offset_bytes` | That map |
    | file | A file | `file` | |
    | objects | Other nodes | | The items |
    | pooled | A pool | `column_orders` | That pool |
    | bytes | A copy | | That copy |
    | stored | The `StorageStore` | `storage` | |

    Attributes:
        strides: In bytes. Release 0.2.0 stored None for the copy of a strided array, which may have any.
    """

    form: str
    shape: tuple[int, ...]
    strides: Any
    is_writeable: bool
    details: Any

    @classmethod
    def of(cls, node: _Node) -> ArrayMeta:
        return cls._make(node.meta)

    @property
    def has_owner(self) -> bool:
        """Whether the array views the memory of `ArrayChildren.owner`."""
        return self.form in ("view", "tensor", "buffer")

    @property
    def offset_bytes(self) -> int:
        return self.details

    @property
    def file(self) -> MappedFile:
        return MappedFile._make(self.details)

    @property
    def column_orders(self) -> tuple[bytes | None, ...]:
        return self.details

    @property
    def storage(self) -> Any:
        """The store's description of the array's memory, or None if the array has another form."""
        return self.details if self.form == "stored" else None

    def with_storage(self, description: Any) -> tuple[Any, ...]:
        """Return the `meta` of this stored array with another description of its memory."""
        return tuple(self._replace(details=description))


def is_writeable_storage_view(meta: tuple[Any, ...]) -> bool:
    """Return whether the array that `meta` describes can write to a storage, which then moves no version counter."""
    form, _, _, is_writeable, _ = meta  # a commit point calls this for each array, so it builds no view
    return form in ("stored", "tensor") and bool(is_writeable)


class ArrayChildren(NamedTuple):
    """The children of a NumPy array. `attributes` is its attribute dict, or None. `ArrayMeta` lists the `parts`."""

    cls: Child
    dtype: Child
    attributes: Child
    parts: list[Child]

    @classmethod
    def of(cls, node: _Node) -> ArrayChildren:
        own_class, dtype, attributes, *parts = node.children
        return cls(own_class, dtype, attributes, parts)

    @property
    def owner(self) -> Child:
        """The object whose memory the array views, if `ArrayMeta.has_owner`."""
        return self.parts[0]

    @property
    def data(self) -> Child:
        """The copy of the items, in the form "bytes"."""
        return self.parts[0]


class TensorGeometry(NamedTuple):
    """The place of a tensor in its storage. `offset` and `strides` count elements."""

    dtype: str
    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]


class DenseDetails(NamedTuple):
    """The details of a tensor that views a storage."""

    geometry: TensorGeometry
    is_conjugate: bool
    is_negative: bool


class WrapperDetails(NamedTuple):
    """The details of a tensor that holds others. A DTensor has no `inner_names`, which name those attributes."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    inner_names: tuple[str, ...] = ()


class SparseDetails(NamedTuple):
    """The details of a sparse tensor. `is_coalesced` is None unless its layout is COO."""

    shape: tuple[int, ...]
    is_coalesced: bool | None


class TensorMeta(NamedTuple):
    """The `meta` of a tensor, which is stored as (`without_graph`, `graph`).

    | Form | `details` | `TensorChildren.parts` |
    |---|---|---|
    | dense | `dense` | `DenseParts` |
    | meta | `geometry` | |
    | sharded | `geometry` | None: a `ShardedTensor` has its local shards among its attributes |
    | distributed | `wrapper` | `DistributedParts` |
    | wrapper | `wrapper` | `WrapperParts` |
    | The name of a sparse layout | `sparse` | The indices, and then the values |

    Attributes:
        graph: The digest of its pending autograd graph, or None. The storages that the graph has saved end the parts.
    """

    form: str
    details: Any
    requires_grad: bool
    is_leaf: bool
    graph: bytes | None

    @classmethod
    def of(cls, node: _Node) -> TensorMeta:
        without_graph, graph = node.meta
        return cls._make((*without_graph, graph))

    @property
    def without_graph(self) -> tuple[Any, ...]:
        return self.form, self.details, self.requires_grad, self.is_leaf

    @property
    def dense(self) -> DenseDetails:
        geometry, is_conjugate, is_negative = self.details
        return DenseDetails(TensorGeometry._make(geometry), is_conjugate, is_negative)

    @property
    def geometry(self) -> TensorGeometry:
        """The geometry of a dense, meta or sharded tensor."""
        return self.dense.geometry if self.form == "dense" else TensorGeometry._make(self.details)

    @property
    def wrapper(self) -> WrapperDetails:
        return WrapperDetails(*self.details)

    @property
    def sparse(self) -> SparseDetails:
        return SparseDetails._make(self.details)


class TensorChildren(NamedTuple):
    """The children of a tensor. `attributes`, `gradient` and `hooks` may be None. `TensorMeta` lists the `parts`."""

    cls: Child
    attributes: Child
    gradient: Child
    hooks: Child
    parts: list[Child]

    @classmethod
    def of(cls, node: _Node) -> TensorChildren:
        own_class, attributes, gradient, hooks, *parts = node.children
        return cls(own_class, attributes, gradient, hooks, parts)


class DenseParts(NamedTuple):
    """The parts of a dense tensor: its storage, and those that its pending graph has saved."""

    storage: Any
    saved_storages: list[Any]

    @classmethod
    def of(cls, parts: Sequence[Any]) -> DenseParts:
        storage, *saved_storages = parts
        return cls(storage, saved_storages)


class DistributedParts(NamedTuple):
    """The parts of a DTensor."""

    local_tensor: Any
    mesh: Any
    placements: Any

    @classmethod
    def of(cls, parts: Sequence[Any]) -> DistributedParts:
        return cls._make(parts)


class WrapperParts(NamedTuple):
    """The parts of a tensor subclass that has `__tensor_flatten__`, which returns the `context`."""

    context: Any
    inner_tensors: list[Any]

    @classmethod
    def of(cls, parts: Sequence[Any]) -> WrapperParts:
        context, *inner_tensors = parts
        return cls(context, inner_tensors)


@dataclass(frozen=True, slots=True)
class StorageMeta:
    """A storage as `HeapStorages.describe` has described it. `description` is None in a capture without storages."""

    description: Any

    @property
    def form(self) -> str | None:
        """Where the bytes are: "bytes", "slot", "scratch", "replica" or "empty"."""
        return self.description[0] if self.description else None

    @property
    def data(self) -> bytes | None:
        """The contents, if they are in the description itself."""
        return self.description[1] if self.form == "bytes" else None

    @property
    def slot(self) -> int | None:
        """The number of the storage's row in the snapshot's tensor pages, if it has one."""
        return self.description[1] if self.form == "slot" else None

    def with_slot(self, slot: int) -> tuple[Any, ...]:
        """Return the description of this storage with another number for its slot."""
        return "slot", slot, *self.description[2:]


class StoredMeta(NamedTuple):
    """The `meta` of an object that the `StorageStore` has named. `requires_grad` is None unless it is a tensor."""

    name: Any
    requires_grad: bool | None

    @classmethod
    def of(cls, node: _Node) -> StoredMeta:
        return cls._make(node.meta)


class AccumulatorChildren(NamedTuple):
    """The children of an `AccumulateGrad` node. `hook_dicts` are those of its pre-hooks and of its hooks."""

    tensor: Child
    hook_dicts: list[Child]

    @classmethod
    def of(cls, node: _Node) -> AccumulatorChildren:
        tensor, *hook_dicts = node.children
        return cls(tensor, hook_dicts)


# ---- code ---------------------------------------------------------------------------------------


class ImportLocation(NamedTuple):
    """Where a process finds an object. `qualname` is "" for the module itself, and None for its globals."""

    module: str
    qualname: Any

    @classmethod
    def of(cls, node: _Node) -> ImportLocation:
        return cls._make(node.meta)


class FunctionMeta(NamedTuple):
    """The `meta` of a function. It has the globals of `module`, and `declared_module` is its `__module__` or None."""

    module: str
    name: str
    qualname: str
    declared_module: Any

    @classmethod
    def of(cls, node: _Node) -> FunctionMeta:
        return cls._make(node.meta)


class FunctionChildren(NamedTuple):
    """The children of a function. `code` is None if a restore imports the function."""

    code: Child
    closure: Child
    defaults: Child
    keyword_defaults: Child
    attributes: Child

    @classmethod
    def of(cls, node: _Node) -> FunctionChildren:
        return cls._make(node.children)


class GeneratorMeta(NamedTuple):
    """The `meta` of a suspended generator, which is stored as (`module`, `position`).

    Attributes:
        module: The module whose globals it has.
        frame_state: CPython's state of its frame.
        instruction: The distance in bytes from the address of its code object to its current instruction.
    """

    module: str
    frame_state: int
    instruction: int

    @classmethod
    def of(cls, node: _Node) -> GeneratorMeta:
        module, (frame_state, instruction) = node.meta
        return cls(module, frame_state, instruction)

    @property
    def position(self) -> tuple[int, int]:
        """The position as `cpython.read_generator` returns it."""
        return self.frame_state, self.instruction

    def stored(self) -> tuple[Any, ...]:
        return self.module, self.position


class GeneratorChildren(NamedTuple):
    """The children of a suspended generator: its code, the exception that it handles, and the slots of its frame."""

    code: Child
    exception: Child
    slots: list[Child]

    @classmethod
    def of(cls, node: _Node) -> GeneratorChildren:
        code, exception, *slots = node.children
        return cls(code, exception, slots)

    @property
    def values(self) -> list[Child]:
        """The values as `cpython.read_generator` returns them."""
        return [self.exception, *self.slots]

    def stored(self) -> list[Child]:
        return [self.code, *self.values]


class CodeSource(NamedTuple):
    """What a function and a suspended generator have in common."""

    module: str
    code: Child

    @classmethod
    def of(cls, node: _Node) -> CodeSource | None:
        """Return None for any other node."""
        if node.kind == "function":
            return cls(FunctionMeta.of(node).module, FunctionChildren.of(node).code)
        if node.kind == "generator" and node.meta is not None:
            return cls(GeneratorMeta.of(node).module, GeneratorChildren.of(node).code)
        return None


class MethodChildren(NamedTuple):
    """The children of a bound method."""

    function: Child
    instance: Child

    @classmethod
    def of(cls, node: _Node) -> MethodChildren:
        return cls._make(node.children)


# ---- native objects -----------------------------------------------------------------------------


class ReducedChildren(NamedTuple):
    """The children of an object that `function(*arguments)` builds. The others are as in `__reduce__`, or None.

    An iterator over a sequence has its position as the state, and the sequence as the first argument.
    """

    state: Child
    items: Child
    pairs: Child
    function: Child
    arguments: list[Child]

    @classmethod
    def of(cls, node: _Node) -> ReducedChildren:
        state, items, pairs, function, *arguments = node.children
        return cls(state, items, pairs, function, arguments)

    @property
    def iterable(self) -> Child:
        """What an iterator iterates over."""
        return self.arguments[0]

    def stored(self) -> list[Child]:
        return [self.state, self.items, self.pairs, self.function, *self.arguments]


class RuleChildren(NamedTuple):
    """The children of an object that has a `SnapshotRule`. `state` is the result of the rule's `capture`."""

    cls: Child
    state: Child

    @classmethod
    def of(cls, node: _Node) -> RuleChildren:
        return cls._make(node.children)


class WeakChildren(NamedTuple):
    """The children of a weak reference. `target` is None if it has died, and `subclass` for the built-in types."""

    target: Child
    callback: Child
    subclass: Child = None

    @classmethod
    def of(cls, node: _Node) -> WeakChildren:
        return cls(*node.children)


class ProblemMeta(NamedTuple):
    """Why an object cannot be captured, and what the user can do about it."""

    reason: str
    fix: str

    @classmethod
    def of(cls, node: _Node) -> ProblemMeta:
        return cls._make(node.meta)


# ---- labels -------------------------------------------------------------------------------------
# `nodes.edges` labels the children of these kinds by their positions.

#: The label of `GeneratorChildren.code`.
GENERATOR_CODE_LABEL = ("part", 0)
#: The label of `ReducedChildren.state`.
STATE_LABEL = ("part", 0)


def argument_label(index: int) -> tuple[str, int]:
    """Return the label of one of `ReducedChildren.arguments`."""
    return "part", 4 + index


def generator_value_index(label: tuple[str, int]) -> int | None:
    """Return the index in `GeneratorChildren.values` of the child with that label, or None for the code."""
    _, position = label
    return position - 1 if position else None
