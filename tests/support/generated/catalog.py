"""The parts of generated scripts: kinds of state, ways of sharing it, and places that hold it.

All fields are source code. In it, `x` is the object, `step` the step's number, and `@` a suffix that makes a name unique.
"""

from typing import NamedTuple

PRELUDE = """\
import array, collections, contextvars, copy, ctypes, dataclasses, enum, functools, importlib.util, io, itertools
import logging, mmap, os, queue, random, sys, threading, types, weakref
import numpy as np
import torch
import installed_library as library
import project_module as project

class Record:
    def __init__(self, value=None):
        self.value = value
    def get(self):
        return self.value

class Slotted:
    __slots__ = ("value", "__weakref__")
    def __init__(self, value=None):
        self.value = value

def closure_of(x):
    return lambda: x

def yield_for_ever(x):
    while True:
        yield x

def load_file(name):
    spec = importlib.util.spec_from_file_location(name, project.__file__)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
"""
#: The source of both `installed_library` and `project_module`.
MODULE = """\
import functools

MISSING = object()

class Holder:
    def __init__(self, value=None):
        self.value = value

def counter():
    total = 0
    def add(amount):
        nonlocal total
        total += amount
        return total
    return add

def running_sum():
    total = 0
    while True:
        total += yield total

def started(generator):
    next(generator)
    return generator

def new_class():
    class Local:
        value = 0
    return Local
"""


class Kind(NamedTuple):
    """A kind of state. `traits` decide which ways of sharing apply."""

    make: str
    change: str
    read: str
    traits: str = ""
    setup: str = ""


class Sharing(NamedTuple):
    """A second way to reach an object `x`.

    Attributes:
        unwrap: Turns the result of `share` into an object to which the kind's `change` and `read` apply.
        read: Replaces that, for a result that can only be read.
    """

    share: str
    unwrap: str = "x"
    needs: str = ""
    read: str = ""


class Place(NamedTuple):
    """A place that holds one object. `store` defaults to an assignment to `load`."""

    load: str
    setup: str = ""
    store: str = ""
    module_setup: str = ""  # in the library and in the project's module


def _numbers(make, traits):
    return Kind(
        make, "x[step % 3] = (int(x[step % 3]) + step + 1) % 100", "[int(x[i]) for i in range(3)]", traits
    )


def _instance(make, traits="weak attributes", setup=""):
    return Kind(make, "x.value += step + 1", "x.value", traits, setup)


def _counter(make, setup=""):
    return Kind(make, "x(step + 1)", "x(0)", "weak", setup)


def _iterator(make):
    """Reading an iterator advances it too."""
    return Kind(make, "next(x, None)", "next(x, None)", "iterator")


