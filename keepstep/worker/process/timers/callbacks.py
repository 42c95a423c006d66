"""`read_callbacks`: what a thread's function or a signal handler can do, as far as its bytecode shows.

A watchdog and a heartbeat both wait in a loop, and only the first may be paused. They differ in what follows the wait.
"""

from __future__ import annotations

import dis
import functools
from collections.abc import Iterator
from dataclasses import dataclass
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType
from typing import Any

from keepstep.system.code_origin import CodeOrigin, origin_of

_EXIT_FUNCTIONS = frozenset(
    {"_exit", "abort", "interrupt_main", "kill", "killpg", "pthread_kill", "raise_signal"}
)
_EXIT_MODULES = frozenset({"os", "psutil", "signal", "_thread"})
_MAX_DEPTH = 3  # of calls


@dataclass(frozen=True, slots=True)
class CallbackTraits:
    """What some functions do, together with those that they name.

    Attributes:
        ends_process: Whether they can end or interrupt the process, other than to handle an error.
        names: The globals, attributes and variables of enclosing functions that they use.
    """

    ends_process: bool = False
    raises: bool = False
    loops: bool = False
    names: frozenset[str] = frozenset()

    def __or__(self, other: CallbackTraits) -> CallbackTraits:
        return CallbackTraits(
            ends_process=self.ends_process or other.ends_process,
            raises=self.raises or other.raises,
            loops=self.loops or other.loops,
            names=self.names | other.names,
        )


def unwrapped(callback: object) -> object:
    """Return the function of a partial or a bound method."""
    while type(callback) is functools.partial:
        callback = callback.func
    return callback.__func__ if type(callback) is MethodType else callback


def origin_of_callback(callback: object) -> CodeOrigin:
    """Return who wrote a callable. An installed program that runs as the main module counts as the script."""
    function = unwrapped(callback)
    if type(function) is not FunctionType:
        return CodeOrigin.STANDARD_LIBRARY
    is_main = function.__globals__.get("__name__") == "__main__"
    return CodeOrigin.SCRIPT if is_main else origin_of(function.__code__.co_filename)


def read_callbacks(*callbacks: object, depth: int = _MAX_DEPTH) -> CallbackTraits:
    """Return the traits of those arguments that are functions. This runs none of the script's code."""
    traits = CallbackTraits()
    for callback in callbacks:
        function: Any = unwrapped(callback)
        # An installed package's function is only read if it is the callback itself: its callees are too many.
        origin = origin_of_callback(function)
        is_read = origin is CodeOrigin.SCRIPT or (origin is CodeOrigin.INSTALLED and depth == _MAX_DEPTH)
        if issubclass(type(function), BuiltinFunctionType):  # `isinstance` would ask a proxy for its class
            traits |= CallbackTraits(ends_process=function.__name__ in _EXIT_FUNCTIONS)
        elif depth and is_read:
            own, ordinary_names = _read_code(function.__code__)
            traits |= own | read_callbacks(*_named_by(callback, function, ordinary_names), depth=depth - 1)
    return traits


def _named_by(callback: Any, function: FunctionType, names: frozenset[str]) -> Iterator[object]:
    """Yield the values that `names` may stand for in a function. Those of its object's attributes stay bound."""
    yield from (function.__globals__.get(name) for name in names)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        if name in names:
            try:
                yield cell.cell_contents
            except ValueError:  # the variable is not assigned yet
                continue
    if type(callback) is functools.partial:
        yield from (*callback.args, *callback.keywords.values())
    elif type(callback) is MethodType:
        owner = callback.__self__
        if type(owner).__dictoffset__:
            yield from map(object.__getattribute__(owner, "__dict__").get, names)
        members = (vars(cls).get(name) for cls in type(owner).__mro__ for name in names)
        yield from (MethodType(member, owner) for member in members if type(member) is FunctionType)


@functools.lru_cache(maxsize=1024)
def _read_code(code: CodeType) -> tuple[CallbackTraits, frozenset[str]]:
    """Return the traits of one function, and the names that it uses outside its handlers of errors.

    A thread that does the script's work may exit on an error too, and training may depend on its waits.
    """
    bytecode: Any = dis.Bytecode(code)
    instructions = list(bytecode)
    operations = {instruction.offset: instruction.opname for instruction in instructions}
    # The body of `try` or `with` is covered by an entry that leads to its handler, and a handler by its cleanup.
    handlers = [
        range(entry.start, entry.end)
        for entry in bytecode.exception_entries
        if operations[entry.target] != "PUSH_EXC_INFO"
    ]
    if "Empty" in code.co_names:  # the timeout of `Queue.get` is an exception
        handlers = []
    ordinary_names = frozenset(
        instruction.argval
        for instruction in instructions
        if instruction.opcode in dis.hasname or instruction.opname == "LOAD_DEREF"
        if not any(instruction.offset in handler for handler in handlers)
    )
    traits = CallbackTraits(
        ends_process=bool(ordinary_names & _EXIT_FUNCTIONS and ordinary_names & _EXIT_MODULES),
        raises="RAISE_VARARGS" in operations.values(),
        loops=any("JUMP_BACKWARD" in name and "NO_INTERRUPT" not in name for name in operations.values()),
        names=frozenset((*code.co_names, *code.co_freevars)),
    )
    return traits, ordinary_names
