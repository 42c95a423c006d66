"""The frames of a commit point: their site, their variables, and what keeps them from being restored."""

from __future__ import annotations

import builtins
import gc
import hashlib
import operator
import sys
from collections.abc import Sequence
from contextvars import Context
from dataclasses import dataclass
from types import (
    BuiltinFunctionType,
    CodeType,
    FrameType,
    FunctionType,
    GeneratorType,
    MethodDescriptorType,
    MethodType,
    MethodWrapperType,
)
from typing import Any

from keepstep.transparent.problems import Problem, library_fix
from keepstep.transparent.process import cpython
from keepstep.transparent.process.cpython import EMPTY
from keepstep.transparent.snapshot.interpreter.liveness import ANY, live_names
from keepstep.transparent.snapshot.kinds.base import UNREAD, Scope
from keepstep.transparent.snapshot.kinds.classify import KINDS, STAND_INS, kind_of
from keepstep.transparent.snapshot.large_data.bulk import LARGE
from keepstep.transparent.snapshot.layout import InstanceLayout, layout_of
from keepstep.transparent.snapshot.modules import library_of, namespace_of

_MAX_OUTPUT_FIELDS = 64
# Native code or a library may hold such an object and use it, although the variable is never read.
_SHAREABLE = [
    KINDS[kind]
    for kind in ("accumulator", "cell", "class", "function", "local", "marker", "method", "named", "value")
]
# C functions that call Python code once, and so have no progress of their own.
_CALL_ONCE = (builtins.exec, builtins.eval, builtins.__import__, operator.call, Context.run)
_RESUME_GENERATOR = (builtins.next, GeneratorType.send, GeneratorType.__next__)
_CALL_ITERATOR: type = type(iter(int, 0))  # as in `for task in iter(tasks.get, None)`
_NATIVE_CALLABLES = (BuiltinFunctionType, MethodDescriptorType, MethodWrapperType, type(object.__init__))


@dataclass(frozen=True, slots=True)
class _Call:
    """What is known of frames that wait at one instruction. It keeps `code` alive, whose address is its key."""

    code: CodeType
    position: cpython.FramePosition
    slots: tuple[str, ...]
    live: frozenset[str]
    dead: frozenset[str]
    first_offset: int


def _first_offset(at: cpython.FramePosition) -> int:
    """Return the offset of an instruction, or that of its first copy in the condition of a `while` loop.

    Before Python 3.14 the condition is compiled twice. A `finally` block has more copies, or two at different depths.
    """
    own, flow = at.instruction, at.flow
    copies = [
        i
        for i, op in enumerate(flow.instructions)
        if (op.opcode, op.positions) == (own.opcode, own.positions)
    ]
    has_columns = own.positions is not None and own.positions.col_offset is not None
    if has_columns and len(copies) == 2 and flow.depths.get(copies[0]) == flow.depths.get(copies[1]):
        return flow.instructions[copies[0]].offset
    return own.offset


def _is_output(value: Any) -> bool:
    """Return whether `value` looks like a batch or a model's output: a few fields, with tensors among them."""
    fields = gc.get_referents(value)
    if len(fields) > _MAX_OUTPUT_FIELDS:
        return False
    nested = [one for one in fields if type(one) in (dict, list, tuple) and len(one) <= _MAX_OUTPUT_FIELDS]
    tensor = getattr(sys.modules.get("torch"), "Tensor", None)
    tensors = [one for one in (*fields, *gc.get_referents(*nested)) if type(one) is tensor]
    is_container = issubclass(type(value), (dict, list, tuple))
    return bool(tensors) and (is_container or any(one.grad_fn is not None for one in tensors))


def _holds_autograd_nodes(container: Any, layout: InstanceLayout) -> bool:
    """A script keeps these only so that their hooks stay alive, and never reads them."""
    items = dict.values(container) if layout.is_mapping else layout.base.__iter__(container)
    return kind_of(type(next(iter(items), None))) is KINDS["accumulator"]


def site_of(places: list[tuple[str, int, int]]) -> str:
    """Return the digest of each frame's qualified name, first line and instruction offset."""
    return hashlib.sha256(repr(places).encode()).hexdigest()[:16]


