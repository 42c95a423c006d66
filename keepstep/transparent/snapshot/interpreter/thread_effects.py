"""`ThreadEffects`: estimates which objects a thread may change, from its variables and its bytecode.

A thread sleeps most of the time, so its stack says little. The search starts at its variables, and follows the
attributes, globals and functions that its code names. None of that code runs. The search stays within the user's code,
the thread's own package and its callbacks, and it sees nothing of what native code does.
"""

from __future__ import annotations

import _random
import contextlib
import dis
import functools
import inspect
import io
import itertools
import queue
import sys
import threading
from collections import defaultdict, deque
from collections.abc import Collection, Iterable
from types import BuiltinMethodType, CodeType, CoroutineType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any

from keepstep.transparent.snapshot.layout import layout_of, read_slot
from keepstep.transparent.snapshot.modules import is_user_namespace, namespace_of, per_class, type_name

MAX_OBJECTS = 2000
_MAX_ITEMS = 16  # of a container. The others are taken to be like these.
_SCALARS = (int, float, bool, str, bytes, type(None))
# An action is the name of an attribute that is read, such a name after `_ASSIGN`, or one of these.
_ASSIGN = "="
_SET_ITEM = "[]="
_IN_PLACE = "+="
_ITERATE = "<iterate>"
# The receivers of actions that have no name of their own.
_UNKNOWN = "<unknown>"
_GLOBALS = "<globals>"
_CELLS = "<cells>"
_ITEM = "<item>"
_GENERATORS = "<generators>"  # its actions are the names of what torch's draws get as `generator`
_LOCAL = "<local>"  # precedes the name of a local variable

_FILLS = frozenset({"put", "put_nowait", "append", "appendleft", "extend", "extendleft", "insert"})
_DRAINS = frozenset({"get", "get_nowait", "pop", "popleft"})
_CHANGES: dict[type, frozenset[str]] = {
    queue.Queue: frozenset({"put", "put_nowait"}),
    threading.Event: frozenset({"set"}),
    dict: frozenset({_SET_ITEM, _IN_PLACE, "update", "setdefault", "pop", "popitem", "clear"}),
    set: frozenset({_IN_PLACE, "add", "update", "discard", "remove", "clear"}),
    **dict.fromkeys((list, deque, bytearray), _FILLS | {_SET_ITEM, _IN_PLACE, "sort", "reverse"}),
}
_NUMERIC_TYPES = {
    "torch.Tensor",
    "numpy.ndarray",
    "torch.nn.modules.module.Module",
    "torch.optim.optimizer.Optimizer",
    "torch.optim.lr_scheduler.LRScheduler",
}
_NUMERIC_CHANGES = {_SET_ITEM, _IN_PLACE, f"{_ASSIGN}data", "fill", "load_state_dict", "step"}
_TORCH_DRAWS = ("rand", "bernoulli", "multinomial", "normal", "default_generator")
_GENERATOR_TYPES = {
    type_name(_random.Random),
    "numpy.random.mtrand.RandomState",
    "numpy.random._generator.Generator",
    "torch._C.Generator",
}
# The tables above stand for the code of these packages. Sentry wraps the `run` of every thread.
_UNREAD_PACKAGES = sys.stdlib_module_names | {"keepstep", "numpy", "torch", "sentry_sdk"}
_UNREAD_PACKAGES |= {"billiard", "multiprocess"}  # derived from `multiprocessing`
_MODULES_WITH_GENERATORS = ("random", "numpy", "numpy.random")
_NEW_CONTAINERS = ("BUILD_LIST", "BUILD_MAP", "BUILD_CONST_KEY_MAP", "BUILD_SET", "DICT_UPDATE")


def package_of(namespace: dict[str, Any]) -> str:
    """Return the top-level package of the module whose globals are `namespace`."""
    return str(namespace.get("__name__")).partition(".")[0]


def is_searched(namespace: dict[str, Any]) -> bool:
    """Return whether a search may read the code whose globals are `namespace`."""
    return package_of(namespace) not in _UNREAD_PACKAGES or is_user_namespace(namespace)


def variables_of(frame: FrameType) -> dict[str, Any]:
    """Return the variables of another thread's function."""
    if not frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        return {}
    view = frame.f_locals
    variables = dict(view)
    # Before Python 3.13 the frame keeps this copy, which would keep a batch or a checkpoint alive. A debugger writes
    # the copy back, and `locals()` returns it.
    is_traced = frame.f_trace or threading.gettrace() or threading.getprofile()
    if type(view) is dict and not is_traced and {"locals", "vars", "exec"}.isdisjoint(frame.f_code.co_names):
        view.clear()
    return variables


