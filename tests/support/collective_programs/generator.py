"""Generates programs of collectives from a seed. PyTorch defines the result of each, or rejects a call on all ranks.

A program works on a few flat buffers. It touches a buffer only after the calls that use it have taken effect, which
on NCCL also follows from the order of a group's calls.
"""

import random
from typing import NamedTuple

from keepstep.transparent.collectives.operations.calls import MAX_SHARED_GATHER_BYTES
from keepstep.transparent.collectives.operations.results import SMALL_BYTES
from keepstep.transparent.collectives.operations.routing import MAX_LOGGED_BYTES, MAX_SEGMENT_BYTES
from keepstep.transparent.collectives.operations.scratch import MIN_POOLED_BYTES

BUFFERS = 3
UNIT = 36  # elements; each member's part is then a matrix, in groups of up to three ranks
GROUPS = ("world", "world", "world", "copy", "ends", "last")
ELEMENT_BYTES = {"float32": 4, "float64": 8, "float16": 2, "bfloat16": 2, "int64": 8, "int32": 4, "uint8": 1}
THRESHOLDS = (SMALL_BYTES, MIN_POOLED_BYTES, MAX_LOGGED_BYTES // 2, MAX_LOGGED_BYTES, MAX_SHARED_GATHER_BYTES)
IN_PLACE = ("all_reduce", "broadcast", "reduce", "coalesced_all_reduce")
MESSAGES = ("send", "exchange")
# In the earlier NCCL backend, a message has its own communicator, and a root copies its own part on the current stream.
UNORDERED = (*MESSAGES, "gather", "scatter")
OPERATIONS = (
    *IN_PLACE,
    *MESSAGES,
    "all_gather",
    "all_gather_single",
    "reduce_scatter",
    "reduce_scatter_single",
    "gather",
    "scatter",
    "all_to_all_single",
    "uneven_all_to_all",
)
NCCL_OPERATIONS = ("all_to_all", "all_gather_in_place", "reduce_scatter_in_place")
# All members pass the same kinds of tensors to these, so all or none get an error.
SYMMETRIC = ("all_reduce", "broadcast", "all_gather", "all_gather_single", "all_to_all_single")
FORMS = ("function",) * 4 + ("overload", "keywords", "mode", "subclass")
WAITS = ("wait", "wait", "timeout")
NCCL_WAITS = ("future", "poll", "other stream", "device", "barrier", "objects")


class Call(NamedTuple):
    """An operation from buffer `source` to buffer `target`, on the first `length` elements of each."""

    operation: str
    group: str
    source: int
    target: int
    length: int
    root: int = 0
    reduction: str = "SUM"
    form: str = "function"
    layout: str = "contiguous"
    is_async: bool = False
    on_side_stream: bool = False
    may_raise: bool = False


class Wait(NamedTuple):
    """A wait for the call at `position` of the program."""

    position: int
    manner: str


class Compute(NamedTuple):
    """A local change of a buffer."""

    buffer: int


class Program(NamedTuple):
    dtype: str
    length: int
    actions: list


def generate(seed, *, nccl, only_recoverable):
    """Return a program. Unless `only_recoverable`, it may have layouts for which gloo's log turns protection off."""
    return _Generator(random.Random(seed), nccl, only_recoverable).program()


class _Generator:
    def __init__(self, rng, nccl, only_recoverable):
        self.rng = rng
        self.nccl = nccl
        self.only_recoverable = only_recoverable
        self.dtype = rng.choice(list(ELEMENT_BYTES))
        self.actions = []
        self.pending = []  # positions of the calls that may not have taken effect

    def program(self):
        rng = self.rng
        lengths = [UNIT, self.length_near(rng.choice(THRESHOLDS)) if rng.random() < 0.5 else 2 * UNIT]
        groups = rng.sample(GROUPS, rng.choice((1, 1, 2)))
        if rng.random() < 0.01:  # small calls whose sum crosses the limit of a segment
            lengths.append(self.length_near(MAX_LOGGED_BYTES) - UNIT)
            for number in range(MAX_SEGMENT_BYTES // MAX_LOGGED_BYTES + 1):
                buffer = number % BUFFERS
                self.add(Call("broadcast", "world", buffer, buffer, lengths[-1], number, is_async=True))
        for _ in range(rng.randint(2, 7)):
            self.add(self.call(rng.choice(groups), rng.choice(lengths)))
            if rng.random() < 0.25:
                self.compute(rng.randrange(BUFFERS))
        for buffer in rng.sample(range(BUFFERS), BUFFERS):
            self.compute(buffer)
        return Program(self.dtype, max(lengths), self.actions)

    def length_near(self, size_bytes):
        return (size_bytes // ELEMENT_BYTES[self.dtype] // UNIT + self.rng.randrange(2)) * UNIT

    def call(self, group, length):
        rng = self.rng
        operation = rng.choice(OPERATIONS + NCCL_OPERATIONS * self.nccl)
        source, target = rng.sample(range(BUFFERS), 2)
        call = Call(
            operation,
            group,
            target if operation in IN_PLACE or operation.endswith("in_place") else source,
            target,
            length,
            root=rng.randrange(6),
            reduction=rng.choice(("SUM", "SUM", "MAX", "MIN")),
            form=rng.choice(FORMS),
            is_async=rng.random() < 0.75,
            on_side_stream=self.nccl and rng.random() < 0.2,
        )
        return self.unusual(call) if operation in SYMMETRIC and rng.random() < 0.3 else call

    def unusual(self, call):
        """Vary a call in a way that some backends reject."""
        layouts = ["int16", "empty"]
        if self.nccl or call.operation != "all_to_all_single" or not self.only_recoverable:
            layouts += ["transposed", "channels last"]
        if not self.nccl and call.operation.startswith("all_gather"):
            layouts.append("strided")  # elsewhere, a backend may use the elements in between
        call = call._replace(is_async=False, may_raise=True, form="function")
        if call.operation == "all_reduce" and self.rng.random() < 0.4:
            return call._replace(reduction=self.rng.choice(("BAND", "BXOR", "AVG")))
        return call._replace(layout=self.rng.choice(layouts))

    def add(self, call):
        for position in self.users_of(call.source, call.target):
            if not self.is_ordered(self.actions[position], call):
                self.settle(position)
        if call.is_async:
            self.pending.append(len(self.actions))
        self.actions.append(call)

    def compute(self, buffer):
        for position in self.users_of(buffer):
            self.settle(position)
        self.actions.append(Compute(buffer))

    def users_of(self, *buffers):
        calls = {position: self.actions[position] for position in self.pending}
        users = [position for position, call in calls.items() if {call.source, call.target} & set(buffers)]
        return self.rng.sample(users, len(users))

    def is_ordered(self, earlier, later):
        """Return whether both calls run on the group's own stream."""
        are_collectives = earlier.operation not in UNORDERED and later.operation not in UNORDERED
        return self.nccl and are_collectives and later.is_async and earlier.group == later.group

    def settle(self, position):
        """Add a wait after which a call has taken effect: one for the call itself, or for a later one."""
        if position not in self.pending:
            return
        call = self.actions[position]
        in_order = [other for other in self.pending if self.is_ordered(call, self.actions[other])]
        awaited = self.rng.choice([other for other in in_order if other >= position] or [position])
        self.actions.append(Wait(awaited, self.rng.choice(WAITS + NCCL_WAITS if in_order else WAITS)))
        settled = {awaited, *(other for other in in_order if other < awaited)}
        self.pending = [other for other in self.pending if other not in settled]