KINDS = {
    "list": Kind("[1]", "x.append(step)", "list(x)"),
    "nested list": Kind("[[0], {'a': [1]}]", "x[1]['a'].append(step)", "repr(x)", "nested"),
    "repeated list": Kind("[[0]] * 3", "x[step % 3].append(step)", "repr(x)", "nested"),
    "dict": Kind("{'a': 1}", "x[step] = len(x)", "list(x.items())", "mapping"),
    "ordered dict": Kind(
        "collections.OrderedDict(a=1, b=2, c=3)", "x.move_to_end(next(iter(x)))", "list(x)", "weak mapping"
    ),
    "default dict": Kind("collections.defaultdict(list)", "x[step % 2].append(step)", "repr(x)", "mapping"),
    "set": Kind("set(range(0, 64, 8))", "x.add(x.pop() + 64 + step)", "list(x)", "weak"),
    "deque": Kind("collections.deque([1], maxlen=3)", "x.appendleft(step)", "list(x)", "weak"),
    "queue": Kind("queue.PriorityQueue()", "x.put(-step)", "list(x.queue)", "weak"),
    "sentinels": Kind("[library.MISSING]", "x.append(x[0])", "[item is library.MISSING for item in x]"),
    "instance": _instance("Record(0)"),
    "slots": _instance("Slotted(0)", "weak"),
    "library instance": _instance("library.Holder(0)"),
    "namespace": _instance("types.SimpleNamespace(value=0)", "attributes"),
    "dataclass": _instance("Data@()", setup="@dataclasses.dataclass\nclass Data@:\n    value: int = 0"),
    "local class": _instance("project.new_class()", "weak"),
    "library's local class": _instance("library.new_class()", "weak"),
    "ctypes value": _instance("ctypes.c_int(0)", "weak"),
    "changing class": Kind(
        "Record()",
        "x.__class__ = project.Holder if type(x) is Record else Record",
        "type(x).__name__",
        "weak",
    ),
    "closure": _counter("project.counter()"),
    "library closure": _counter("library.counter()"),
    "closure from a file": _counter("loaded@.counter()", "loaded@ = load_file('loaded@')"),
    "closure from exec": _counter(
        "scope@['counter']()", "scope@ = {}\nexec(open(project.__file__).read(), scope@)"
    ),
    "uncompiled closure": _counter("torch.compiler.disable(project.counter())"),
    "differentiated closure": Kind(
        "torch.func.grad((lambda add: lambda at, amount: at * add(amount))(project.counter()))",
        "x(torch.ones(()), step + 1)",
        "x(torch.ones(()), 0).item()",
        "weak",
    ),
    "replaced code": Kind(
        "(lambda: 1)", "x.__code__ = [lambda: 2, lambda: 3][step % 2].__code__", "x()", "weak"
    ),
    "choice of lambdas": Kind(
        "[None]", "x[0] = None; x[0] = (lambda: 2) if step % 2 else (lambda: 3)", "x[0] and x[0]()"
    ),
    "cache": Kind("functools.lru_cache(2)(project.counter())", "x(step + 2)", "x(1)", "weak"),
    "generator": Kind("project.started(project.running_sum())", "x.send(step + 1)", "x.send(0)", "weak"),
    "count": _iterator("itertools.count()"),
    "cycle": _iterator("itertools.cycle('abcdefg')"),
    "zip": _iterator("zip(range(99), enumerate(list(range(99))))"),
    "dict iterator": _iterator("iter(dict.fromkeys(range(99)))"),
    "python generator": Kind("random.Random(1)", "x.gauss()", "x.gauss()", "weak"),
    "numpy generator": Kind("np.random.default_rng(1)", "x.random()", "x.random()"),
    "torch generator": Kind(
        "torch.Generator().manual_seed(1)", "torch.rand(1, generator=x)", "torch.rand(1, generator=x).item()"
    ),
    "text buffer": Kind("io.StringIO()", "x.write(str(step))", "x.getvalue()", "weak"),
    "event": Kind("threading.Event()", "x.clear() if x.is_set() else x.set()", "x.is_set()", "weak"),
    "large list": _numbers("[0] * 1100", ""),
    "records": Kind(
        "[{'a': [i]} for i in range(1100)]", "x[step]['a'].append(step)", "repr(x[:20])", "nested"
    ),
    "repeated records": Kind("[[0], [1]] * 550", "x[step].append(step)", "repr(x[-2:])", "nested"),
    "records with a common part": Kind(
        "[{'a': part} for part in [[0]] * 1100]", "x[step]['a'].append(step)", "repr(x[-1])", "nested"
    ),
    "copied part of a record": Kind(
        "[[{'a': [i]} for i in range(1100)], None]",
        "x[1] = x[0][5]['a'] = list(x[0][5]['a'])",
        "x[1] is x[0][5]['a']",
    ),
    "table by address": Kind(
        "[(rows, dict.fromkeys(map(id, sum(rows, [])), 0)) for rows in [[[[] for _ in range(550)] for _ in 'ab']]][0]",
        "x[1][id(x[0][1][7])] += 1",
        "x[1].get(id(x[0][1][7]))",
    ),
    "bytearray": _numbers("bytearray(8)", "buffer"),
    "large bytearray": _numbers("bytearray(70_000)", "buffer"),
    "array": _numbers("array.array('B', bytes(8))", "weak buffer"),
    "ctypes array": _numbers("(ctypes.c_uint8 * 8)()", "weak buffer"),
    "anonymous map": _numbers("mmap.mmap(-1, 8)", "weak buffer"),
    "numpy": _numbers("np.zeros(8, np.uint8)", "weak buffer numpy"),
    "large numpy": _numbers("np.zeros(8192, np.uint8)", "weak buffer numpy"),
    "strided numpy": _numbers("np.zeros((8, 2))[:, 1]", "weak numpy"),
    "numpy objects": _numbers("np.zeros(8, object)", "weak"),
    "tensor": _numbers("torch.zeros(8)", "weak tensor"),
    "strided tensor": _numbers("torch.zeros(8, 2)[:, 1]", "weak tensor"),
    "parameter": _numbers("torch.nn.Parameter(torch.zeros(8), requires_grad=False)", "weak tensor"),
    "torch module": Kind(
        "torch.nn.BatchNorm1d(1)", "x(torch.tensor([[0.0], [step]]))", "x.running_mean.item()", "weak"
    ),
}