def _lines_that_keep_errors(instructions: list[dis.Instruction]) -> set[int | None]:
    """Return the lines of handlers that use their exception. Handing an error to the script is no change of state."""
    lines = set()
    caught = None
    for test, op in zip(instructions, instructions[2:], strict=False):
        names = op.argval if type(op.argval) is tuple else (op.argval,)
        if test.opname == "CHECK_EXC_MATCH" and op.opname == "STORE_FAST":
            caught = op.argval
        elif op.opname == "DELETE_FAST":
            caught = None
        elif op.opname.startswith("LOAD_FAST") and caught in names and op.positions:
            lines.add(op.positions.lineno)
    return lines


def _start_of(op: dis.Instruction) -> object:
    """Return where the instruction's expression starts in the source."""
    at = op.positions
    return (at.lineno, at.col_offset) if at and at.col_offset is not None else op.offset


def _passed_generators(code: CodeType, instructions: list[dis.Instruction]) -> set[str]:
    """Return the last name of each draw's argument `generator`, or `_UNKNOWN` for a draw without such a name."""
    draws: dict[tuple[object, str], set[str]] = {}  # by the call's start and function
    last_names: dict[object, str] = {}
    stack: dict[int, str] = {}  # the last names of the values on the stack, by depth
    depth = 0
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    variables = defaultdict(set, {_LOCAL + name: {_UNKNOWN} for name in parameters})
    for op in instructions:
        start = _start_of(op)
        # The values may come from another branch, or be the items of a sequence.
        if op.is_jump_target or op.opname.startswith(("UNPACK", "SWAP")):
            stack.clear()
        if "FAST" in op.opname:
            # Since Python 3.13 an instruction may load or store two variables.
            names = op.argval if type(op.argval) is tuple else (op.argval,)
            for verb, name in zip(op.opname.split("FAST"), names, strict=False):
                if "STORE" in verb:
                    variables[_LOCAL + name].add(stack.pop(depth, _UNKNOWN))
                    depth -= 1
                elif "LOAD" in verb:
                    depth += 1
                    stack[depth] = _LOCAL + name
            last_names[start] = _LOCAL + names[0]
            continue
        keywords = code.co_consts[op.arg or 0] if op.opcode in dis.hasconst else None
        call = (start, last_names.get(start, _UNKNOWN))
        if type(keywords) is tuple and "generator" in keywords and call in draws:
            draws[call].add(stack.get(depth - keywords[::-1].index("generator"), _UNKNOWN))
        elif op.opname in ("LOAD_GLOBAL", "LOAD_DEREF"):
            last_names[start] = op.argval
        # A generator's `manual_seed` returns that generator.
        elif op.opname in ("LOAD_ATTR", "LOAD_METHOD") and op.argval != "manual_seed":
            last_names[start] = op.argval
            if op.argval.startswith(_TORCH_DRAWS):
                draws.setdefault((start, op.argval), set())
        depth += dis.stack_effect(op.opcode, op.arg, jump=False)
        stack[depth] = last_names.get(start, _UNKNOWN)
    passed = {name for found in draws.values() for name in found or {_UNKNOWN}}
    return {value for name in passed for value in variables.get(name, {name})}


