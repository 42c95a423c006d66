"""Rules for the types of the standard library and of torch that neither attributes nor pickling describe."""

from __future__ import annotations

import _random
import _thread
import contextvars
import csv
import ctypes
import functools
import gc
import itertools
import logging
import sys
import threading
import weakref
from array import array
from collections import OrderedDict, deque
from types import SimpleNamespace
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.process.cpython import EMPTY
from keepstep.transparent.snapshot.kinds.tensors import from_bytes, to_bytes
from keepstep.transparent.snapshot.modules import class_location, namespace_of
from keepstep.transparent.snapshot.rules import SnapshotRule, UncopyableError, register_rule
from keepstep.transparent.snapshot.type_rules import cuda_rules, files, torchscript
from keepstep.transparent.snapshot.type_rules.caches import CachedFunctions

_DIALECT = (
    "delimiter",
    "doublequote",
    "escapechar",
    "lineterminator",
    "quotechar",
    "quoting",
    "skipinitialspace",
    "strict",
)
_NAMESPACE_KEYS = ("__spec__", "__module__", "__builtins__")
_ORDERED_ITERATOR: type = type(iter(OrderedDict()))
#: The view and the direction of each type of iterator.
_ITERATORS: dict[type, tuple[str, bool]] = {
    type(start(getattr({}, view)() if view else deque())): (view, start is reversed)
    for view in ("keys", "values", "items", "")
    for start in (iter, reversed)
}


class _PythonGenerators(SnapshotRule):
    restores_last = True

    def capture(self, obj: Any) -> object:
        return array("I", _random.Random.getstate(obj)).tobytes(), namespace_of(obj)

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return _random.Random.__new__(cls) if existing is None else existing

    def restore(self, obj: Any, state: Any) -> None:
        _random.Random.setstate(obj, tuple(array("I", state[0])))
        namespace_of(obj).update(state[1])


class _TorchGenerators(SnapshotRule):
    restores_last = True

    def capture(self, obj: Any) -> object:
        return obj.device.type, to_bytes(obj.get_state())

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return existing if existing is not None and existing.device.type == state[0] else cls(state[0])

    def restore(self, obj: Any, state: Any) -> None:
        obj.set_state(from_bytes("torch.uint8", (len(state[1]),), state[1]))


class _Locks(SnapshotRule):
    """A lock that the script holds at a commit point is also held by a replacement at the same call."""

    constant = True

    def capture(self, obj: Any) -> object:
        return None

    def create(self, cls: type, state: Any, existing: Any) -> object:
        if existing is not None:
            return existing
        return threading.Lock() if cls is _thread.LockType else cls()


class _Conditions(SnapshotRule):
    """The threads that wait on a condition belong to the process."""

    constant = True

    def capture(self, obj: Any) -> object:
        return obj._lock

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return existing if existing is not None and existing._lock is state else cls(state)


class _ThreadLocals(SnapshotRule):
    def capture(self, obj: Any) -> object:
        return _thread._local.__getattribute__(obj, "__dict__")

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return _thread._local.__new__(cls) if existing is None else existing

    def restore(self, obj: Any, state: Any) -> None:
        own = _thread._local.__getattribute__(obj, "__dict__")
        if own is not state:
            own.clear()
            own.update(state)


class _ContextVariables(SnapshotRule):
    """The state is the name and the value. The default is one of the fields in `referents`."""

    def capture(self, obj: Any) -> object:
        return obj.name, contextvars.copy_context().get(obj, EMPTY)

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return cls(state[0]) if existing is None else existing

    def restore(self, obj: Any, state: Any) -> None:
        if state[1] is not EMPTY:
            obj.set(state[1])
        elif obj in contextvars.copy_context():
            token = obj.set(None)  # only a reset can remove a value
            cpython.write_token(token, EMPTY)
            obj.reset(token)