SHARINGS = {
    "same object": Sharing("x"),
    "tuple": Sharing("(1, (x,))", "x[1][0]"),
    "closure": Sharing("closure_of(x)", "x()"),
    "default": Sharing("lambda x=x: x", "x()"),
    "bound method": Sharing("Record(x).get", "x()"),
    "built-in method": Sharing("{0: x}.get", "x(0)"),
    "partial": Sharing("functools.partial(closure_of, x=x)", "x()()"),
    "generator": Sharing("yield_for_ever(x)", "next(x)"),
    "repeat": Sharing("itertools.repeat(x)", "next(x)"),
    "exception": Sharing("ValueError(x)", "x.args[0]"),
    "by address": Sharing("({id(x): x}, x)", "x[0][id(x[1])]"),
    "weak reference": Sharing("weakref.ref(x)", "x()", "weak"),
    "weak dict": Sharing("weakref.WeakValueDictionary(a=x)", "x['a']", "weak"),
    "attribute dict": Sharing("vars(x)", needs="attributes", read="x['value']"),
    "shallow copy": Sharing("copy.copy(x)", needs="nested"),
    "longer copy": Sharing("x + [[0]]", "x[:-1]", needs="nested"),
    "dict view": Sharing("x.items()", needs="mapping", read="repr(list(x))"),
    "mapping proxy": Sharing("types.MappingProxyType(x)", needs="mapping", read="repr(dict(x))"),
    "islice": Sharing("itertools.islice(x, 999)", needs="iterator"),
    "tee": Sharing("itertools.tee(x)", "x[0]", "iterator"),
    "memoryview": Sharing("memoryview(x).cast('B')[1:]", needs="buffer"),
    "numpy over a buffer": Sharing("np.frombuffer(x, np.uint8)[1:]", needs="buffer"),
    "tensor over a buffer": Sharing("torch.frombuffer(x, dtype=torch.uint8)", needs="buffer"),
    "ctypes over a buffer": Sharing("(ctypes.c_uint8 * 4).from_buffer(x)", needs="buffer"),
    "read-only view": Sharing(
        "np.frombuffer(memoryview(x).toreadonly(), np.uint8)", needs="buffer", read="x[:3].tolist()"
    ),
    "numpy slice": Sharing("x[3::-1]", needs="numpy"),
    "broadcast": Sharing("np.broadcast_to(x[:3], (2, 3))", needs="numpy", read="x.tolist()"),
    "from_numpy": Sharing("torch.from_numpy(x[1:])", needs="numpy"),
    "tensor slice": Sharing("x[1:]", needs="tensor"),
    "tensor data": Sharing("x.data", needs="tensor"),
    "numpy of a tensor": Sharing("x.numpy()[1:]", needs="tensor"),
    "dlpack": Sharing("torch.from_dlpack(x)", needs="tensor"),
}

_RECORDS = "[{'a': [i]} for i in range(1100)]"
PLACES = {
    "variable": Place("variable@"),
    "global": Place("global@"),
    "special global": Place("__global@__"),
    "global by name": Place("sys.modules[__name__].named@"),
    "attribute": Place("record@.value", "record@ = Record()"),
    "slot": Place("slotted@.value", "slotted@ = Slotted()"),
    "item": Place("items@[0]['a']", "items@ = [{}]"),
    "class attribute": Place("Record.value@"),
    "special class attribute": Place(
        "Single@.__instance__", "class Single@:\n    def get(self):\n        return self.__instance__"
    ),
    "enum attribute": Place("Phase@.note", "class Phase@(enum.Enum):\n    A = 1"),
    "member attribute": Place("Phase@.A.note", "class Phase@(enum.Enum):\n    A = 1"),
    "function attribute": Place("closure_of.value@"),
    "default argument": Place("default@()[0]", "def default@(cell=[None]):\n    return cell"),
    "cached result": Place("cached@().value", "cached@ = functools.cache(Record)"),
    "thread local": Place("local@.value", "local@ = threading.local()"),
    "context variable": Place("context@.get()", "context@ = contextvars.ContextVar('a')", "context@.set(x)"),
    "tensor attribute": Place("tensor@.note", "tensor@ = torch.zeros(1)"),
    "module attribute": Place("module@.note", "module@ = torch.nn.Identity()"),
    "object array": Place("objects@[0]", "objects@ = np.empty(2, object)"),
    "logger attribute": Place("logger@.note", "logger@ = logging.getLogger('logger@')"),
    "handler attribute": Place("handler@.note", "handler@ = logging.NullHandler()"),
    "item of a large list": Place("large@[7]", f"large@ = {_RECORDS}"),
    "part of a record": Place("large@[7]['a']", f"large@ = {_RECORDS}"),
    "new large list": Place("variable@[-1]", store=f"variable@ = {_RECORDS} + [x]"),
    "part of a new record": Place("variable@[-1]['a']", store=f"variable@ = {_RECORDS} + [{{'a': x}}]"),
    "history": Place("(history@.append({'a': 0}) or history@)[7]['a']", f"history@ = {_RECORDS}"),
    "project global": Place("project.value@"),
    "project registry": Place("project.registry@['a']", module_setup="registry@ = {}"),
    "global of a loaded file": Place("loaded@.value", "loaded@ = load_file('loaded@')"),
    "module by hand": Place("module@.value", "module@ = types.ModuleType('made@')"),
    "class of a loaded file": Place("Loaded@.note", "Loaded@ = load_file('loaded@').Holder"),
    "library global": Place("library.value@"),
    "library registry": Place("library.registry@['a']", module_setup="registry@ = {}"),
    "library list": Place("library.items@[0]", module_setup="items@ = [None]"),
    "library singleton": Place("library.holder@.value", module_setup="holder@ = Holder()"),
    "library class attribute": Place("library.Holder.value@"),
    "library's cached result": Place(
        "library.cached@().value", module_setup="@functools.cache\ndef cached@():\n    return Holder()"
    ),
}
