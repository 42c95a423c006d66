"""The named views of nodes agree with what the kinds store, and no other code reads a node by position."""

import ast
import collections
import functools
import mmap
import random
import re
import weakref
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.distributed._shard.sharded_tensor import Shard, ShardMetadata, init_from_local_shards
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate

import keepstep.transparent
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot import Heap
from keepstep.transparent.snapshot.images import fields
from keepstep.transparent.snapshot.images.nodes import edges
from keepstep.transparent.snapshot.kinds import arrays
from keepstep.transparent.snapshot.kinds.base import Scope
from keepstep.transparent.snapshot.kinds.classify import KINDS
from keepstep.transparent.snapshot.large_data.bulk import LARGE
from keepstep.transparent.snapshot.walker import HeapWalker
from keepstep.transparent.tensors.heap_storages import SMALL_BYTES
from keepstep.transparent.tensors.storages import pages
from tests.support.quiet_ranks import Layers, QuietRank
from tests.unit.transparent.snapshot.driver import InlineStorages

SOURCE = Path(keepstep.transparent.__file__).parent  # no other package handles nodes
# These give no position a meaning of their own.
ALLOWED = {
    "node.children[:]",
    "node.children[index]",
    "description.children[ATTRIBUTE_HOLDERS]",
}


def is_stored_tuple(expression):
    """Return whether an expression is a node's `meta` or `children`, or the objects for its children."""
    match expression:
        case ast.Attribute(attr="meta" | "children"):
            return True
        case ast.Call(func=ast.Attribute(attr="values") | ast.Name("list" | "tuple"), args=[argument]):
            return is_stored_tuple(argument)
    return False


def positional_reads(source):
    """Return the expressions that index or unpack a stored tuple, or that spell the label of a position."""
    found = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Subscript(value=value) if is_stored_tuple(value):
                found.append(node)
            case ast.Assign(targets=[ast.Tuple() | ast.List()], value=value) if is_stored_tuple(value):
                found.append(node)
            case ast.Match(subject=subject) if is_stored_tuple(subject):
                found.append(subject)
            case ast.Call(args=arguments):
                found += [a for a in arguments if isinstance(a, ast.Starred) and is_stored_tuple(a.value)]
            case ast.Tuple(elts=[ast.Constant("part"), ast.Constant(int())]):
                found.append(node)
    return sorted(set(map(ast.unparse, found)) - ALLOWED)