@functools.lru_cache(maxsize=1024)
def _actions_in(code: CodeType) -> dict[str, set[str]]:
    """Return what `code` does, by the last name of each receiver: `self.queues[0].put` is a "put" on "queues"."""
    actions: dict[str, set[str]] = defaultdict(set)
    last_names: dict[object, str] = {}  # by where an expression starts in the source
    private = set()  # variables whose containers the code makes itself
    instructions = [op for op in dis.get_instructions(code) if op.opname not in ("EXTENDED_ARG", "NOT_TAKEN")]
    error_lines = _lines_that_keep_errors(instructions)
    for previous, op in itertools.pairwise(instructions):
        at = op.positions
        if at and at.lineno in error_lines:
            continue
        start = _start_of(op)
        receiver = last_names.get(start, _UNKNOWN)
        # Since Python 3.13 an instruction may have two variables. Its position is that of the first.
        name = op.argval[0] if "FAST" in op.opname and type(op.argval) is tuple else op.argval
        if "ATTR" in op.opname and "_LOAD_FAST" in previous.opname:
            receiver = previous.argval[1]
        if op.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            actions[receiver].add(name)
            last_names[start] = name
        elif op.opname.startswith(("LOAD_FAST", "LOAD_DEREF")):
            last_names[start] = name
        elif op.opname == "LOAD_GLOBAL":
            actions[_GLOBALS].add(_ITERATE if name == "next" else name)
            last_names[start] = name
        elif op.opname == "GET_ITER":
            actions[_GLOBALS].add(_ITERATE)
        elif op.opname == "STORE_ATTR":
            # In `self.count += 1`, the last name is already the attribute's.
            actions[_UNKNOWN if receiver == name else receiver].add(_ASSIGN + name)
        elif op.opname in ("STORE_GLOBAL", "STORE_DEREF"):
            actions[_GLOBALS if op.opname == "STORE_GLOBAL" else _CELLS].add(_ASSIGN + name)
        elif op.opname in ("STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE"):
            actions[receiver].add(_SET_ITEM)
        elif op.opname == "BINARY_OP" and op.argrepr.endswith("="):
            actions[receiver].add(_IN_PLACE)
        elif op.opname.startswith("STORE_FAST") and previous.opname in _NEW_CONTAINERS:
            private.add(name)
    if draws := {action for action in actions.get("torch", ()) if action.startswith(_TORCH_DRAWS)}:
        actions["torch"] -= draws
        actions[_GENERATORS] = _passed_generators(code, instructions)
    for inner in code.co_consts:
        for receiver, found in _actions_in(inner).items() if type(inner) is CodeType else ():
            actions[receiver] |= found
    return {receiver: found for receiver, found in actions.items() if receiver not in private}


@per_class
def _base_names(cls: type) -> frozenset[str]:
    return frozenset(map(type_name, cls.__mro__))


def class_attribute(cls: type, name: str) -> Any:
    """Return what `cls` or a base defines as `name`, or None. No descriptor runs."""
    return next((namespace_of(base)[name] for base in cls.__mro__ if name in namespace_of(base)), None)


def is_iterator(obj: object) -> bool:
    return class_attribute(type(obj), "__next__") is not None


def _attributes_of(obj: object) -> dict[str, Any]:
    layout = layout_of(type(obj))
    slots = zip(layout.slot_names, layout.slots, strict=True) if layout is not None else ()
    return {**namespace_of(obj), **{name: read_slot(slot, obj) for name, slot in slots}}