class _ContainerIterators(SnapshotRule):
    """An iterator over a dict or deque, which yields the values that the container has when it gets there.

    The state is (container, view, whether it runs backwards, number of remaining items).
    """

    restores_last = True

    def applies(self, obj: Any) -> bool:
        container = self._container(obj)
        # A restore does not build all variables of a module or class, so positions among them would shift.
        if isinstance(container, dict) and any(
            dict.__contains__(container, name) for name in _NAMESPACE_KEYS
        ):
            return False
        return container is not None

    @staticmethod
    def _container(obj: Any) -> Any:
        return next((part for part in gc.get_referents(obj) if issubclass(type(part), (dict, deque))), None)

    def capture(self, obj: Any) -> object:
        if type(obj) is _ORDERED_ITERATOR:
            return self._container(obj), *cpython.ordered_iterator_kind(obj), len(obj.__reduce__()[1][0])
        return self._container(obj), *_ITERATORS[type(obj)], obj.__length_hint__()

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return self._start(cls, self._base(cls, state[1])(), *state[1:3])  # its container may still be empty

    def restore(self, obj: Any, state: Any) -> None:
        container, view, backwards, remaining = state
        iterator = self._start(type(obj), container, view, backwards)
        passed = self._base(type(obj), view).__len__(container) - remaining
        deque(itertools.islice(iterator, max(passed, 0)), 0)
        cpython.swap_fields(obj, iterator)

    @staticmethod
    def _base(cls: type, view: str) -> Any:
        return OrderedDict if cls is _ORDERED_ITERATOR else dict if view else deque

    def _start(self, cls: type, container: Any, view: str, backwards: bool) -> Any:
        if not view:
            return deque.__reversed__(container) if backwards else deque.__iter__(container)
        items = getattr(self._base(cls, view), view)(container)
        return reversed(items) if backwards else iter(items)


class _WeakContainers(SnapshotRule):
    def capture(self, obj: Any) -> object:
        if isinstance(obj, weakref.WeakSet):
            return [item for reference in list(obj.data) if (item := reference()) is not None]  # type: ignore[attr-defined]
        pairs = list(obj.data.items())
        if isinstance(obj, weakref.WeakKeyDictionary):
            return [(item, value) for key, value in pairs if (item := key()) is not None]
        return [(key, item) for key, value in pairs if (item := value()) is not None]

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return cls() if existing is None else existing

    def restore(self, obj: Any, state: Any) -> None:
        obj.clear()
        obj.update(state)


class _Loggers(SnapshotRule):
    constant = True

    def capture(self, obj: Any) -> object:
        return obj.name

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return existing if existing is not None and existing.name == state else logging.getLogger(state)


def _dialect(obj: Any) -> tuple[Any, ...]:
    return tuple(getattr(obj.dialect, name) for name in _DIALECT)


class _CsvWriters(SnapshotRule):
    def capture(self, obj: Any) -> object:
        return _dialect(obj), next(
            one for one in gc.get_referents(obj) if callable(one) and one is not type(obj)
        )

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return csv.writer(SimpleNamespace(write=state[1]), **dict(zip(_DIALECT, state[0], strict=True)))


class _CsvReaders(SnapshotRule):
    def capture(self, obj: Any) -> object:
        lines = next(one for one in gc.get_referents(obj) if hasattr(type(one), "__next__"))
        return _dialect(obj), lines, obj.line_num

    def create(self, cls: type, state: Any, existing: Any) -> object:
        dialect, lines, count = state
        blank = itertools.repeat("", count)  # `line_num` cannot be set
        reader = csv.reader(blank, **dict(zip(_DIALECT, dialect, strict=True)))
        for _ in range(count):
            next(reader)
        cpython.replace_field(reader, blank, lines)
        return reader


class _Batched(SnapshotRule):
    def capture(self, obj: Any) -> object:
        return cpython.read_batched(obj)

    def create(self, cls: type, state: Any, existing: Any) -> object:
        source, size, strict = state
        return cls(() if source is EMPTY else source, size, **({"strict": True} if strict else {}))