def test_only_the_views_read_a_node_by_position():
    found = {}
    for path in sorted(SOURCE.rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        if path != Path(fields.__file__) and re.search(r'\.meta\b|\.children\b|"part"', source):
            found |= dict.fromkeys(positional_reads(source), str(path.relative_to(SOURCE)))
    assert not found, "use or add a view in snapshot/images/fields.py"


@pytest.mark.parametrize(
    "line",
    [
        "node.meta[0]",
        "table[key].children[_HEAD:]",
        "form, _, shape = node.meta",
        "cls, state = restore.values(node.children)",
        "find(*node.meta)",
        "labels['part', 4]",
        "match node.meta:\n    case (form, *_): pass",
    ],
)
def test_positional_read_is_detected(line):
    assert positional_reads(line)


def test_table_of_views_lists_every_kind():
    cells = re.findall(r"^\| ([a-z, ]+) \|", fields.__doc__, re.MULTILINE)
    assert {kind for cell in cells for kind in cell.split(", ")} == {*KINDS, "plain"}


# ---- the views of captured objects --------------------------------------------------------------


class Captured:
    """The last capture of `value`, by a heap that has pools and histories but no other root."""

    def __init__(self, value, storages=None):
        storages = storages or InlineStorages()
        self.value = value
        self.heap = Heap(storages, isolated=True)
        self.heap._walker = HeapWalker(storages, isolated=False)
        self.capture()

    def capture(self):
        self.heap.capture((), self.value)
        self.table = self.heap.image().table
        self.node = self.table[id(self.value)]

    def at(self, child):
        [key] = child
        return self.table[key]


def link(obj):
    return [id(obj)]


class Queue(collections.deque):
    __slots__ = ("__dict__", "first", "second")


class Reference(weakref.ref):
    __slots__ = ()


class Tagged(np.ndarray):
    pass


class Wrapper(torch.Tensor):
    def __new__(cls, inner):
        wrapper = torch.Tensor._make_wrapper_subclass(cls, inner.shape)
        wrapper.inner = inner
        return wrapper

    def __tensor_flatten__(self):
        return ["inner"], "context"

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        raise NotImplementedError


def test_box():
    queue = Queue([1, 2, 3], maxlen=7)
    queue.first = "a"
    queue.second = "b"
    queue.other = "c"
    node = Captured(queue).node
    assert fields.BoxMeta.of(node) == fields.BoxMeta(base="deque", slot_names=("first", "second"), shape=7)
    children = fields.BoxChildren.of(node)
    assert children == fields.BoxChildren(
        cls=link(Queue), attributes=link(vars(queue)), slots=["a", "b"], items=[1, 2, 3]
    )
    assert children.head + children.items == node.children
    assert children.contents == ["a", "b", 1, 2, 3]


@pytest.mark.parametrize(("value", "is_set"), [({1}, True), (frozenset({1}), True), ([1], False)])
def test_box_of_a_set(value, is_set):
    assert fields.BoxMeta.of(Captured(value).node).is_set == is_set


def test_large_container_and_its_pools():
    captured = Captured({number: number / 2 for number in range(LARGE)})
    assert captured.node.kind == "large"
    assert fields.BoxMeta.of(captured.node) == fields.BoxMeta(base="dict", slot_names=(), shape=None)
    assert fields.column_orders(captured.node) == (None, None)
    columns = captured.heap._walker.capture.bulk.tracked[id(captured.value)].columns
    for child, column in zip(fields.BoxChildren.of(captured.node).items, columns, strict=True):
        meta = fields.PoolMeta.of(captured.at(child))
        assert (meta.digest, meta.content, meta.step) == (column.pool.digest, "flat", column.pool.step)
        assert meta.page_digests and set(meta.page_digests) <= captured.heap.image().data.keys()
        assert meta.stored() == captured.at(child).meta


def test_pool_with_detached_chunks():
    captured = Captured([{"number": number} for number in range(LARGE)])
    capture = captured.heap._walker.capture
    [column] = capture.bulk.tracked[id(captured.value)].columns
    assert fields.PoolMeta.of(KINDS["pool"].describe(column.pool, capture)).detached == []
    description = KINDS["pool"].describe(column.pool.detach([0]), capture)
    assert fields.PoolMeta.of(description).detached == [0]
    assert fields.PoolMeta.of(description).stored() == description.meta


def test_history():
    log = []
    captured = Captured(log)
    for count in (1024, 176):
        log += ({"step": step} for step in range(count))
        captured.capture()
    state = fields.HistoryState.of(captured.node)
    children = fields.HistoryChildren.of(captured.node)
    assert state == captured.heap._walker.capture.bulk.histories.tracked[id(log)].state
    assert fields.BoxMeta.of(captured.node).base == "list"
    assert children.head == [None, None]
    assert [captured.at(block).kind for block in children.blocks] == ["block"] * state.block_count != []
    assert children.newest_items == list(map(link, log[state.sealed_items :]))


def test_single():
    captured = Captured("long" * 10_000)
    assert captured.at(fields.only_child(captured.node)).kind == "pool"


def test_scope():
    node = Captured(Scope("frame", {"step": 3, "name": "a"})).node
    assert fields.variable_names(node) == ("step", "name")
    assert fields.variables_of(node) == {"step": 3, "name": "a"}


def test_small_array():
    array = np.arange(6, dtype=np.int16).reshape(2, 3).view(Tagged).copy()
    array.tag = "a"
    array.flags.writeable = False
    node = Captured(array).node
    meta = fields.ArrayMeta.of(node)
    assert meta == fields.ArrayMeta(
        form="bytes", shape=(2, 3), strides=(6, 2), is_writeable=False, details=None
    )
    assert not meta.has_owner and meta.storage is None
    children = fields.ArrayChildren.of(node)
    assert (children.cls, children.dtype) == (link(Tagged), link(array.dtype))
    assert (children.attributes, children.data) == (link(vars(array)), array.tobytes())


@pytest.mark.parametrize("form", ["view", "tensor", "buffer"])
def test_array_with_an_owner(form, tmp_path, monkeypatch):
    if form == "view":
        owner = np.zeros(8, np.int32)
        array = owner[2:]
    elif form == "tensor":
        tensor = torch.zeros(8, dtype=torch.int32)
        owner = tensor.untyped_storage()
        array = tensor[2:].numpy()
    else:
        monkeypatch.setattr(arrays, "_MAX_COPIED_FOREIGN_BYTES", 0)
        (tmp_path / "data").write_bytes(bytes(32))
        with open(tmp_path / "data", "rb") as file:
            owner = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        array = np.frombuffer(owner, np.int32, offset=8)
    captured = Captured([])
    captured.value = array  # a replacement would keep its own view of a file that the setup has mapped
    captured.capture()
    meta = fields.ArrayMeta.of(captured.node)
    assert (meta.form, meta.has_owner, meta.offset_bytes) == (form, True, 8)
    assert fields.ArrayChildren.of(captured.node).owner == link(owner)
    assert fields.is_writeable_storage_view(captured.node.meta) == (form == "tensor")


def test_array_in_a_file(tmp_path):
    array = np.memmap(tmp_path / "data", np.int32, "w+", offset=16, shape=4)
    assert fields.ArrayMeta.of(Captured(array).node).file == fields.MappedFile(
        path=str(tmp_path / "data"), mode="r+", offset_bytes=16
    )


@pytest.mark.parametrize("is_writeable", [False, True])
def test_stored_array(is_writeable):
    array = np.arange(1024, dtype=np.int64)
    array.flags.writeable = is_writeable
    node = Captured(array).node
    meta = fields.ArrayMeta.of(node)
    assert (meta.form, meta.storage) == ("stored", array.tobytes())
    assert meta.with_storage(meta.storage) == node.meta
    assert fields.ArrayMeta.of(node._replace(meta=meta.with_storage("other"))).storage == "other"
    assert fields.is_writeable_storage_view(node.meta) == is_writeable


def test_arrays_of_objects():
    assert fields.ArrayChildren.of(Captured(np.array([1, "a"], object)).node).parts == [1, "a"]
    captured = Captured(np.array(range(LARGE), object))
    meta = fields.ArrayMeta.of(captured.node)
    assert (meta.form, meta.column_orders) == ("pooled", (None,))
    assert [captured.at(part).kind for part in fields.ArrayChildren.of(captured.node).parts] == ["pool"]


def test_dense_tensor():
    tensor = torch.zeros(4, 6, dtype=torch.complex64)[1:, 2:].conj().detach().requires_grad_()
    tensor.tag = "a"
    tensor.grad = torch.zeros_like(tensor)
    tensor.register_hook(print)
    node = Captured(tensor).node
    meta = fields.TensorMeta.of(node)
    geometry = fields.TensorGeometry(dtype="torch.complex64", offset=8, shape=(3, 4), strides=(6, 1))
    assert (meta.form, meta.geometry) == ("dense", geometry)
    assert meta.dense == fields.DenseDetails(geometry=geometry, is_conjugate=True, is_negative=False)
    assert (meta.without_graph, meta.graph) == node.meta
    assert fields.TensorChildren.of(node) == fields.TensorChildren(
        cls=link(torch.Tensor),
        attributes=link(vars(tensor)),
        gradient=link(tensor.grad),
        hooks=link(tensor._backward_hooks),
        parts=[link(tensor.untyped_storage())],
    )


def test_tensor_with_a_pending_graph():
    weight = torch.ones(3, requires_grad=True)
    result = weight.sin()
    node = Captured(result).node
    meta = fields.TensorMeta.of(node)
    assert (meta.requires_grad, meta.is_leaf, type(meta.graph)) == (True, False, bytes)
    assert fields.DenseParts.of(fields.TensorChildren.of(node).parts) == fields.DenseParts(
        storage=link(result.untyped_storage()), saved_storages=[link(weight.untyped_storage())]
    )


def test_meta_tensor():
    meta = fields.TensorMeta.of(Captured(torch.empty(2, 3, device="meta")).node)
    assert meta.form == "meta"
    assert meta.geometry == fields.TensorGeometry(
        dtype="torch.float32", offset=0, shape=(2, 3), strides=(3, 1)
    )


def test_sparse_tensor():
    meta = fields.TensorMeta.of(Captured(torch.eye(2, 3).to_sparse()).node)
    assert meta.form == "torch.sparse_coo"
    assert meta.sparse == fields.SparseDetails(shape=(2, 3), is_coalesced=True)


def test_wrapper_tensor():
    wrapper = Wrapper(torch.zeros(2, 3))
    node = Captured(wrapper).node
    assert fields.TensorMeta.of(node).wrapper == fields.WrapperDetails(
        shape=(2, 3), strides=(3, 1), inner_names=("inner",)
    )
    assert fields.WrapperParts.of(fields.TensorChildren.of(node).parts) == fields.WrapperParts(
        context="context", inner_tensors=[link(wrapper.inner)]
    )


@pytest.fixture
def process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.mark.usefixtures("process_group")
def test_distributed_tensor():
    tensor = DTensor.from_local(torch.zeros(2, 3), init_device_mesh("cpu", (1,)), [Replicate()])
    node = Captured(tensor).node
    assert fields.TensorMeta.of(node).wrapper == fields.WrapperDetails(shape=(2, 3), strides=(3, 1))
    assert fields.DistributedParts.of(fields.TensorChildren.of(node).parts) == fields.DistributedParts(
        local_tensor=link(tensor._local_tensor),
        mesh=link(tensor.device_mesh),
        placements=link(tensor.placements),
    )


@pytest.mark.usefixtures("process_group")
def test_sharded_tensor():
    shard = Shard(torch.zeros(4, 2), ShardMetadata([0, 0], [4, 2], "rank:0/cpu"))
    meta = fields.TensorMeta.of(Captured(init_from_local_shards([shard], 4, 2)).node)
    assert (meta.form, meta.geometry.dtype, meta.geometry.shape) == ("sharded", "torch.float32", (4, 2))


def test_storage():
    rank = QuietRank(Layers, 1).rank
    small = torch.ones(3, dtype=torch.uint8)
    large = torch.ones(SMALL_BYTES)
    heap = Heap(rank.tensors.storages, isolated=True)
    with rank.running():
        rank.tensors.capture.before_capture(rank.script.optimizers[0])
        heap.capture([], [small, large])
        rows = pages.decode(rank.tensors.capture.after_capture()[0]).rows
    inline, slotted = (
        fields.StorageMeta(heap.image().table[id(tensor.untyped_storage())].meta) for tensor in (small, large)
    )
    assert (inline.form, inline.data, inline.slot) == ("bytes", bytes([1, 1, 1]), None)
    assert (slotted.form, slotted.data, rows[slotted.slot].size_bytes) == ("slot", None, large.nbytes)
    assert slotted.with_slot(slotted.slot) == slotted.description
    assert fields.StorageMeta(slotted.with_slot(99)).slot == 99
    assert fields.StorageMeta(None).form is None


def test_object_that_the_store_names():
    tensor = torch.zeros(1, requires_grad=True)
    storages = InlineStorages()
    storages.named = lambda: {id(tensor): "weight"}
    node = Captured(tensor, storages).node
    assert fields.StoredMeta.of(node) == fields.StoredMeta(name="weight", requires_grad=True)


def test_accumulator():
    weight = torch.zeros(1, requires_grad=True)
    accumulator = torch.autograd.graph.get_gradient_edge(weight).node
    handles = [accumulator.register_prehook(print), accumulator.register_hook(print)]
    assert fields.AccumulatorChildren.of(Captured(accumulator).node) == fields.AccumulatorChildren(
        tensor=link(weight), hook_dicts=[link(handle.hooks_dict_ref()) for handle in handles]
    )


def test_function_and_its_cell():
    offset = 5

    def shifted(value=1, *, scale=2):
        return value * scale + offset

    shifted.__module__ = "declared"
    captured = Captured(shifted)
    assert fields.FunctionMeta.of(captured.node) == fields.FunctionMeta(
        module=__name__, name="shifted", qualname=shifted.__qualname__, declared_module="declared"
    )
    assert fields.FunctionChildren.of(captured.node) == fields.FunctionChildren(
        code=link(shifted.__code__),
        closure=link(shifted.__closure__),
        defaults=(1,),
        keyword_defaults=link(shifted.__kwdefaults__),
        attributes=link(vars(shifted)),
    )
    assert fields.CodeSource.of(captured.node) == fields.CodeSource(
        module=__name__, code=link(shifted.__code__)
    )
    [cell] = shifted.__closure__
    assert fields.only_child(captured.at(link(cell))) == 5


def test_generator():
    def handling(first, second):
        try:
            raise error
        except ValueError:
            yield first + second

    error = ValueError()
    generator = handling("a", "b")
    next(generator)
    error.__traceback__ = None
    captured = Captured(generator)
    meta = fields.GeneratorMeta.of(captured.node)
    children = fields.GeneratorChildren.of(captured.node)
    assert (meta.module, meta.position) == (__name__, cpython.read_generator(generator)[1])
    assert meta.instruction == type(handling.__code__).__basicsize__ + generator.gi_frame.f_lasti
    assert (children.code, children.exception) == (link(handling.__code__), link(error))
    assert children.slots[:2] == ["a", "b"]
    assert (meta.stored(), children.stored()) == (captured.node.meta, captured.node.children)
    assert fields.CodeSource.of(captured.node) == fields.CodeSource(module=__name__, code=children.code)
    labelled = edges(captured.node, captured.table)
    assert labelled.pop(fields.GENERATOR_CODE_LABEL) == children.code
    assert fields.generator_value_index(fields.GENERATOR_CODE_LABEL) is None
    assert {fields.generator_value_index(label): child for label, child in labelled.items()} == dict(
        enumerate(children.values)
    )


def test_finished_generator_has_no_code():
    generator = (item for item in ())
    generator.close()
    assert fields.CodeSource.of(Captured(generator).node) is None


def test_method():
    counter = collections.Counter()
    assert fields.MethodChildren.of(Captured(counter.most_common).node) == fields.MethodChildren(
        function=link(collections.Counter.most_common), instance=link(counter)
    )


@pytest.mark.parametrize(
    ("value", "kind", "module", "qualname"),
    [
        (functools.wraps, "named", "functools", "wraps"),
        (functools, "named", "functools", ""),
        (vars(functools), "named", "functools", None),
        (Queue, "class", __name__, "Queue"),
    ],
    ids=["function", "module", "globals", "class"],
)
def test_import_location(value, kind, module, qualname):
    node = Captured(value).node
    assert node.kind == kind
    assert fields.ImportLocation.of(node) == fields.ImportLocation(module=module, qualname=qualname)


def test_iterator():
    sequence = [1, 2, 3]
    iterator = iter(sequence)
    next(iterator)
    captured = Captured(iterator)
    children = fields.ReducedChildren.of(captured.node)
    assert (children.state, children.function, children.iterable) == (1, link(iter), link(sequence))
    assert children.stored() == captured.node.children
    labelled = edges(captured.node, captured.table)
    assert (labelled[fields.STATE_LABEL], labelled[fields.argument_label(0)]) == (1, link(sequence))


def test_reduced_object_with_items_and_pairs():
    class Filled(enumerate):
        def __reduce_ex__(self, protocol):
            return print, ("first", "second"), "state", iter(["item"]), iter([("key", "value")])

    captured = Captured(Filled(()))
    children = fields.ReducedChildren.of(captured.node)
    assert (children.state, children.arguments) == ("state", ["first", "second"])
    assert fields.BoxChildren.of(captured.at(children.items)).items == ["item"]
    assert fields.BoxChildren.of(captured.at(children.pairs)).items == [("key", "value")]


def test_object_with_a_rule():
    captured = Captured(random.Random(1))
    children = fields.RuleChildren.of(captured.node)
    assert children.cls == link(random.Random)
    assert captured.at(children.state).kind == "box"


def test_weak_reference():
    target = set()
    assert fields.WeakChildren.of(Captured(weakref.ref(target)).node) == fields.WeakChildren(
        target=link(target), callback=None, subclass=None
    )
    assert fields.WeakChildren.of(Captured(Reference(target, id)).node) == fields.WeakChildren(
        target=link(target), callback=link(id), subclass=link(Reference)
    )


def test_problem():
    with mmap.mmap(-1, 1) as writable:
        walker = HeapWalker(InlineStorages(), isolated=True)
        walker.walk(writable)
    meta = fields.ProblemMeta.of(walker.node(id(writable)))
    assert "memory map is writable" in meta.reason and meta.fix
    assert walker.problems == {id(writable): meta}