class Stack:
    """Reads and writes frames.

    Attributes:
        unread: The addresses of the values that the last capture has kept although their variables are dead.
        disposable: Addresses of such values that are to be left out from now on.
        left_out: The value of each dead variable that the walk in progress has left out.
    """

    def __init__(self) -> None:
        self.unread: set[int] = set()
        self.disposable: set[int] = set()
        self.left_out: list[object] = []
        self._calls: dict[tuple[int, int], _Call] = {}

    @staticmethod
    def script_frames(stack: Sequence[FrameType]) -> list[FrameType]:
        return [frame for frame in stack if not str(frame.f_globals.get("__name__")).startswith("keepstep.")]

    def site(self, frames: Sequence[FrameType], *, merges_copies: bool = False) -> str:
        """Return a digest of where the frames wait. With `merges_copies`, a loop's condition is one place."""
        places = [
            (
                frame.f_code.co_qualname,
                frame.f_code.co_firstlineno,
                self._call(frame).first_offset
                if merges_copies
                else self._call(frame).position.instruction.offset,
            )
            for frame in frames
        ]
        return site_of(places)

    def read(
        self, frames: Sequence[FrameType], blocked: tuple[FrameType, int] | None = None
    ) -> dict[str, Scope]:
        """Return the variables and pending values of each frame, by a label that is unique.

        Read the calling thread first. For another, pass `blocked` as for `cpython.read_blocked_slots`.
        """
        if blocked is None:
            self.unread = set()
            self.left_out = []
        scopes = {}
        for label, frame in _labelled(frames):
            call = self._call(frame)
            count = len(call.slots)
            slots = (
                cpython.read_blocked_slots(frame, count, *blocked)
                if blocked
                else cpython.read_slots(frame, count)
            )
            values = dict(zip(call.slots, cpython.with_iterators(slots), strict=True))
            values.update({name: self._if_needed(values[name]) for name in call.dead})
            scopes[label] = Scope(frame.f_code.co_qualname, values)
        return scopes

    def write(
        self, frames: Sequence[FrameType], scopes: dict[str, Scope], *, keeps_old: bool = False
    ) -> None:
        """The inverse of `read`. Another thread needs `keeps_old`, because its calls may still use the old values."""
        for label, frame in _labelled(frames):
            own = cpython.read_slots(frame, len(self._call(frame).slots))
            for index, (old, new) in enumerate(zip(own, scopes[label].values.values(), strict=True)):
                if new is UNREAD:
                    new = None if old is EMPTY else old  # `del` needs it
                if new is not old:
                    if keeps_old or type(old) is _CALL_ITERATOR:
                        cpython.leak(old)
                    cpython.write_slot(frame, index, new)

    def without_unread(self, frame: FrameType, variables: dict[str, Any]) -> dict[str, Any]:
        """Return the globals of the module that `frame` runs, with UNREAD for those that can be left out."""
        live = self._call(frame).live
        if ANY in live or frame.f_code.co_name != "<module>":
            return variables
        return {name: value if name in live else self._if_needed(value) for name, value in variables.items()}

    def problems(self, frames: Sequence[FrameType]) -> list[Problem]:
        """Return the loops in C between the frames."""
        callees, frame = {}, sys._getframe(1)  # this frame in its own variable would be a cycle
        while frame.f_back is not None:
            callees[id(frame.f_back)], frame = frame, frame.f_back
        return [
            Problem(
                f"{frame.f_code.co_filename}:{frame.f_lineno}",
                "this line reaches optimizer.step() through C code, such as map() or sum(), whose progress cannot be read",
                _loop_fix(frame),
            )
            for frame in frames
            if id(frame) in callees and self.waits_in_c(frame, callees[id(frame)])
        ]

    def waits_in_c(self, frame: FrameType, callee: FrameType) -> bool:
        """Return whether C code with progress of its own lies between two frames."""
        at = self._call(frame).position
        if at.pending is None:
            return True
        if at.instruction.opname in ("FOR_ITER", "SEND"):
            iterator = cpython.read_slots(frame, 1, len(at.variables) + at.pending - cpython.LOOP_SLOTS)[0]
            if type(iterator) is _CALL_ITERATOR:
                return type(gc.get_referents(iterator)[0]) not in (FunctionType, MethodType)
            return type(iterator) is not GeneratorType and layout_of(type(iterator)) is None
        call = cpython.native_call(frame, at, callee)
        if call is None:
            return False
        function, argument = call
        if any(function is one for one in _RESUME_GENERATOR):
            return type(argument) is not GeneratorType and layout_of(type(argument)) is None
        if type(function) in _NATIVE_CALLABLES:
            owner = type(getattr(function, "__self__", None))
            return owner not in (GeneratorType, Context) and not any(function is one for one in _CALL_ONCE)
        return (
            issubclass(type(function), type)
            and type(namespace_of(function).get("__new__")) is BuiltinFunctionType
        )

    def _call(self, frame: FrameType) -> _Call:
        code = frame.f_code
        call = self._calls.get((id(code), frame.f_lasti))
        if call is None:
            at = cpython.position(code, frame.f_lasti)
            live = live_names(code, at)
            shared = {*code.co_cellvars, *code.co_freevars}
            dead = frozenset() if ANY in live else frozenset(at.variables) - live - shared
            slots = (*at.variables, *(f"<stack {i}>" for i in range(at.pending or 0)))
            call = self._calls[id(code), frame.f_lasti] = _Call(
                code, at, slots, live, dead, _first_offset(at)
            )
        return call

    def _if_needed(self, value: Any) -> Any:
        """Return the value of a dead variable, or UNREAD if only that variable can matter to it."""
        cls: Any = type(value)
        if cls in (int, float, bool) or value is None:
            return value
        if (kind := kind_of(cls)) is STAND_INS:
            kind = kind_of(cls := type(value.__wrapped__))
        if kind in _SHAREABLE or (cls is str and len(value) < LARGE):
            return value
        layout = layout_of(cls) if kind is KINDS["box"] else None
        if (
            layout is None
            or id(value) in self.disposable
            or (layout.length(value) >= LARGE and not _holds_autograd_nodes(value, layout))
            or _is_output(value)
        ):
            self.left_out.append(value)
            return UNREAD
        self.unread.add(id(value))
        return value


def _loop_fix(frame: FrameType) -> str:
    if library := library_of(frame.f_globals):
        return library_fix(library, f"{frame.f_code.co_qualname}()")
    return "Write the loop as a for statement."


def _labelled(frames: Sequence[FrameType]) -> list[tuple[str, FrameType]]:
    labelled: dict[str, FrameType] = {}
    for depth, frame in enumerate(frames):
        label = f"{frame.f_code.co_name}()"
        labelled[f"{label}#{depth}" if label in labelled else label] = frame
    return list(labelled.items())
