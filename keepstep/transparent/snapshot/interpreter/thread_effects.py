"""`ThreadEffects`: estimates which objects a thread may change, from its variables and its bytecode.

A thread sleeps most of the time, so its stack says little. The search starts at its variables, and follows the
attributes, globals and functions that its code names. None of that code runs. The search stays within the user's code,
the thread's own package and its callbacks, and it sees nothing of what native code does.
"""

from __future__ import annotations

import _random
import contextlib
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

from keepstep.transparent.snapshot.interpreter.code_actions import (
    ASSIGN,
    CELLS,
    GENERATORS,
    GLOBALS,
    IN_PLACE,
    ITERATE,
    SET_ITEM,
    TORCH_DRAWS,
    actions_in,
)
from keepstep.transparent.snapshot.layout import layout_of, read_slot
from keepstep.transparent.snapshot.modules import is_user_namespace, namespace_of, per_class, type_name

MAX_OBJECTS = 2000
_MAX_ITEMS = 16  # of a container. The others are taken to be like these.
_SCALARS = (int, float, bool, str, bytes, type(None))
_ITEM = "<item>"  # stands for the name of an item or an argument

_FILLS = frozenset({"put", "put_nowait", "append", "appendleft", "extend", "extendleft", "insert"})
_DRAINS = frozenset({"get", "get_nowait", "pop", "popleft"})
_CHANGES: dict[type, frozenset[str]] = {
    queue.Queue: frozenset({"put", "put_nowait"}),
    threading.Event: frozenset({"set"}),
    dict: frozenset({SET_ITEM, IN_PLACE, "update", "setdefault", "pop", "popitem", "clear"}),
    set: frozenset({IN_PLACE, "add", "update", "discard", "remove", "clear"}),
    **dict.fromkeys((list, deque, bytearray), _FILLS | {SET_ITEM, IN_PLACE, "sort", "reverse"}),
}
_NUMERIC_TYPES = {
    "torch.Tensor",
    "numpy.ndarray",
    "torch.nn.modules.module.Module",
    "torch.optim.optimizer.Optimizer",
    "torch.optim.lr_scheduler.LRScheduler",
}
_NUMERIC_CHANGES = {SET_ITEM, IN_PLACE, f"{ASSIGN}data", "fill", "load_state_dict", "step"}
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
        self._resolved = {GLOBALS, CELLS, GENERATORS}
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
        if "setattr" in self._actions[GLOBALS] and _attributes_of(obj) and cls is not FunctionType:
            return True
        if any(action.startswith(ASSIGN) for action in self._actions_on(obj, without="self")):
            return True
        assigned = {action.removeprefix(ASSIGN) for action in actions if action.startswith(ASSIGN)}
        return not assigned.isdisjoint(_attributes_of(obj))

    def advances(self, obj: object) -> bool:
        """Return whether `obj` is an iterator that the thread takes items from, and not the thread's owner or a file."""
        if "self" in self._names[id(obj)] or issubclass(type(obj), io.IOBase):
            return False
        return self.iterates() and is_iterator(obj)

    def iterates(self) -> bool:
        """Return whether the thread's code has a `for` loop or calls `next`."""
        return ITERATE in self._actions[GLOBALS]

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
        if not (passed := self._actions.get(GENERATORS)):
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
        actions = actions_in(code)
        for receiver, found in actions.items():
            self._actions[receiver] |= found
        for name in actions.get(GLOBALS, ()):
            if name.startswith(ASSIGN):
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
        elif module == "torch" and any(action.startswith(TORCH_DRAWS) for action in actions):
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
            if ASSIGN + name in actions_in(code).get(CELLS, ()):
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
