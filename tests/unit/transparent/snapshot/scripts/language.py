"""State in every place that Python offers, without torch. Each step mixes all of it into the outcome."""
# ruff: noqa: F821  (the driver provides `commit` and `report`)

import collections
import contextlib
import contextvars
import csv
import dataclasses
import enum
import functools
import io
import itertools
import logging
import os
import pathlib
import queue
import random
import re
import struct
import threading
import types
import weakref
import zlib

import helper_module


class Phase(enum.Enum):
    EVEN = 0
    ODD = 1


@dataclasses.dataclass(frozen=True)
class Key:
    name: str
    path: pathlib.Path


class Slotted:
    __slots__ = ("__weakref__", "sometimes", "value")
    created = 0

    def __init__(self, value):
        Slotted.created += 1
        self.value = value


class Rewinding:
    """An iterator that starts again whenever `iter()` is called on it."""

    def __iter__(self):
        self.at = 0
        return self

    def __next__(self):
        self.at += 1
        return self.at


class Text(str):
    pass


Point = collections.namedtuple("Point", "x y")


@functools.lru_cache(maxsize=3)
def noisy(key, *, scale=1):
    return [random.random() * scale]


@functools.cache
def unbounded(key):
    return random.random()


def source(n):
    for i in range(n):
        try:
            yield from range(i, i + 2)
            raise KeyError(i)
        except KeyError as error:
            yield error.args[0] * n


def counter():
    count = 0

    def add(step):
        nonlocal count
        count += step
        return count

    return add


@contextlib.contextmanager
def scope(log):
    log.append("enter")
    try:
        yield len(log)
    finally:
        log.append("exit")


def steps(epoch):
    for x in itertools.islice(source(10 + epoch), 4):
        yield commit([x])[0]


def train():
    total, add, log = 0, counter(), []
    for epoch in range(2):
        with scope(log) as depth, lock:
            for x in steps(epoch):
                total = total * 3 + depth + add(x) + step(x)
    return total, log


def step(x):
    global young, chain, phase
    phase = Phase(x % 2)
    young = Slotted(x)
    if x % 3:
        young.sometimes = weakref.ref(young)
    chain = (x, [chain])
    key = Key(f"k{x}", pathlib.Path(f"p{x}"))
    table[key] += 1
    by_id[id(anchor)] += x
    ordered[x % 3] = Point(x, Text("t"))
    ordered.move_to_end(x % 3)
    window.append(own_random.gauss(0, 1))
    alive[x] = young
    box.items.put(x)
    local.value = getattr(local, "value", 0) + x
    variable.set(variable.get() + x)
    os.environ["SNAPSHOT_TEST"] = os.environ.get("SNAPSHOT_TEST", "") + str(x)
    box.event, box.layout = threading.Event(), struct.Struct("i")
    box.later = functools.partial(lambda a, b=x: a + b, box.later())
    writer.writerow([x, "a,b"])
    noisy(x % 5, scale=2).append(x)
    remaining.discard(x * 64)
    remaining.add(x * 129)
    parts = [
        phase,
        remaining.pop(),
        list(remaining),
        Slotted.created,
        sorted(map(repr, table.items())),
        by_id[id(anchor)],
        ordered,
        window,
        random.random(),
        len(alive),
        box.items.qsize(),
        local.value,
        variable.get(),
        os.environ["SNAPSHOT_TEST"],
        box.later(),
        box.missing is dataclasses.MISSING,
        buffer.getvalue(),
        [next(iterator) for iterator in iterators],
        rows.reader.line_num,
        helper_module.bump(),
        noisy(x % 5, scale=2),
        noisy(x % 2),
        unbounded(x % 4),
        cycle[0][0] is cycle,
        pattern.pattern,
        logger.name,
    ]
    box.missing = dataclasses.MISSING
    return zlib.crc32(repr(parts).encode())


random.seed(1)
own_random, lock, local = random.Random(2), threading.Lock(), threading.local()
young, phase, anchor = None, Phase.EVEN, Slotted(0)
chain = None
for _ in range(600):  # deeper than the recursion limit
    chain = (0, [chain])
remaining = set(range(0, 1280, 64))
cycle = ([],)
cycle[0].append(cycle)
table, by_id, ordered = collections.Counter(), collections.defaultdict(int), collections.OrderedDict()
window, alive = collections.deque(maxlen=3), weakref.WeakValueDictionary()
box = types.SimpleNamespace(items=queue.Queue(), later=int, missing=None)
variable = contextvars.ContextVar("variable", default=0)
buffer = io.StringIO()
writer = csv.writer(buffer)
pattern, logger = re.compile("a+"), logging.getLogger("script")
pathlib.Path("lines.txt").write_bytes("".join(f"é{i},{'x' * 900}\r\n" for i in range(99)).encode())
rows = csv.DictReader(io.StringIO("a,b\n" + "1,2\n" * 99))
iterators = [
    itertools.cycle([1, 2, 3, 4, 5]),
    itertools.count(5),
    itertools.chain(range(3), source(50)),
    zip(range(99), map(str, reversed(range(99))), strict=True),
    iter({i: -i for i in range(99)}.items()),
    enumerate(Rewinding()),
    (i * i for i in range(99)),
    rows,
    getattr(itertools, "batched", lambda items, size: items)(source(60), 2),
]
report(train())