class ThreadEffects:
    """The objects that a thread can reach, and what its code does to them. It keeps them alive.

    Args:
        frames: The thread's frames whose code may be read, outermost first.
        callbacks: The functions and coroutines that the thread runs or will run, and their arguments.
        variables: Further objects, by the names that the code has for them.
        restored: Code whose frames are in the snapshot, and which therefore does not count.

    Attributes:
        is_complete: False if the search has stopped at `MAX_OBJECTS`.
    """

    def __init__(
        self,
        frames: list[FrameType],
        callbacks: Iterable[object],
        variables: dict[str, object],
        restored: Collection[CodeType],
    ) -> None:
        self.objects: dict[int, Any] = {}
        self._names: dict[int, set[str]] = defaultdict(set)  # by which the code knows each object
        self._resolved = {_GLOBALS, _CELLS, _GENERATORS}
        self._names_of_none: set[str] = set()
        self._actions: dict[str, set[str]] = defaultdict(set)
        self._unattributed: set[str] = set()  # actions on unresolved names, which may stand for any object
        self._assigned: set[int] = set()  # cells and globals
        self._packages: set[str] = set()
        self._codes: set[CodeType] = set()
        self._restored = restored
        for frame in frames[:1]:
            self._packages.add(package_of(frame.f_globals))
        for value in callbacks:
            self._reach(value, _ITEM)
        for name, value in variables.items():
            self._reach(value, name)
        unread = list(frames)
        progress = None
        while progress != (progress := self._progress()) and len(self.objects) < MAX_OBJECTS:
            for frame in [frame for frame in unread if self._follows(frame.f_globals)]:
                unread.remove(frame)
                self._read_frame(frame)
            unresolved = self._actions.keys() - self._resolved
            self._unattributed = set().union(*(self._actions[name] for name in unresolved))
            for obj in list(self.objects.values()):
                self._expand(obj)
        if self._may_draw_without_generator():
            self._reach(getattr(sys.modules.get("torch"), "default_generator", None), _ITEM)
        self.is_complete = len(self.objects) < MAX_OBJECTS

    def may_change(self, obj: object) -> bool:
        """Return whether the thread may change `obj`. Taking work from a queue or a list is no change."""
        cls = type(obj)
        if id(obj) in self._assigned or self.advances(obj) or _base_names(cls) & _GENERATOR_TYPES:
            return True
        actions = self._actions_on(obj) | self._unattributed
        if any(issubclass(cls, base) and actions & changes for base, changes in _CHANGES.items()):
            return True
        if _base_names(cls) & _NUMERIC_TYPES and any(map(_changes_elements, actions)):
            return True
        if "setattr" in self._actions[_GLOBALS] and _attributes_of(obj) and cls is not FunctionType:
            return True
        if any(action.startswith(_ASSIGN) for action in self._actions_on(obj, without="self")):
            return True
        assigned = {action.removeprefix(_ASSIGN) for action in actions if action.startswith(_ASSIGN)}
        return not assigned.isdisjoint(_attributes_of(obj))

    def advances(self, obj: object) -> bool:
        """Return whether `obj` is an iterator that the thread takes items from, and not the thread's owner or a file."""
        if "self" in self._names[id(obj)] or issubclass(type(obj), io.IOBase):
            return False
        return self.iterates() and is_iterator(obj)

    def iterates(self) -> bool:
        """Return whether the thread's code has a `for` loop or calls `next`."""
        return _ITERATE in self._actions[_GLOBALS]

    def fills(self, obj: object) -> bool:
        """Return whether the thread's code adds to the queue or list `obj` by name."""
        return issubclass(type(obj), (queue.Queue, deque, list)) and bool(self._actions_on(obj) & _FILLS)

    def drains(self, obj: object) -> bool:
        """Return whether the thread's code takes from the queue or list `obj` by name."""
        return issubclass(type(obj), (queue.Queue, deque, list)) and bool(self._actions_on(obj) & _DRAINS)

    def notifies(self) -> bool:
        """Return whether the thread's code wakes those that wait on a condition."""
        return any(actions & {"notify", "notify_all"} for actions in self._actions.values())

    def names_of(self, obj: object) -> frozenset[str]:
        """Return the variables and attributes by which the thread's code knows `obj`."""
        return frozenset(self._names[id(obj)])

    def _may_draw_without_generator(self) -> bool:
        """Return False if each of torch's draws gets a new generator, or one that the search has reached."""
        if not (passed := self._actions.get(_GENERATORS)):
            return False
        known = {"Generator"}
        for key, obj in self.objects.items():
            if "torch._C.Generator" in _base_names(type(obj)):
                known |= self._names[key]
        return not passed <= known - self._names_of_none

    def _actions_on(self, obj: object, without: str = "") -> set[str]:
        return set().union(*(self._actions.get(name, ()) for name in self._names[id(obj)] - {without}))

    def _progress(self) -> tuple[int, ...]:
        return len(self._codes), len(self._resolved), sum(map(len, self._names.values()))

    def _follows(self, namespace: dict[str, Any]) -> bool:
        return package_of(namespace) in self._packages or is_user_namespace(namespace)

    def _reach(self, obj: Any, name: str, *, is_callback: bool = True) -> None:
        """Note that the code knows `obj` as `name`. A function of another package is only read if it is a callback."""
        cls = type(obj)
        self._resolved.add(name)
        if obj is None:
            self._names_of_none.add(name)
        if cls in _SCALARS or len(self.objects) >= MAX_OBJECTS:
            return
        if cls is FunctionType and is_callback and is_searched(obj.__globals__):
            self._packages.add(package_of(obj.__globals__))
        if cls is not FunctionType or is_callback or self._follows(obj.__globals__):
            self.objects[id(obj)] = obj
            self._names[id(obj)].add(name)

    def _read_frame(self, frame: FrameType) -> None:
        if frame.f_code not in self._restored:
            self._read_code(frame.f_code, frame.f_globals)
            for name, value in variables_of(frame).items():
                self._reach(value, name)

    def _read_code(self, code: CodeType, namespace: dict[str, Any]) -> None:
        if code in self._codes:
            return
        self._codes.add(code)
        actions = _actions_in(code)
        for receiver, found in actions.items():
            self._actions[receiver] |= found
        for name in actions.get(_GLOBALS, ()):
            if name.startswith(_ASSIGN):
                self._note_assigned(namespace)
            else:
                self._reach(namespace.get(name), name, is_callback=False)

    def _note_assigned(self, holder: object) -> None:
        self.objects[id(holder)] = holder
        self._assigned.add(id(holder))

    def _expand(self, obj: Any) -> None:
        cls = type(obj)
        if cls is FunctionType:
            self._expand_function(obj)
        elif cls is MethodType and type(obj.__func__) is FunctionType:
            self._reach(obj.__func__, _ITEM)
            self._call_method(obj.__self__, obj.__name__)
        elif cls is BuiltinMethodType:
            self._call_method(obj.__self__, obj.__name__)
        elif cls is functools.partial:
            for part in (obj.func, *obj.args, *obj.keywords.values()):
                self._reach(part, _ITEM)
        elif cls is CoroutineType:
            if (frame := obj.cr_frame) is not None and is_searched(frame.f_globals):
                self._packages.add(package_of(frame.f_globals))
                self._read_frame(frame)
        elif issubclass(cls, ModuleType):
            self._expand_module(namespace_of(obj), self._actions_on(obj))
        elif id(obj) not in self._assigned:
            self._expand_instance(obj)

    def _expand_module(self, namespace: dict[str, Any], actions: set[str]) -> None:
        module = namespace.get("__name__")
        if self._follows(namespace) or module in _MODULES_WITH_GENERATORS:
            for name in actions & namespace.keys():
                self._reach(namespace.get(name), name, is_callback=False)
        elif module == "torch" and any(action.startswith(_TORCH_DRAWS) for action in actions):
            self._reach(namespace.get("default_generator"), _ITEM)

    def _call_method(self, owner: object, method: str) -> None:
        self._actions[f"<owner of {method}>"].add(method)
        self._reach(owner, f"<owner of {method}>")

    def _expand_function(self, function: FunctionType) -> None:
        code = function.__code__
        self._reach(function.__dict__.get("__wrapped__"), _ITEM, is_callback=False)
        if code in self._restored or not self._follows(function.__globals__):
            return
        self._read_code(code, function.__globals__)
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            if _ASSIGN + name in _actions_in(code).get(_CELLS, ()):
                self._note_assigned(cell)
            with contextlib.suppress(ValueError):  # the cell is empty
                self._reach(cell.cell_contents, name)

    def _expand_instance(self, obj: Any) -> None:
        cls = type(obj)
        names = self._names[id(obj)]
        named = self._actions_on(obj)
        possible = named | self._unattributed
        attributes = _attributes_of(obj)
        for name in possible & attributes.keys():
            self._reach(attributes[name], name)
        # An item or an argument gets its name only at run time. For any other object, `file.write` must not lead to
        # a `write` of its own, which the script calls.
        is_anonymous = _ITEM in names and "self" not in names
        called = (possible if is_anonymous else named) | {"__call__"}
        # Those of all bases count, because a method may call `super()`.
        members = [found[name] for found in map(namespace_of, cls.__mro__) for name in called & found.keys()]
        for method in map(_unwrapped, members):
            if type(method) is FunctionType and self._follows(method.__globals__):
                self._reach(method, _ITEM)
                self._reach(obj, "self")
        for item in _first_items(obj):
            for name in (names | {_ITEM}) - {"self"}:
                self._reach(item, name, is_callback=False)


def _unwrapped(member: Any) -> Any:
    """Return the function behind a property, a static or class method, or a decorator."""
    if type(member) is property:
        return member.fget
    if type(member) in (staticmethod, classmethod):
        return member.__func__
    return member.__dict__.get("__wrapped__", member) if type(member) is FunctionType else member


def _first_items(obj: Any) -> list[object]:
    """Return some items of a container, in one step that no other thread can interrupt."""
    for base, view in ((dict, dict.values), (list, list.__iter__), (tuple, tuple.__iter__)):
        if issubclass(type(obj), base):
            # The chain starts the iteration only within the call of `list`.
            return list(itertools.islice(itertools.chain(view(obj)), _MAX_ITEMS))
    return []


def _changes_elements(action: str) -> bool:
    return action in _NUMERIC_CHANGES or (action.endswith("_") and not action.endswith("__"))