class _SharedValues(SnapshotRule):
    """A ctypes value, such as an epoch number that a script shares with its loader's workers."""

    has_memory = True

    def capture(self, obj: Any) -> object:
        try:
            obj.__reduce__()
        except (TypeError, ValueError):
            raise UncopyableError(
                "this ctypes object holds a pointer", "Keep it out of the script's variables."
            ) from None
        return bytes(obj)

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return cls.from_buffer_copy(state) if existing is None else existing  # type: ignore[attr-defined]

    def restore(self, obj: Any, state: Any) -> None:
        ctypes.memmove(ctypes.addressof(obj), state, min(len(state), ctypes.sizeof(obj)))


class _Unfinished(SnapshotRule):
    """A future or a child process. Once it has finished, its attributes tell all."""

    def __init__(self, has_finished: Any) -> None:
        self._has_finished = has_finished

    def applies(self, obj: Any) -> bool:
        return not self._has_finished(namespace_of(obj))

    def capture(self, obj: Any) -> object:
        raise UncopyableError(
            f"this {class_location(type(obj))[1]} has not been waited for, and its work cannot be copied",
            "Wait for it before optimizer.step().",
        )


CHILD_PROCESS_RULE = _Unfinished(lambda process: getattr(process.get("_popen"), "returncode", 0) is not None)


class _Futures(_Unfinished):
    """A finished future keeps its callbacks, but never calls them again. They often hold its executor."""

    def applies(self, obj: Any) -> bool:
        return super().applies(obj) or bool(obj._done_callbacks)

    def capture(self, obj: Any) -> object:
        if super().applies(obj):
            return super().capture(obj)
        return {**namespace_of(obj), "_done_callbacks": (None,)}  # not empty, so that the rule still applies

    def restore(self, obj: Any, state: Any) -> None:
        vars(obj).update(state)


class _TorchFutures(SnapshotRule):
    """A completed future, such as that of the last step's asynchronous collective."""

    def applies(self, obj: Any) -> bool:
        if not obj.done():
            return False
        try:
            obj.value()
        except Exception:  # it has completed with an error
            return False
        return True

    def capture(self, obj: Any) -> object:
        return (obj.value(),)

    def create(self, cls: Any, state: Any, existing: Any) -> object:
        native = sys.modules["torch"]._C.Future
        future = native.__new__(cls)
        native.__init__(future, [])
        return future

    def restore(self, obj: Any, state: Any) -> None:
        obj.set_result(state[0])


def register() -> None:
    """Register the built-in rules. Those for torch go by name, so that nothing is imported."""
    files.register()
    cuda_rules.register()
    torchscript.register()
    rules: dict[Any, SnapshotRule] = {
        _random.Random: _PythonGenerators(),
        "torch._C.Generator": _TorchGenerators(),
        _thread.LockType: _Locks(),
        _thread.RLock: _Locks(),
        threading.Condition: _Conditions(),
        _thread._local: _ThreadLocals(),
        contextvars.ContextVar: _ContextVariables(),
        **dict.fromkeys(
            (weakref.WeakSet, weakref.WeakKeyDictionary, weakref.WeakValueDictionary), _WeakContainers()
        ),
        functools._lru_cache_wrapper: CachedFunctions(),
        "itertools.batched": _Batched(),
        logging.Logger: _Loggers(),
        "_csv.writer": _CsvWriters(),
        "_csv.reader": _CsvReaders(),
        **dict.fromkeys((ctypes._SimpleCData, ctypes.Array, ctypes.Structure, ctypes.Union), _SharedValues()),
        **dict.fromkeys((*_ITERATORS, _ORDERED_ITERATOR), _ContainerIterators()),
        "concurrent.futures._base.Future": _Futures(
            lambda future: future["_state"] not in ("PENDING", "RUNNING")
        ),
        "subprocess.Popen": _Unfinished(lambda process: process.get("returncode") is not None),
        "multiprocessing.process.BaseProcess": CHILD_PROCESS_RULE,
        **dict.fromkeys(("torch.Future", "torch._C.Future"), _TorchFutures()),
    }
    for cls, rule in rules.items():
        register_rule(cls, rule)
